//! The tables of a cluster as the copy that a feed of checkpoints writes to.
//!
//! Invariant: it changes and drops only the tables whose numbers its cursor lists. A name proves nothing, because a user may
//! drop a copy and create another table under its name.

use std::collections::{BTreeMap, VecDeque};

use evershard::local_state::LocalStates;
use evershard::rewriting;
use evershard::{Client, ErrorKind, PushHandle, Routing, ScanOptions, Table, TableDefinition, Worker};
use evershard_checkpoint::follow::{Changes, Sink, Token, followed};
use evershard_checkpoint::hash::FileHash;
use evershard_checkpoint::manifest::Content;
use evershard_mutants::Mutant;
use evershard_proto::key::key_of;
use evershard_proto::limits::CURSOR_BYTES_MAX;
use evershard_proto::run::{DRAFT_PREFIX, draft_name};
use evershard_proto::state_table::is_local_state;

use super::cursor::Cursor;
use crate::error::CtlError;

const PUSHES_UNDER_WAY: usize = 8;
/// Keys that are remembered before the table is searched for rows that are not among them: 256 MiB.
const KEYS_MAX: usize = 32 << 20;

pub(super) struct ClusterCopy<'a> {
    worker: &'a mut Worker,
    /// The copies by name, with their numbers.
    tables: BTreeMap<String, (u32, TableDefinition)>,
    /// The local states of this cluster's own jobs that have the names of the source's. They stay as they are.
    spared: Vec<String>,
    cursor: Cursor,
    /// The tables that the servers were last told to keep other writers from.
    guarded: Option<Vec<u32>>,
    open: Option<Open>,
    counts: (u64, u64),
}

/// The table that is being written.
struct Open {
    table: Table,
    /// The name that it takes when it is complete, if it is a draft.
    replaces: Option<String>,
    is_whole: bool,
    is_changed: bool,
    under_way: VecDeque<PushHandle>,
    /// Set while a table that had rows is sent whole.
    sent: Option<Sent>,
}

/// The keys that were sent, as the source has them.
struct Sent {
    number: u32,
    /// Rows below this key are dealt with.
    from: u64,
    keys: Vec<u64>,
}

/// The source decides which rows exist, so the copy evicts none.
fn as_copy(definition: TableDefinition) -> TableDefinition {
    TableDefinition { eviction: None, ..definition }
}

/// Whether the rows of one have the layout and the initial values of the other's.
fn fits(known: &TableDefinition, wanted: &TableDefinition) -> bool {
    let TableDefinition { optimizer, admission, id_type, .. } = *known;
    *known == TableDefinition { optimizer, admission, id_type, ..wanted.clone() }
}

fn hash_of(text: &str) -> Option<FileHash> {
    Some(FileHash::of(text.as_bytes()))
}

fn not_a_copy(name: &str) -> CtlError {
    let what = format!("table {name} exists, and is not a copy: drop it, or pass --force to overwrite it");
    CtlError::Usage { what }
}

async fn open_table(client: &Client, definition: &TableDefinition) -> Result<Table, evershard::Error> {
    match definition.tensor {
        None => client.table(&definition.name).await,
        Some(_) => Ok(client.tensor(&definition.name).await?.table().clone()),
    }
}

