//! Writing a part.
//!
//! Memory: a run of each table on its way, together [`RUN_BYTES`], and [`RUNS_WAITING`] complete ones.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use evershard_checkpoint::manifest::{Link, LinkKind, RunEntry, StateEntry};
use evershard_checkpoint::run::{RowHead, Run, RunError, RunShape, RunWriter};
use evershard_checkpoint::target::{Target, TargetError};
use evershard_model::TableSchema;
use evershard_proto::namespace::Scope;
use evershard_proto::push_body::PushBody;
use evershard_storage::mutants::Mutant;
use evershard_storage::table::{RowHeader, RowShape};
use tokio::sync::mpsc;

use crate::state::ShardMetadata;
use crate::{CutBegun, CutSink, CutTable, CutTicket, SkipReason};

/// Bytes of a run, about.
const RUN_BYTES: usize = 8 << 20;
/// Runs that wait for the target.
const RUNS_WAITING: usize = 2;
/// While no run is full: where little has changed a whole store is read for one.
const TOLD_EVERY: Duration = Duration::from_secs(5);

/// A shard's part.
#[derive(Debug, Clone)]
pub struct Part {
    /// The last link of its chain.
    pub link: Link,
    /// The shard metadata as of the cut.
    pub state: StateEntry,
    /// Term of the cut's entry.
    pub term: u64,
    /// Every table as of the cut.
    pub tables: Vec<CutTable>,
    /// Bytes that were uploaded.
    pub bytes_added: u64,
}

/// How far a part is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Written {
    /// Rows of the runs that were put.
    pub rows: u64,
    /// Their bytes.
    pub bytes: u64,
}

