//! The restore of some tables or of one namespace, into hidden tables of the groups that serve.
//!
//! ```text
//! table restore: Begin
//! table restore: Define
//! table restore: Copy
//! table restore: Verify
//! table restore: Close
//! table restore: Swap
//! table restore: DropFormer
//! ```
//!
//! Until `Swap`, nothing that serves is touched, and a failure leads to `Abort`. Clients see the new tables after
//! `DropFormer`, which the catalog repeats if need be (`meta::handover`). No session ends, and workers are fenced only if
//! their whole namespace is restored. `meta::table_restore` and `meta::namespace_restore` have the commands.

use std::sync::Arc;
use std::time::Instant;

use evershard_checkpoint::manifest::TableEntry;
use evershard_meta::state::serving;
use evershard_meta::table_restore::{RESTORED_VERSION, running};
use evershard_model::KeyRange;
use evershard_node::error::RequestError;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    AbortTables, BeginTables, ErrorKind, FinishTables, GroupPlacement, MetaJob, MetaState, MetaTable,
    TableAge, TableDescription,
};

use super::context::{ABORT_WITHIN, Context, Order, aborted_by_leader, aborted_early};
use super::copying::copy_tables;
use super::moved_rows::Moved;
use super::outside_writes;
use super::shards::MADE_WITHIN;
use crate::phases::{Next, Protocol, drive};

#[derive(Debug, Clone, Copy)]
enum Phase {
    /// The meta group creates hidden tables with new numbers.
    Begin,
    /// Every shard learns of them.
    Define,
    /// Each row goes to the shard of its new key, which depends on the table's number.
    Copy,
    /// The shards count and digest what they have.
    Verify,
    /// The shards continue the steps and ages, and take no more loads.
    Close,
    /// The meta group gives the tables their names, and drops those that had them.
    Swap,
    /// The shards drop the former tables.
    DropFormer,
    /// The hidden tables are dropped.
    Abort,
}

/// Returns the new numbers of `entries`.
pub(super) async fn restore(
    context: &Context,
    order: Order<'_>,
    entries: &[&TableEntry],
    begin: BeginTables,
) -> Result<Vec<u32>, RequestError> {
    let (state, tables, groups, copied) = Default::default();
    let (term, id) = (context.view.ready_term(), begin.id);
    let restore =
        TableRestore { context, order, entries, begin, term, state, tables, groups, copied, failure: None };
    drive(restore, Phase::Begin, context.interruption(order, term, |state| running(state) == Some(id))).await
}

/// If this fails, the meta leader does it later.
pub(super) async fn abort(context: &Context, id: u64) {
    let abort = Command::AbortTables(AbortTables { id });
    if let Err(error) = context.proposer.propose_meta(abort, Instant::now() + ABORT_WITHIN).await {
        tracing::warn!(%error, "cannot drop the temporary tables of a failed restore yet");
    }
}

struct TableRestore<'a> {
    context: &'a Context,
    order: Order<'a>,
    entries: &'a [&'a TableEntry],
    begin: BeginTables,
    /// In which this node led the meta group at the start.
    term: Option<u64>,
    /// Just after `Begin`.
    state: Arc<MetaState>,
    /// In the order of `entries`.
    tables: Vec<MetaTable>,
    groups: Vec<GroupPlacement>,
    /// In the order of `entries`.
    copied: Vec<Moved>,
    failure: Option<RequestError>,
}

impl Protocol for TableRestore<'_> {
    const NAME: &'static str = "table restore";
    type Phase = Phase;
    type Output = Vec<u32>;

    async fn perform(&mut self, phase: Phase) -> Result<Next<Self>, RequestError> {
        Ok(Next::Phase(match phase {
            Phase::Begin => {
                self.context.record(Command::BeginTables(self.begin.clone())).await?;
                Phase::Define
            }
            Phase::Define => {
                self.find_tables().await?;
                self.hold_unwritten().await?;
                self.define(true).await?;
                fail::fail_point!("some_tables::begun");
                Phase::Copy
            }
            Phase::Copy => {
                self.copied = self.copy().await?;
                Phase::Verify
            }
            Phase::Verify => {
                self.verify().await?;
                Phase::Close
            }
            Phase::Close => {
                self.write_notes().await?;
                self.resume().await?;
                fail::fail_point!("some_tables::filled");
                self.define(false).await?;
                // The first hold has ended if the worker's lease has.
                self.hold_unwritten().await?;
                fail::fail_point!("some_tables::closed");
                Phase::Swap
            }
            Phase::Swap => {
                self.swap().await?;
                fail::fail_point!("some_tables::flipped");
                Phase::DropFormer
            }
            Phase::DropFormer => {
                self.drop_former().await?;
                return Ok(Next::Done(self.tables.iter().map(|table| table.number).collect()));
            }
            Phase::Abort => {
                abort(self.context, self.begin.id).await;
                // A new leader drops the hidden tables, which looks like lost rows from here.
                let is_deposed = self.context.view.ready_term() != self.term;
                return Err(self.failure.take().filter(|_| !is_deposed).unwrap_or_else(aborted_by_leader));
            }
        }))
    }

    fn is_interruptible(phase: Phase) -> bool {
        matches!(phase, Phase::Define | Phase::Copy | Phase::Verify | Phase::Close)
    }

    fn after_failure(&mut self, phase: Phase, error: RequestError) -> Result<Phase, RequestError> {
        if !Self::is_interruptible(phase) {
            return Err(error);
        }
        self.failure = Some(error);
        Ok(Phase::Abort)
    }
}