impl<'a> ClusterCopy<'a> {
    /// Also returns the token that the worker's cursor has. With `force`, it takes over other tables of the checkpoint's names.
    pub(super) async fn open(
        worker: &'a mut Worker,
        (url, content): (&str, &Content),
        force: bool,
    ) -> Result<(Self, Token), CtlError> {
        let saved = Cursor::parse(worker.cursor()).unwrap_or_default();
        let Routing { tables: listed, recovery_epoch, .. } =
            worker.client().admin().confirmed_routing().await?;
        let last_number = listed.iter().map(|table| table.number).max().unwrap_or(0);
        let source = hash_of(url.trim_end_matches('/'));
        let incomplete =
            content.incomplete_jobs().iter().map(|job| crc32fast::hash(job.as_bytes())).collect();
        let mut cursor = Cursor { last_number, recovery_epoch, source, incomplete, ..Cursor::default() };
        let wanted: BTreeMap<&str, Option<TableDefinition>> =
            followed(content).map(|table| (&table.name[..], table.decode().ok().map(as_copy))).collect();
        let (mut tables, mut adopted, mut spared) = (BTreeMap::new(), Vec::new(), Vec::new());
        for table in listed {
            let Some(definition) = table.definition else { continue };
            // A restore of the namespace gives a table a new number, and remembers its first.
            let (name, first) =
                (&definition.name, if table.origin > 0 { table.origin } else { table.number });
            let is_copy = match saved.source {
                None => saved.token.has(name) && first <= saved.last_number,
                Some(_) => saved.copies.contains(&first),
            };
            if !is_copy {
                let is_unsaved_draft = name.starts_with(DRAFT_PREFIX) && saved.creating == hash_of(name);
                if !wanted.contains_key(name.as_str()) && !is_unsaved_draft {
                    continue;
                }
                let is_unsaved = saved.creating == hash_of(name)
                    && open_table(worker.client(), &definition).await?.size(ScanOptions::default()).await?
                        == 0;
                if !force && !is_unsaved {
                    if is_local_state(name) {
                        spared.push(name.clone());
                        continue;
                    }
                    return Err(not_a_copy(name));
                }
                adopted.push(name.clone());
            }
            cursor.copies.insert(first);
            tables.insert(name.clone(), (table.number, definition));
        }
        let mut token = saved.token;
        if saved.source.is_some_and(|known| Some(known) != source) {
            for name in tables.keys().filter(|name| token.has(name) && !wanted.contains_key(name.as_str())) {
                eprintln!("table {name} is a copy of another source: it stays as it is");
            }
            token.retain(|name| wanted.contains_key(name));
            token.forget_source();
        }
        token.keep_intact(|name| {
            let both = tables.get(name).zip(wanted.get(name).and_then(Option::as_ref));
            (saved.recovery_epoch == recovery_epoch || Mutant::CopyOutlivesRecovery.is_on())
                && !adopted.iter().any(|adopted| adopted == name)
                && both.is_some_and(|((number, known), wanted)| {
                    *number <= saved.last_number && fits(known, wanted)
                })
        });
        let mut copy =
            ClusterCopy { worker, tables, spared, cursor, guarded: None, open: None, counts: (0, 0) };
        for leftover in
            Vec::from_iter(copy.tables.keys().filter(|name| name.starts_with(DRAFT_PREFIX)).cloned())
        {
            copy.drop_table(&leftover).await?;
        }
        Ok((copy, token))
    }

    /// Rows that were written, and removed.
    pub(super) fn counts(&self) -> (u64, u64) {
        self.counts
    }

    /// The copy of this name, if its definition can be changed to the wanted one.
    async fn redefined(&self, wanted: &TableDefinition) -> Result<Option<Table>, evershard::Error> {
        let Some((number, known)) = self.tables.get(&wanted.name).filter(|(_, known)| fits(known, wanted))
        else {
            return Ok(None);
        };
        let mut table = open_table(self.worker.client(), known).await?;
        if table.number() != *number {
            return Ok(None);
        }
        if let Some(optimizer) = wanted.optimizer.filter(|_| known.optimizer != wanted.optimizer) {
            table = table.set_optimizer(optimizer).await?;
        }
        if wanted.admission.is_some() && known.admission != wanted.admission {
            // Without `max_rows` the copy may be unable to take the rule, which decides nothing here.
            match table.set_rules(wanted.admission, None).await {
                Err(error) if error.kind() != ErrorKind::Conflict => return Err(error),
                _ => {}
            }
        }
        if known.id_type < wanted.id_type {
            table.raise_id_type(wanted.id_type()).await?;
        }
        Ok(Some(table).filter(|table| table.definition().optimizer == wanted.optimizer))
    }

    /// Whether the table of this name is still the copy.
    async fn has_own_copy(&self, name: &str) -> Result<bool, evershard::Error> {
        let Some((number, _)) = self.tables.get(name) else { return Ok(false) };
        Ok(self
            .worker
            .client()
            .admin()
            .confirmed_routing()
            .await?
            .tables
            .iter()
            .any(|table| table.number == *number))
    }

