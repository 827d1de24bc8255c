//! The tables of a cluster as the copy that a feed of checkpoints writes to.

use std::collections::{BTreeMap, VecDeque};

use evershard::{ErrorKind, PushHandle, Routing, ScanOptions, Table, TableDefinition, Worker};
use evershard_checkpoint::follow::{Changes, Sink, Token, followed};
use evershard_checkpoint::manifest::Content;
use evershard_proto::key::key_of;
use evershard_proto::limits::CURSOR_BYTES_MAX;

use crate::error::CtlError;

const PUSHES_UNDER_WAY: usize = 8;
/// Keys that are remembered before the table is searched for rows that are not among them: 256 MiB.
const KEYS_MAX: usize = 32 << 20;

pub(super) struct ClusterCopy<'a> {
    worker: &'a mut Worker,
    /// By name.
    tables: BTreeMap<String, TableDefinition>,
    /// The highest number of a table here. It is saved with the token, to recognize tables that others have replaced.
    last_number: u32,
    /// Saved too, because an unsafe recovery may lose rows.
    recovery_epoch: u64,
    open: Option<Open>,
    counts: (u64, u64),
}

/// The table that is being written.
struct Open {
    table: Table,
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
    *known == TableDefinition { optimizer: known.optimizer, admission: known.admission, ..wanted.clone() }
}

fn parse_cursor(cursor: &[u8]) -> Option<(u32, u64, Token)> {
    let mut words = std::str::from_utf8(cursor).ok()?.split(' ');
    Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?, words.next()?.parse().ok()?))
}

impl<'a> ClusterCopy<'a> {
    /// Also returns the token that the worker's cursor has.
    pub(super) async fn open(worker: &'a mut Worker, content: &Content) -> Result<(Self, Token), CtlError> {
        let (saved_number, saved_epoch, mut token) = parse_cursor(worker.cursor()).unwrap_or_default();
        let Routing { tables: listed, recovery_epoch, .. } =
            worker.client().admin().confirmed_routing().await?;
        let last_number = listed.iter().map(|table| table.number).max().unwrap_or(0);
        let listed: BTreeMap<String, (u32, TableDefinition)> = listed
            .into_iter()
            .filter_map(|table| table.definition.map(|it| (it.name.clone(), (table.number, it))))
            .collect();
        let wanted: BTreeMap<&str, TableDefinition> = followed(content)
            .filter_map(|table| Some((&table.name[..], as_copy(table.decode().ok()?))))
            .collect();
        token.keep_intact(|name| {
            let both = listed.get(name).zip(wanted.get(name));
            saved_epoch == recovery_epoch
                && both
                    .is_some_and(|((number, known), wanted)| *number <= saved_number && fits(known, wanted))
        });
        let tables = listed.into_iter().map(|(name, (_, definition))| (name, definition)).collect();
        Ok((ClusterCopy { worker, tables, last_number, recovery_epoch, open: None, counts: (0, 0) }, token))
    }

    pub(super) fn has(&self, table: &str) -> bool {
        self.tables.contains_key(table)
    }

    /// Rows that were written, and removed.
    pub(super) fn counts(&self) -> (u64, u64) {
        self.counts
    }

    /// The table of this name, if its definition can be changed to the wanted one.
    async fn redefined(&self, wanted: &TableDefinition) -> Result<Option<Table>, evershard::Error> {
        let Some(known) = self.tables.get(&wanted.name).filter(|known| fits(known, wanted)) else {
            return Ok(None);
        };
        let mut table = self.create(known.clone()).await?;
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
        Ok(Some(table).filter(|table| table.definition().optimizer == wanted.optimizer))
    }

    async fn create(&self, definition: TableDefinition) -> Result<Table, evershard::Error> {
        let (client, name) = (self.worker.client(), definition.name.clone());
        match (self.has(&name), definition.tensor.is_some()) {
            (true, false) => client.table(&name).await,
            (true, true) => Ok(client.tensor(&name).await?.table().clone()),
            (false, false) => client.create_table(definition).await,
            (false, true) => Ok(client.create_tensor(definition).await?.table().clone()),
        }
    }
}

impl Sink for ClusterCopy<'_> {
    type Error = CtlError;
    const WITH_STATE: bool = true;

    async fn save(&mut self, token: &Token, _: &Content) -> Result<(), CtlError> {
        let cursor = format!("{} {} {token}", self.last_number, self.recovery_epoch);
        if cursor.len() > CURSOR_BYTES_MAX {
            let what = format!(
                "cannot follow this many tables and shards: their list exceeds {CURSOR_BYTES_MAX} bytes"
            );
            return Err(CtlError::Usage { what });
        }
        Ok(self.worker.tick(cursor.as_bytes()).await?)
    }

    async fn drop_table(&mut self, name: &str) -> Result<(), CtlError> {
        if self.tables.remove(name).is_some() {
            self.worker.client().drop_table(name).await?;
        }
        Ok(())
    }

    async fn begin(&mut self, number: u32, table: TableDefinition, is_whole: bool) -> Result<(), CtlError> {
        let wanted = as_copy(table);
        let table = match self.redefined(&wanted).await {
            Ok(Some(table)) => table,
            Err(error) if !is_whole || error.kind() != ErrorKind::Conflict => return Err(error.into()),
            Ok(None) if !is_whole => return Err(CtlError::CopyChanged { table: wanted.name }),
            _ => {
                self.drop_table(&wanted.name).await?;
                self.create(wanted).await?
            }
        };
        self.last_number = self.last_number.max(table.number());
        let has_rows = is_whole && table.size(ScanOptions::default()).await? > 0;
        let sent = has_rows.then(|| Sent { number, from: 0, keys: Vec::new() });
        self.open = Some(Open { table, is_whole, is_changed: is_whole, under_way: VecDeque::new(), sent });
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
        if let Some(sent) = open.sent.as_mut().filter(|_| rows != Some(size)) {
            let removed = sent.remove_others(&open.table, u64::MAX).await?;
            (self.counts.1, size) = (self.counts.1 + removed, size.saturating_sub(removed));
        }
        match rows.is_none_or(|rows| rows == size) {
            false if open.is_whole => Err(CtlError::CopyChanged { table: open.table.name().to_owned() }),
            is_intact => Ok(is_intact),
        }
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
            piece.ids.retain(|id| {
                let key = key_of(self.number, *id);
                (self.from..=last).contains(&key) && self.keys.binary_search(&key).is_err()
            });
            if !piece.ids.is_empty() {
                table.remove(&piece.ids).await?;
                removed += piece.ids.len() as u64;
            }
        }
        // The last key stays, in case it is the highest of all.
        self.keys.drain(..self.keys.len().saturating_sub(1));
        self.from = last;
        Ok(removed)
    }
}