impl TableRestore<'_> {
    async fn find_tables(&mut self) -> Result<(), RequestError> {
        let id = self.begin.id;
        self.state = self.context.state_when(|state| running(state) == Some(id)).await;
        self.tables = self.state.tables.iter().filter(|table| table.restoring == id).cloned().collect();
        self.groups = serving(&self.state).cloned().collect();
        if running(&self.state) == Some(id) { Ok(()) } else { Err(aborted_early()) }
    }

    async fn hold_unwritten(&self) -> Result<(), RequestError> {
        let Some(worker) = self.order.unattended else { return Ok(()) };
        outside_writes::hold_unwritten(self.context, worker, self.order.plan, &self.begin.tables).await
    }

    /// With their new numbers.
    fn jobs(&self) -> &[MetaJob] {
        self.state.namespace_restore.as_ref().map_or(&[], |restore| &restore.jobs)
    }

    async fn define(&self, loading: bool) -> Result<(), RequestError> {
        let describe = |table: &MetaTable| TableDescription {
            number: table.number,
            definition: table.definition.clone(),
            definition_version: if loading { 0 } else { RESTORED_VERSION },
            loading,
            origin: 0,
        };
        let tables = self.tables.iter().map(|table| (describe(table), table.ordered)).collect();
        self.context.shards(&self.groups).tell_definitions(tables).await
    }

    async fn copy(&self) -> Result<Vec<Moved>, RequestError> {
        let old = Vec::from_iter(self.entries.iter().map(|entry| entry.number));
        let new = Vec::from_iter(self.tables.iter().map(|table| table.number));
        copy_tables(self.context, self.order, (&old, &new), &self.groups).await
    }

    /// Compares what was read with the manifest, and what the shards have with what was sent.
    async fn verify(&self) -> Result<(), RequestError> {
        // Older tables have lower numbers, and may be far larger.
        let Some(first) = self.tables.iter().map(|table| table.number).min() else { return Ok(()) };
        let found = self
            .context
            .filler
            .count_tables(&self.groups, first, self.order.plan, self.order.request)
            .await?;
        for ((entry, table), sum) in self.entries.iter().zip(&self.tables).zip(&self.copied) {
            let read = sum.read.to_string();
            if (sum.rows, &read) != (entry.rows, &entry.digest) {
                let found = format!("{} rows with {read} were read", sum.rows);
                return Err(differs(&entry.name, &found, (entry.rows, &entry.digest)));
            }
            let (rows, digest) = found.get(&table.number).copied().unwrap_or_default();
            if (rows, digest) != (sum.rows, sum.written) {
                let found = format!("{rows} rows with {digest} are in the shards");
                return Err(differs(&entry.name, &found, (sum.rows, &sum.written.to_string())));
            }
        }
        Ok(())
    }

    async fn write_notes(&self) -> Result<(), RequestError> {
        let Some((old, notes)) = &self.order.plan.notes else { return Ok(()) };
        let tables = self.entries.iter().zip(&self.tables).filter(|(entry, _)| entry.number == *old);
        for table in Vec::from_iter(tables.map(|(_, table)| table.number)) {
            self.context.shards(&self.groups).write_notes(table, notes).await?;
        }
        Ok(())
    }

    async fn resume(&self) -> Result<(), RequestError> {
        let (shards, plan) = (self.context.shards(&self.groups), self.order.plan);
        shards.resume_steps(self.jobs()).await?;
        let renumbered: Vec<_> =
            plan.content.jobs.iter().zip(self.jobs()).map(|(old, new)| (old.number, new.number)).collect();
        // Every shard has rows of every source.
        let age = |(entry, table): (&&TableEntry, &MetaTable)| {
            Some(TableAge { table: table.number, ..plan.ages.of(entry.number, KeyRange::ALL, &renumbered)? })
        };
        shards.resume_ages(|_| self.entries.iter().zip(&self.tables).filter_map(age).collect()).await
    }

    async fn swap(&self) -> Result<(), RequestError> {
        let id = self.begin.id;
        let unknown = |kind, why: &dyn std::fmt::Display| {
            let what = format!(
                "{why}; it is unknown whether the tables were restored: check `evershardctl table list`"
            );
            RequestError::new(kind, what)
        };
        let finished = self.context.record(Command::FinishTables(FinishTables { id })).await;
        finished.map_err(|error| unknown(error.kind(), &error))?;
        let state = self.context.state_when(|state| running(state) != Some(id)).await;
        let find = |new: &MetaTable| state.tables.iter().find(|table| table.number == new.number);
        let has_job = |new: &MetaJob| state.jobs.numbered(new.number).is_some();
        // Tables and jobs take their names in one entry, and may have been dropped since.
        let is_named =
            |new: &MetaTable| find(new).is_some_and(|table| table.definition_version >= RESTORED_VERSION);
        let is_empty = self.tables.is_empty() && self.jobs().is_empty();
        if is_empty || self.tables.iter().any(is_named) || self.jobs().iter().any(has_job) {
            return Ok(());
        }
        if self.tables.iter().any(|new| find(new).is_some_and(|table| table.dropped)) {
            // The meta leader of that moment took this node for dead.
            return Err(aborted_by_leader());
        }
        Err(unknown(ErrorKind::Unavailable, &"another node has led the meta group meanwhile"))
    }

    async fn drop_former(&self) -> Result<(), RequestError> {
        self.context.catalog.finish_changes(Instant::now() + MADE_WITHIN).await.map_err(|error| {
            let what = format!(
                "{error}; the restore is committed, and takes effect when every shard has a leader again: check \
                 `evershardctl health`"
            );
            RequestError::new(ErrorKind::Unavailable, what)
        })
    }
}

fn differs(name: &str, found: &str, (rows, digest): (u64, &str)) -> RequestError {
    RequestError::new(
        ErrorKind::Corrupt,
        format!("table {name:?} failed verification: {found}, expected {rows} with {digest}"),
    )
}
