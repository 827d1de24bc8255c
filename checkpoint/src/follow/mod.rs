//! Brings a copy of the tables to the newest checkpoint of a target, or to the release of a channel.
//!
//! A copy stores a [`Token`]. If a checkpoint's deltas reach back to it, only the rows that changed since are read, and the
//! checkpoints in between need not exist. The same holds for a return to an earlier release (`back`). Otherwise a table is sent whole.
//!
//! Invariants:
//! - the token is saved before the first change and after the last, so a copy can be interrupted anywhere;
//! - changes set and remove rows, so they can be repeated.

mod back;
mod index;
mod source;
#[cfg(test)]
pub(crate) mod tests;
mod token;

use std::collections::BTreeSet;
use std::sync::Arc;

use evershard_proto::cluster_version::CLUSTER_VERSION_IDENTITY;
use evershard_proto::key::id_of;
use evershard_proto::namespace::split;
use evershard_proto::push_body::steps_to_floats;
use evershard_proto::run::DRAFT_PREFIX;
use evershard_proto::state_table::{Note, is_local_state};
use evershard_proto::v1::{LocalStates, TableDefinition};
use prost::Message;

use crate::manifest::{Content, TableEntry};
use crate::name::CheckpointName;
use crate::reader::{Batch, Position, Selection, TableRows};
use crate::target::{Target, TargetError};
use source::Source;
pub use token::{BadToken, Token};

/// Rows are passed on once they have this many bytes.
const CHANGES_BYTES: usize = 1 << 20;

/// Changes of one table. No id occurs twice.
#[derive(Debug, Default)]
pub struct Changes {
    /// In ascending order of their keys at the source.
    pub ids: Vec<u64>,
    /// One row for each id.
    pub rows: Vec<f32>,
    /// These may include ids that the copy does not have.
    pub removed: Vec<u64>,
}

impl Changes {
    /// `values` begin with `dim` weights.
    fn push<S: Sink>(&mut self, id: u64, values: &[f32], dim: usize, steps: u32) {
        self.ids.push(id);
        self.rows.extend_from_slice(if S::WITH_STATE { values } else { &values[..dim] });
        self.rows.extend(S::WITH_STATE.then(|| steps_to_floats(steps)).into_iter().flatten());
    }
}

/// What is kept equal to the checkpoints.
#[expect(async_fn_in_trait, reason = "its futures stay on the caller's task")]
pub trait Sink {
    /// Why it failed.
    type Error: From<TargetError>;
    /// Whether rows have the layout of a replacement, with optimizer state and steps, instead of the weights alone.
    const WITH_STATE: bool;

    /// Stores the token, once all earlier changes are stored. `content` is the checkpoint that is being applied.
    async fn save(&mut self, token: &Token, content: &Content) -> Result<(), Self::Error>;
    /// Removes a table, if it is there.
    async fn drop_table(&mut self, name: &str) -> Result<(), Self::Error>;
    /// Begins a table that has this number at the source. With `is_whole` all its rows follow, and any other is to be removed.
    async fn begin(&mut self, number: u32, table: TableDefinition, is_whole: bool)
    -> Result<(), Self::Error>;
    /// Applies changes to that table.
    async fn apply(&mut self, changes: Changes) -> Result<(), Self::Error>;
    /// Ends the table, which now has `rows` rows if that is known. Returns false to have it sent whole next time.
    async fn end(&mut self, rows: Option<u64>) -> Result<bool, Self::Error>;
}

/// The tables of a checkpoint that a copy gets. The local state of an older cluster cannot be read without its job.
/// That of an incomplete job is older than the rows, and no reader may pair the two.
pub fn followed(content: &Content) -> impl Iterator<Item = &TableEntry> {
    let with_states = content.cluster_version >= CLUSTER_VERSION_IDENTITY;
    let incomplete = content.jobs.iter().filter(|job| job.incomplete);
    let states =
        incomplete.flat_map(|job| LocalStates::decode(&job.local_states[..]).unwrap_or_default().states);
    let outdated = Vec::from_iter(states.map(|state| state.table));
    let is_current = move |name: &str| with_states && outdated.iter().all(|table| table != split(name).1);
    let tables = content.tables.iter().filter(|table| !split(&table.name).1.starts_with(DRAFT_PREFIX));
    tables.filter(move |table| !is_local_state(&table.name) || is_current(&table.name))
}

/// The checkpoints of a target.
#[derive(Debug)]
pub struct Feed {
    target: Target,
    source: Source,
}