    /// Saves the intent before and the number after, so that a follower that is killed in between knows its table.
    async fn create(&mut self, definition: TableDefinition) -> Result<Table, CtlError> {
        self.cursor.creating = hash_of(&definition.name);
        self.save_cursor().await?;
        let (client, name) = (self.worker.client(), definition.name.clone());
        let table = match definition.tensor {
            None => client.create_table(definition.clone()).await?,
            Some(_) => client.create_tensor(definition.clone()).await?.table().clone(),
        };
        // A user may have created the same table since the copy was opened.
        if table.size(ScanOptions::default()).await? > 0 {
            return Err(not_a_copy(&name));
        }
        self.cursor.copies.insert(table.number());
        (self.cursor.last_number, self.cursor.creating) = (self.cursor.last_number.max(table.number()), None);
        self.tables.insert(name, (table.number(), definition));
        self.save_cursor().await?;
        Ok(table)
    }

    /// Gives a draft the name of the copy that it replaces, in the tick that saves the cursor.
    async fn replace(&mut self, name: String) -> Result<(), CtlError> {
        let states = LocalStates::of(self.worker);
        rewriting::replace_at_tick(&states, self.worker.clock(), vec![name.clone()], Vec::new()).await?;
        if let Some((number, mut definition)) = self.tables.remove(&draft_name(&name)) {
            definition.name.clone_from(&name);
            if let Some((former, _)) = self.tables.insert(name, (number, definition)) {
                self.cursor.copies.remove(&former);
            }
        }
        self.save_cursor().await?;
        Ok(rewriting::await_replacement(&states).await?)
    }

    async fn save_cursor(&mut self) -> Result<(), CtlError> {
        let cursor = self.cursor.to_string();
        if cursor.len() > CURSOR_BYTES_MAX {
            let what = format!(
                "cannot follow this many tables and shards: their list exceeds {CURSOR_BYTES_MAX} bytes"
            );
            return Err(CtlError::Usage { what });
        }
        let mut numbers = Vec::from_iter(self.tables.values().map(|(number, _)| *number));
        numbers.sort_unstable();
        if self.guarded.as_ref() != Some(&numbers) {
            self.worker.guard_tables(&numbers).await?;
            self.guarded = Some(numbers);
        }
        Ok(self.worker.tick(cursor.as_bytes()).await?)
    }
}