/// A part was not written.
#[derive(Debug, thiserror::Error)]
pub enum PartError {
    /// The replica cannot give its rows.
    #[error("the replica {0}")]
    Skipped(SkipReason),
    /// A row that no run takes.
    #[error("cannot write a checkpoint row file: {0}")]
    Run(#[from] RunError),
    /// The target did not take a file.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// Earlier links could not be merged, and another attempt would fail too.
    #[error(transparent)]
    Unmerged(TargetError),
    /// The thread that reads rows ended by itself.
    #[error("the thread that reads rows panicked")]
    Panicked,
}

/// Writes the scope's rows of a cut that was applied, and tells after each run how far it is, and now and then as long as rows are read. Whoever
/// drops it ends it: the thread stops at its next run, and its ticket goes with it.
///
/// # Errors
/// [`PartError`]: files that were put stay until a prune.
pub async fn write_part(
    ticket: CutTicket,
    mut begun: CutBegun,
    scope: &Scope,
    target: &Target,
    mut tell: impl FnMut(Written),
) -> Result<Part, PartError> {
    let (complete, mut runs) = mpsc::channel(RUNS_WAITING);
    let metadata =
        ShardMetadata::decode(&begun.small_state).map_err(|_| PartError::Skipped(SkipReason::ReadFailed))?;
    let schemas = Arc::clone(&metadata.schemas);
    let is_wanted = |table: &u32| schemas.get(table).is_some_and(|schema| scope.contains(schema.name()));
    if !scope.is_all() && !Mutant::SumsOfOthers.is_on() {
        begun.small_state = without_other_names(without_other_sums(metadata, is_wanted), scope).encode();
    }
    let mut shapes = ticket.shapes();
    shapes.retain(|table, _| is_wanted(table));
    begun.cleared.retain(|table, _| is_wanted(table));
    let looks = Arc::new(AtomicU64::new(0));
    let looked = Arc::clone(&looks);
    let reading = tokio::task::spawn_blocking(move || {
        let is_wanted = complete.clone();
        let mut sink = RunSink { shapes, open: BTreeMap::new(), bytes: 0, complete, problem: None };
        let mut go_on = || {
            looked.fetch_add(1, Ordering::Relaxed);
            !is_wanted.is_closed()
        };
        let rows = ticket.rows(&mut sink, &mut go_on);
        sink.end(rows.map(|rows| rows.tables).map_err(PartError::Skipped))
    });
    let (mut entries, mut written): (Vec<RunEntry>, _) = (Vec::new(), Written::default());
    loop {
        let run = match tokio::time::timeout(TOLD_EVERY, runs.recv()).await {
            Ok(Some(run)) => run,
            Ok(None) => break,
            Err(_) => {
                // Whoever waits gives up who is silent: a disk that hangs is to be.
                if looks.swap(0, Ordering::Relaxed) > 0 {
                    tell(written);
                }
                continue;
            }
        };
        let entry = target.put_run(&run).await?;
        written.rows += entry.rows;
        written.bytes += entry.bytes;
        entries.push(entry);
        tell(written);
    }
    let mut tables = reading.await.map_err(|_| PartError::Panicked)??;
    tables.retain(|table| is_wanted(&table.table));
    let state = target.put_state(&begun.small_state).await?;
    let bytes_added = written.bytes + state.bytes;
    entries.sort_by_key(|run| (run.table, run.first_key, run.hash));
    let kind = if begun.above.is_some() { LinkKind::Delta } else { LinkKind::Base };
    let link = Link { group: None, kind, cut: begun.index, runs: entries, floors: begun.cleared };
    Ok(Part { link, state, term: begun.term, tables, bytes_added })
}

/// Removes the prepared steps that have gradients of other tables. Only the scope's own jobs were paused for the cut.
fn without_other_sums(metadata: ShardMetadata, is_wanted: impl Fn(&u32) -> bool) -> ShardMetadata {
    let is_own = |part: &Bytes| {
        PushBody::parse_step(part).is_ok_and(|body| body.sections().all(|section| is_wanted(&section.table)))
    };
    let mut prepared = metadata.steps.prepared().clone();
    prepared.retain(|_, sum| sum.parts.iter().all(is_own));
    ShardMetadata { steps: metadata.steps.with_prepared(prepared), ..metadata }
}

/// Renames the tables of other namespaces. A replay needs their shapes to follow the log, but their names are private.
fn without_other_names(metadata: ShardMetadata, scope: &Scope) -> ShardMetadata {
    let outside = Scope::default().stored("hidden").filter(|name| !scope.contains(name));
    let outside = outside.or_else(|| "hidden".parse::<Scope>().ok()?.stored("hidden")).unwrap_or_default();
    let mut schemas = BTreeMap::clone(&metadata.schemas);
    for (number, schema) in schemas.iter_mut().filter(|(_, schema)| !scope.contains(schema.name())) {
        let mut description = schema.description();
        description.definition.get_or_insert_default().name = format!("{outside}-{number}");
        if let Ok(renamed) = TableSchema::from_description(&description) {
            *schema = Arc::new(renamed);
        }
    }
    ShardMetadata { schemas: Arc::new(schemas), ..metadata }
}

/// Rows of a table on their way to a run.
#[derive(Default)]
struct Open {
    heads: Vec<(u64, RowHead, usize)>,
    floats: Vec<f32>,
    bytes: usize,
}

struct RunSink {
    shapes: BTreeMap<u32, RowShape>,
    open: BTreeMap<u32, Open>,
    /// Of all that is open.
    bytes: usize,
    complete: mpsc::Sender<Run>,
    problem: Option<RunError>,
}

impl CutSink for RunSink {
    fn row(&mut self, table: u32, key: u64, header: RowHeader, floats: &[f32]) -> ControlFlow<()> {
        if !self.shapes.contains_key(&table) {
            return ControlFlow::Continue(());
        }
        let open = self.open.entry(table).or_default();
        let head = RowHead { version: header.version, steps: header.steps, flags: header.flags };
        let start = open.floats.len();
        open.floats.extend_from_slice(floats);
        open.heads.push((key, head, start));
        let bytes = size_of::<(u64, RowHead, usize)>() + size_of_val(floats);
        open.bytes += bytes;
        self.bytes += bytes;
        if self.bytes < RUN_BYTES {
            return ControlFlow::Continue(());
        }
        // The longest: others may still get long.
        let longest = self.open.iter().max_by_key(|(_, open)| open.bytes).map(|(table, _)| *table);
        longest.map_or(ControlFlow::Continue(()), |table| self.complete(table))
    }
}

impl RunSink {
    fn complete(&mut self, table: u32) -> ControlFlow<()> {
        let Some(open) = self.open.remove(&table) else { return ControlFlow::Continue(()) };
        self.bytes -= open.bytes;
        match self.runs_of(table, open) {
            Ok(flow) => flow,
            Err(error) => {
                self.problem = Some(error);
                ControlFlow::Break(())
            }
        }
    }

    /// Rows come from memory in no order, and from the store in that of their keys.
    fn runs_of(&self, table: u32, open: Open) -> Result<ControlFlow<()>, RunError> {
        let shape = self.shapes.get(&table).copied().unwrap_or(RowShape::plain(1, 0));
        let shape = RunShape { dim: shape.dim, state: shape.state, notes: shape.notes };
        let Open { mut heads, floats, .. } = open;
        heads.sort_unstable_by_key(|(key, ..)| *key);
        let mut run = RunWriter::new(table, shape)?;
        for (key, head, start) in heads {
            if run.is_full() {
                let full = std::mem::replace(&mut run, RunWriter::new(table, shape)?).finish()?;
                if self.complete.blocking_send(full).is_err() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            run.push(key, head, &floats[start..start + shape.floats(&head)])?;
        }
        let is_taken = run.is_empty() || self.complete.blocking_send(run.finish()?).is_ok();
        Ok(if is_taken { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    }

    /// What is open still, and what became of it all.
    fn end(mut self, rows: Result<Vec<CutTable>, PartError>) -> Result<Vec<CutTable>, PartError> {
        let tables: Vec<u32> = self.open.keys().copied().collect();
        let mut flow = if rows.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        for table in tables {
            if flow.is_continue() {
                flow = self.complete(table);
            }
        }
        match (self.problem, rows) {
            (Some(problem), _) => Err(problem.into()),
            (None, Ok(_)) if flow.is_break() => Err(PartError::Skipped(SkipReason::Stopped)),
            (None, rows) => rows,
        }
    }
}