/// One run of [`Feed::advance`].
struct Pass<'a, S> {
    token: &'a mut Token,
    sink: &'a mut S,
    /// Of the checkpoint that it began with.
    first: Position,
    /// The checkpoint that it reads.
    content: Arc<Content>,
    /// If the copy goes back: the release that it leaves.
    ahead: Option<Content>,
}

impl Feed {
    /// Reads nothing yet.
    #[must_use]
    pub fn new(target: Target) -> Self {
        Feed { target, source: Source::new(None) }
    }

    /// One that has only the releases to which a channel points, and of those only the tables of their run.
    #[must_use]
    pub fn of_channel(target: Target, channel: CheckpointName) -> Self {
        Feed { target, source: Source::new(Some(channel)) }
    }

    /// Whether [`Feed::advance`] would apply this checkpoint. A channel may point to a release of any cluster.
    #[must_use]
    pub fn accepts(&self, token: &Token, content: &Content) -> bool {
        self.source.is_channel() || token.accepts(content)
    }

    /// Where the checkpoints are.
    #[must_use]
    pub fn url(&self) -> &str {
        self.target.url()
    }

    /// The newest checkpoint or the channel's release, without its forgotten rows.
    ///
    /// # Errors
    /// The store fails, or a manifest that may be the newest cannot be read.
    pub async fn newest(&mut self) -> Result<Option<Arc<Content>>, TargetError> {
        self.source.poll(&self.target).await
    }

    /// Applies a checkpoint. If that is pruned meanwhile, it continues with a newer one, and the token is then at neither.
    /// One that it does not [accept](Feed::accepts) changes nothing, and is left out from now on.
    ///
    /// # Errors
    /// Of the target or the sink. The last token that was saved stays valid.
    pub async fn advance<S: Sink>(
        &mut self,
        token: &mut Token,
        content: &Arc<Content>,
        sink: &mut S,
    ) -> Result<(), S::Error> {
        if !self.accepts(token, content) {
            self.source.skip(&content.name);
            return Ok(());
        }
        token.source = Some((content.line(), content.maker()));
        let ahead =
            if self.source.is_channel() { back::prepare(&self.target, token, content).await? } else { None };
        // Its deltas have the keys of all rows that may differ.
        let furthest = ahead.as_ref().unwrap_or(content);
        let is_ahead = token.applying.as_ref().is_some_and(|applying| !applying.leads_to(furthest));
        let names = BTreeSet::from_iter(followed(content).map(|table| &table.name));
        let gone = Vec::from_iter(token.tables.keys().filter(|name| !names.contains(name)).cloned());
        token.keep_intact(|name| !is_ahead && !gone.iter().any(|gone| gone == name));
        for table in followed(content) {
            let has_deltas =
                TableRows::changes(&self.target, furthest, table.number, &token.done, 0..=u64::MAX).is_some();
            token
                .tables
                .entry(table.name.clone())
                .or_default()
                .take_if(|known| *known != table.number || !has_deltas);
        }
        let first = Position::of(content);
        token.applying = Some(Position::of(furthest));
        token.release = furthest.release.as_ref().map(|_| furthest.name.clone());
        sink.save(token, content).await?;
        for name in &gone {
            sink.drop_table(name).await?;
        }
        let mut pass = Pass { token, sink, first, content: Arc::clone(content), ahead };
        let mut tables = std::collections::BTreeMap::new();
        for table in followed(content) {
            let is_intact = self.send(&mut pass, table).await?;
            tables.insert(table.name.clone(), is_intact.then_some(table.number));
        }
        let Pass { token, sink, first, content: last, ahead } = pass;
        let applying = token.applying.take().filter(|applying| *applying != first && ahead.is_none());
        let release = last.release.as_ref().map(|_| last.name.clone());
        let hidden_by = content.forgotten.hidden_by;
        *token = Token { done: first, applying, tables, source: token.source.take(), release, hidden_by };
        sink.save(token, content).await
    }