impl Sink for ClusterCopy<'_> {
    type Error = CtlError;
    const WITH_STATE: bool = true;

    async fn save(&mut self, token: &Token, _: &Content) -> Result<(), CtlError> {
        self.cursor.token = token.clone();
        self.save_cursor().await
    }

    async fn drop_table(&mut self, name: &str) -> Result<(), CtlError> {
        if let Some((number, _)) = self.tables.remove(name) {
            self.worker.client().admin().drop_table_numbered(name, number).await?;
            self.cursor.copies.remove(&number);
        }
        Ok(())
    }

    async fn begin(&mut self, number: u32, table: TableDefinition, is_whole: bool) -> Result<(), CtlError> {
        if self.spared.contains(&table.name) {
            return Ok(());
        }
        let wanted = as_copy(table);
        let mut replaces = None;
        let table = match self.redefined(&wanted).await {
            Ok(Some(table)) => table,
            Err(error) if !is_whole || error.kind() != ErrorKind::Conflict => return Err(error.into()),
            Ok(None) if !is_whole => return Err(CtlError::CopyChanged { table: wanted.name }),
            _ if self.has_own_copy(&wanted.name).await? => {
                replaces = Some(wanted.name.clone());
                self.create(TableDefinition { name: draft_name(&wanted.name), ..wanted }).await?
            }
            _ => {
                self.drop_table(&wanted.name).await?;
                self.create(wanted).await?
            }
        };
        let has_rows = is_whole && table.size(ScanOptions::default()).await? > 0;
        let sent = has_rows.then(|| Sent { number, from: 0, keys: Vec::new() });
        self.open =
            Some(Open { table, replaces, is_whole, is_changed: is_whole, under_way: VecDeque::new(), sent });
        Ok(())
    }

    async fn apply(&mut self, Changes { ids, rows, removed }: Changes) -> Result<(), CtlError> {
        let Some(open) = &mut self.open else { return Ok(()) };
        // The table's policy might otherwise skip or clip the row.
        if let Some(at) = rows.iter().position(|value| !value.is_finite()) {
            let id = ids[at / (rows.len() / ids.len())];
            return Err(CtlError::NotFinite { table: open.table.name().to_owned(), id });
        }
        open.is_changed = true;
        self.counts = (self.counts.0 + ids.len() as u64, self.counts.1 + removed.len() as u64);
        if !ids.is_empty() {
            open.under_way.push_back(open.table.replace_begin(&ids, &rows).await?);
        }
        if !removed.is_empty() {
            open.table.remove(&removed).await?;
        }
        open.settle(PUSHES_UNDER_WAY).await?;
        if let Some(sent) = &mut open.sent {
            sent.keys.extend(ids.iter().map(|id| key_of(sent.number, *id)));
            if let Some(&last) = sent.keys.last().filter(|_| sent.keys.len() >= KEYS_MAX) {
                self.counts.1 += sent.remove_others(&open.table, last).await?;
            }
        }
        Ok(())
    }

    async fn end(&mut self, rows: Option<u64>) -> Result<bool, CtlError> {
        let Some(mut open) = self.open.take().filter(|open| open.is_changed) else { return Ok(true) };
        open.settle(0).await?;
        let mut size = open.table.size(ScanOptions::default()).await?;
        let is_tensor = open.table.definition().tensor.is_some();
        if is_tensor && open.sent.as_ref().is_some_and(|sent| (sent.keys.len() as u64) < size) {
            // The source is back before some blocks were first written. Blocks cannot be removed, so the next pass starts over.
            self.drop_table(open.table.name()).await?;
            return Ok(false);
        }
        if let Some(sent) = open.sent.as_mut().filter(|_| rows != Some(size)) {
            let removed = sent.remove_others(&open.table, u64::MAX).await?;
            (self.counts.1, size) = (self.counts.1 + removed, size.saturating_sub(removed));
        }
        let is_intact = rows.is_none_or(|rows| rows == size);
        if !is_intact && open.is_whole {
            return Err(CtlError::CopyChanged { table: open.table.name().to_owned() });
        }
        if let Some(name) = open.replaces {
            self.replace(name).await?;
        }
        Ok(is_intact)
    }
}

impl Open {
    async fn settle(&mut self, keep: usize) -> Result<(), evershard::Error> {
        for push in self.under_way.drain(..self.under_way.len().saturating_sub(keep)) {
            push.wait().await?;
        }
        Ok(())
    }
}

impl Sent {
    /// Removes the rows up to the key `last` that were not sent, and returns their number. Readers keep all others meanwhile.
    async fn remove_others(&mut self, table: &Table, last: u64) -> Result<u64, evershard::Error> {
        let (mut scan, mut removed) = (table.scan(ScanOptions::default()), 0);
        while let Some(mut piece) = scan.next_piece().await? {
            piece.ids.retain(|id| self.is_other(*id, last));
            if !piece.ids.is_empty() {
                table.remove(&piece.ids).await?;
                removed += piece.ids.len() as u64;
            }
        }
        self.move_to(last);
        Ok(removed)
    }

    /// Whether the row belongs to the round that ends at the key `last`, and was not sent.
    fn is_other(&self, id: u64, last: u64) -> bool {
        let key = key_of(self.number, id);
        (self.from..=last).contains(&key) && self.keys.binary_search(&key).is_err()
    }

    /// Ends a round, and forgets its keys.
    fn move_to(&mut self, last: u64) {
        // The last key stays, in case it is the highest of all.
        self.keys.drain(..self.keys.len().saturating_sub(1));
        if !Mutant::RewriteForgetsProgress.is_on() {
            self.from = last;
        }
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::key::id_of;

    use super::*;

    #[test]
    fn a_rewrite_in_several_rounds_removes_only_the_rows_that_were_not_sent() {
        let mut sent = Sent { number: 7, from: 0, keys: Vec::new() };
        let mut copy = Vec::from_iter((0..10).chain([u64::MAX]));
        for (keys, last) in [(&[1, 3][..], 3), (&[4, 6], 6), (&[8], u64::MAX)] {
            sent.keys.extend(keys);
            copy.retain(|key| !sent.is_other(id_of(7, *key), last));
            sent.move_to(last);
        }
        assert_eq!(copy, [1, 3, 4, 6, 8]);
    }
}