    async fn send<S: Sink>(&mut self, pass: &mut Pass<'_, S>, table: &TableEntry) -> Result<bool, S::Error> {
        let (number, is_whole) =
            (table.number, pass.token.tables.get(&table.name) != Some(&Some(table.number)));
        let definition = table.decode().map_err(|error| self.contradiction(&pass.content, table, &error))?;
        let dim = definition.dim as usize;
        pass.sink.begin(number, definition, is_whole).await?;
        let (mut batch, mut changes) = (Batch::default(), Changes::default());
        let index_id = Note::Index.ids().start;
        let mut index = self.index(pass, table).await?;
        let hidden = pass.content.forgotten.hidden_in(number);
        if !is_whole && pass.token.hidden_by != pass.content.forgotten.hidden_by {
            for keys in hidden.chunks(CHANGES_BYTES / size_of::<u64>()) {
                let removed = keys.iter().map(|key| id_of(number, *key)).collect();
                pass.sink.apply(Changes { removed, ..Changes::default() }).await?;
            }
        }
        let mut next = None;
        if let Some(ahead) = pass.ahead.as_ref().filter(|_| !is_whole) {
            let changed = TableRows::changes(&self.target, ahead, number, &pass.token.done, 0..=u64::MAX);
            let changed = changed.ok_or_else(|| self.contradiction(ahead, table, &"it was cleared"))?;
            let skipped = index.is_some().then_some(index_id);
            back::send(&self.target, &pass.content, number, changed, skipped, pass.sink).await?;
        } else {
            next = Some((self.rows(pass, table, is_whole, 0)?, 0));
        }
        while let Some((mut rows, from)) = next.take() {
            match rows.next_batch(&mut batch).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    self.move_on(pass, error).await?;
                    next = Some((self.rows(pass, table, is_whole, from)?, from));
                    continue;
                }
            }
            next = batch.rows().last().and_then(|row| row.key.checked_add(1)).map(|from| (rows, from));
            for row in batch.rows() {
                if !row.head.is_live() {
                    changes.removed.push(id_of(number, row.key));
                } else if row.weights != dim {
                    let what = format!("a row has {} weights, not {dim}", row.weights);
                    return Err(self.contradiction(&pass.content, table, &what).into());
                } else {
                    let id = id_of(number, row.key);
                    let own = index.take_if(|_| id == index_id);
                    changes.push::<S>(id, own.as_deref().unwrap_or(row.values), dim, row.head.steps);
                }
            }
            if size_of_val(&changes.rows[..]) + size_of_val(&changes.removed[..]) >= CHANGES_BYTES {
                pass.sink.apply(std::mem::take(&mut changes)).await?;
            }
        }
        if !changes.ids.is_empty() || !changes.removed.is_empty() {
            pass.sink.apply(changes).await?;
        }
        // The job's clock may have moved although the note has not.
        if let Some(index) = index.filter(|_| !is_whole) {
            let mut changes = Changes::default();
            changes.push::<S>(index_id, &index, dim, 0);
            pass.sink.apply(changes).await?;
        }
        let is_of_first = Position::of(&pass.content) == pass.first;
        // The manifest's count may include hidden rows.
        pass.sink.end((is_of_first && hidden.is_empty()).then_some(table.rows)).await
    }

    async fn index<S: Sink>(
        &mut self,
        pass: &mut Pass<'_, S>,
        table: &TableEntry,
    ) -> Result<Option<Vec<f32>>, S::Error> {
        loop {
            match index::row_of(&self.target, &pass.content, table).await {
                Ok(row) => return Ok(row),
                Err(error) => self.move_on(pass, error).await?,
            }
        }
    }

    /// What the copy lacks of a table, from a key on.
    fn rows<S>(
        &self,
        pass: &Pass<'_, S>,
        table: &TableEntry,
        is_whole: bool,
        from: u64,
    ) -> Result<TableRows, TargetError> {
        let (content, keys) = (&pass.content, from..=u64::MAX);
        let rows = match content.table(table.number) {
            None => None,
            Some(_) if is_whole => {
                Some(TableRows::new(&self.target, content, table.number, Selection { keys, counting: false }))
            }
            Some(_) => TableRows::changes(&self.target, content, table.number, &pass.token.done, keys),
        };
        let what = "it was replaced or cleared while an earlier checkpoint was read: try again";
        Ok(rows.ok_or_else(|| self.contradiction(content, table, &what))?.widened(content))
    }

    /// Continues with the newest checkpoint after a prune has taken a file. A long copy would otherwise never end.
    async fn move_on<S: Sink>(&mut self, pass: &mut Pass<'_, S>, error: TargetError) -> Result<(), S::Error> {
        // Rows of a damaged file may have been sent before its hash was checked.
        if !matches!(error, TargetError::Missing { .. }) || self.source.is_channel() {
            return Err(error.into());
        }
        let at = Position::of(&pass.content);
        let newer = self.newest().await?.filter(|newer| Position::of(newer) != at && at.leads_to(newer));
        pass.content = newer.ok_or(error)?;
        pass.token.applying = Some(Position::of(&pass.content));
        pass.sink.save(pass.token, &pass.content).await
    }

    fn contradiction(
        &self,
        content: &Content,
        table: &TableEntry,
        what: &dyn std::fmt::Display,
    ) -> TargetError {
        TargetError::Contradiction {
            target: self.target.url().to_owned(),
            path: format!("manifests/{}.json", content.name),
            what: format!("table {}: {what}", table.name),
        }
    }
}
