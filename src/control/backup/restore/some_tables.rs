//! Restoring some tables of a checkpoint beside everything else that the cluster holds.
//!
//! It walks: tables of new numbers, which nobody sees (`meta::table_restore`) -> every shard hears of them, as tables that are being loaded
//! -> each shard of the checkpoint is read once, and a row goes to the shard that its new key is of (`moved_rows`) -> what came is counted
//! and digested -> no more loads are taken -> the flip: each takes the name of the table that was there, which is dropped.
//!
//! Invariants:
//! - until the flip nothing that serves is touched, and a coordinator that is gone is cleaned up after (`Restorer::tend_restore`);
//! - what was read has the rows and the digest of the manifest, and what was found in the shards those of the same rows under their new
//!   keys: a key depends on its table's number;
//! - no session ends, and no worker is fenced, unless their whole namespace is restored (`meta::namespace_restore`).
//!   Who has a handle of a table that went hears that there is none, and asks for it anew.
//!
//! Not here: restores of everything (`restores`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use derive_new::new;
use evershard_checkpoint::manifest::TableEntry;
use evershard_checkpoint::target::Target;
use evershard_proto::digest::Digest;
use evershard_proto::namespace::Scope;
use evershard_proto::push_body::PushBodyBuilder;
use evershard_proto::shard_command::{CLUSTER_VERSION_EXACT_COPIES, ShardCommand};
use evershard_proto::v1::age_entry::Change;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::restore_checkpoint_event::Event;
use evershard_proto::v1::{
    AbortTables, BeginTables, ErrorKind, FinishTables, GroupPlacement, LoadPartRequest, MetaJob, MetaState,
    MetaTable, NamespaceRestore, RestoreCheckpointEvent, RestoreCheckpointRequest, RestoreDone, RestorePlan,
    RestoreProgress, RestoredTable, TableAge, TableAges, TableDefinition, TableDescription, WorkerState,
};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::filling::Filler;
use super::moved_rows::{Moved, Source, move_rows};
use super::plan::{Plan, refused};
use super::{
    ABORT_WITHIN, MADE_WITHIN, META_WITHIN, RestoreEvents, Restoring, another_is_under_way,
    propose_once_thawed, tell,
};
use crate::control::catalog::Catalog;
use crate::error::RequestError;
use crate::meta::cluster_version::definition_entries;
use crate::meta::namespaces;
use crate::meta::state::{find_table, serving};
use crate::meta::table_restore::{self, RESTORED_VERSION, running};
use crate::model::KeyRange;
use crate::node::group::Proposer;
use crate::node::replica::{IdentityStore, MetaView};

/// Shards of the checkpoint that are read at once.
const READ_AT_ONCE: usize = 4;

/// What is restored: tables as the manifest has them, and their definitions.
struct Wanted<'a> {
    entries: Vec<&'a TableEntry>,
    definitions: Vec<TableDefinition>,
    reports: Vec<RestoredTable>,
}

impl<'a> Wanted<'a> {
    fn of(plan: &'a Plan, request: &RestoreCheckpointRequest) -> Result<Self, RequestError> {
        let invalid = |what: String| RequestError::new(ErrorKind::Invalid, what);
        if request.shards > 0 || request.replicas > 0 || request.force {
            let what = "--shards, --replicas and --force do not apply to a restore of some tables or of one \
                 namespace among several, which uses the existing shards; to rebuild the shards, restore a \
                 checkpoint of --namespace '*'";
            return Err(invalid(what.into()));
        }
        let (mut entries, mut definitions, mut reports) = (Vec::new(), Vec::new(), Vec::new());
        let all = plan.content.tables.iter().map(|table| &table.name).filter(|_| request.tables.is_empty());
        let all_reports = plan.reports();
        for name in request.tables.iter().chain(all) {
            let Some(entry) = plan.content.tables.iter().find(|table| table.name == *name) else {
                let known: Vec<&str> = plan.content.tables.iter().map(|table| table.name.as_str()).collect();
                let known = known.join(", ");
                return Err(invalid(format!(
                    "checkpoint {} has no table {name:?}; it has: {known}",
                    plan.content.name
                )));
            };
            definitions.push(entry.decode().map_err(|error| {
                RequestError::new(ErrorKind::Corrupt, format!("table {name:?} in the manifest: {error}"))
            })?);
            reports.extend(all_reports.iter().find(|report| report.number == entry.number).cloned());
            entries.push(entry);
        }
        Ok(Wanted { entries, definitions, reports })
    }

    fn rows(&self) -> u64 {
        self.reports.iter().map(|table| table.rows).sum()
    }

    fn bytes(&self) -> u64 {
        self.reports.iter().map(|table| table.bytes).sum()
    }

    fn outline(&self, state: &MetaState) -> RestorePlan {
        let replaced = self.definitions.iter().filter(|table| find_table(state, &table.name).is_some());
        RestorePlan {
            rows: self.rows(),
            bytes: self.bytes(),
            shards: shards_of(state),
            replicas: state.replicas,
            tables: self.reports.clone(),
            replaced_tables: u32::try_from(replaced.count()).unwrap_or(u32::MAX),
            ..RestorePlan::default()
        }
    }
}

fn shards_of(state: &MetaState) -> u32 {
    u32::try_from(serving(state).count()).unwrap_or(u32::MAX)
}

/// The tables that a restore fills.
fn begun(state: &MetaState, id: u64) -> Vec<&MetaTable> {
    state.tables.iter().filter(|table| table.restoring == id).collect()
}

/// Restores single tables.
#[derive(new)]
pub(crate) struct TableRestorer {
    restoring: Restoring,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    catalog: Arc<Catalog>,
    filler: Arc<Filler>,
}

impl TableRestorer {
    /// Restores the tables that are asked for, or else the whole namespace.
    ///
    /// # Errors
    /// As `Restorer::restore_checkpoint_here`. Nothing has changed then, unless it says that the outcome is unknown.
    pub(super) async fn restore_some_tables(
        &self,
        scope: &Scope,
        (target, plan): (&Target, &Plan),
        request: &RestoreCheckpointRequest,
        events: &RestoreEvents,
    ) -> Result<(), RequestError> {
        let wanted = Wanted::of(plan, request)?;
        let state = super::state_for(&self.view, request);
        let id = (uuid::Uuid::new_v4().as_u128() as u64).max(1);
        let ordered = wanted
            .entries
            .iter()
            .zip(&wanted.definitions)
            .filter(|(entry, _)| plan.ages.is_ordered(entry.number));
        let ordered = ordered.map(|(_, definition)| definition.name.clone()).collect();
        let mut begin = BeginTables { id, tables: wanted.definitions.clone(), ordered, whole: None };
        let mut outline = wanted.outline(&state);
        if request.tables.is_empty() {
            begin.whole =
                Some(NamespaceRestore { id, namespace: scope.to_string(), jobs: plan.jobs(&state)? });
            outline.jobs = plan.content.jobs.iter().map(|job| job.name.clone()).collect();
            let workers = namespaces::jobs(&state, scope).flat_map(|job| &job.workers);
            outline.fenced_workers =
                workers.filter(|worker| worker.state() == WorkerState::Live).count() as u32;
        }
        table_restore::check(&state, &begin).map_err(|outcome| refused(&outcome))?;
        if request.dry_run {
            plan.look_at_files(target, &request.tables).await?;
        }
        tell(events, Event::Plan(outline.clone())).await?;
        if request.dry_run {
            return Ok(());
        }

        let _coordinating = self.restoring.begin(id).ok_or_else(another_is_under_way)?;
        let begin = Command::BeginTables(begin);
        self.proposer.propose_meta(begin, Instant::now() + META_WITHIN).await?;
        let filled = tokio::select! {
            filled = self.fill_tables((target, plan), (&wanted, id), request, events) => filled,
            () = events.closed() => {
                Err(RequestError::new(ErrorKind::Withdrawn, "restore cancelled: the client disconnected"))
            }
        };
        let numbers = match filled {
            Ok(numbers) => numbers,
            Err(error) => {
                let abort = Command::AbortTables(AbortTables { id });
                if let Err(problem) = self.proposer.propose_meta(abort, Instant::now() + ABORT_WITHIN).await {
                    // The agent of whoever leads the meta group does it.
                    tracing::warn!(%problem, "cannot drop the temporary tables of a failed restore yet");
                }
                return Err(error);
            }
        };
        self.flip_tables(id, &numbers).await?;
        let (rows, bytes) = (wanted.rows(), wanted.bytes());
        let mut tables = wanted.reports;
        for (table, number) in tables.iter_mut().zip(&numbers) {
            table.number = *number;
        }
        let state = self.view.meta_state();
        let done = RestoreDone {
            name: plan.content.name.to_string(),
            shards: shards_of(&state),
            replicas: state.replicas,
            rows,
            bytes,
            tables,
            jobs: outline.jobs,
            ..RestoreDone::default()
        };
        tell(events, Event::Done(done)).await
    }

    /// Fills the tables, counts them, and closes them to loads. Answers their numbers.
    async fn fill_tables(
        &self,
        (target, plan): (&Target, &Plan),
        (wanted, id): (&Wanted<'_>, u64),
        request: &RestoreCheckpointRequest,
        events: &RestoreEvents,
    ) -> Result<Vec<u32>, RequestError> {
        self.view.wait_for_meta(Instant::now() + META_WITHIN, |state| running(state) == Some(id)).await;
        let state = self.view.meta_state();
        let tables = begun(&state, id);
        if running(&state) != Some(id) {
            let what = "the restore was aborted before it began";
            return Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon());
        }
        let groups: Vec<GroupPlacement> = serving(&state).cloned().collect();
        let described = |loading: bool| {
            let one = |table: &&MetaTable| TableDescription {
                number: table.number,
                definition: table.definition.clone(),
                definition_version: if loading { 0 } else { RESTORED_VERSION },
                loading,
                origin: 0,
            };
            tables.iter().map(|table| (one(table), table.ordered)).collect::<Vec<_>>()
        };
        self.tell_definitions(&groups, described(true)).await?;
        fail::fail_point!("some_tables::begun");
        let mut sources = Vec::new();
        for (at, (entry, table)) in wanted.entries.iter().zip(&tables).enumerate() {
            for shard in &plan.content.shards {
                let source = Source::new((target, &plan.content), entry.number, table.number, &groups)
                    .of_keys(shard.first_key..=shard.last_key);
                sources.push((at, source));
            }
        }
        let progress = parking_lot::Mutex::new(RestoreProgress {
            shards: u32::try_from(plan.content.shards.len()).unwrap_or(u32::MAX),
            ..RestoreProgress::default()
        });
        let told = |rows: u64, bytes: u64| {
            let mut known = progress.lock();
            known.rows += rows;
            known.bytes += bytes;
            // Who does not take them in time does without.
            let _ = events.try_send(Ok(RestoreCheckpointEvent { event: Some(Event::Progress(*known)) }));
        };
        let moves = sources.into_iter().map(|(at, source)| {
            let told = &told;
            async move { move_rows(&self.proposer, source, told).await.map(|moved| (at, moved)) }
        });
        let moves: Vec<_> = moves.collect();
        let moved: Vec<(usize, Moved)> =
            stream::iter(moves).buffer_unordered(READ_AT_ONCE).try_collect().await?;
        let mut sums = vec![Moved::default(); tables.len()];
        for (at, part) in moved {
            sums[at].merge(&part);
        }
        for (entry, sum) in wanted.entries.iter().zip(&sums) {
            let digest = sum.read.to_string();
            if (sum.rows, &digest) != (entry.rows, &entry.digest) {
                return Err(differs(
                    &entry.name,
                    &format!("{} rows with {digest} were read", sum.rows),
                    (entry.rows, &entry.digest),
                ));
            }
        }
        let found = self.count_tables(&groups, plan, request).await?;
        for ((entry, table), sum) in wanted.entries.iter().zip(&tables).zip(&sums) {
            let (rows, digest) = found.get(&table.number).copied().unwrap_or_default();
            if (rows, digest) != (sum.rows, sum.written) {
                return Err(differs(
                    &entry.name,
                    &format!("{rows} rows with {digest} are in the shards"),
                    (sum.rows, &sum.written.to_string()),
                ));
            }
        }
        let jobs = state.namespace_restore.as_ref().map_or(&[][..], |restore| &restore.jobs);
        self.resume_steps(&groups, jobs).await?;
        let renumbered: Vec<_> =
            plan.content.jobs.iter().zip(jobs).map(|(old, new)| (old.number, new.number)).collect();
        // The keys change with the table's number, so every shard has rows of every source.
        let age = |(entry, table): (&&TableEntry, &&MetaTable)| {
            Some(TableAge { table: table.number, ..plan.ages.of(entry.number, KeyRange::ALL, &renumbered)? })
        };
        self.resume_ages(&groups, |_| wanted.entries.iter().zip(&tables).filter_map(age).collect()).await?;
        fail::fail_point!("some_tables::filled");
        self.tell_definitions(&groups, described(false)).await?;
        fail::fail_point!("some_tables::closed");
        Ok(tables.iter().map(|table| table.number).collect())
    }

    /// Records on every shard how many steps each restored job has done, with an empty last step.
    async fn resume_steps(&self, groups: &[GroupPlacement], jobs: &[MetaJob]) -> Result<(), RequestError> {
        for job in jobs {
            let Some(step) = job.step.checked_sub(1) else { continue };
            let body = PushBodyBuilder::new(0).finish(0, 1, step);
            let (entry, deadline) = (
                ShardCommand::Step { job: job.number, step, part: 0, of: 1, body },
                Instant::now() + MADE_WITHIN,
            );
            try_join_all(
                groups.iter().map(|group| propose_once_thawed(&self.proposer, group.group, &entry, deadline)),
            )
            .await?;
        }
        Ok(())
    }

    /// Continues the time and the step of tables that have their rows, so that loading does not age them.
    pub(super) async fn resume_ages(
        &self,
        groups: &[GroupPlacement],
        ages_of: impl Fn(&GroupPlacement) -> Vec<TableAge>,
    ) -> Result<(), RequestError> {
        if self.view.meta_state().cluster_version < CLUSTER_VERSION_EXACT_COPIES {
            return Ok(());
        }
        let deadline = Instant::now() + MADE_WITHIN;
        let ages = groups.iter().map(|group| (group.group, ages_of(group)));
        let told = ages.filter(|(_, tables)| !tables.is_empty()).map(|(group, tables)| async move {
            let entry = ShardCommand::Age(Change::Resume(TableAges { tables }));
            propose_once_thawed(&self.proposer, group, &entry, deadline).await
        });
        let told: Vec<_> = told.collect();
        try_join_all(told).await.map(drop)
    }

    /// Definitions to all shards, in order, each with whether the table is ordered.
    pub(super) async fn tell_definitions(
        &self,
        groups: &[GroupPlacement],
        tables: Vec<(TableDescription, bool)>,
    ) -> Result<(), RequestError> {
        let deadline = Instant::now() + MADE_WITHIN;
        let entries: Vec<ShardCommand> = tables
            .into_iter()
            .flat_map(|(table, is_ordered)| {
                definition_entries(&self.view.meta_state(), table, is_ordered, false)
            })
            .collect();
        let entries = &entries;
        let told = groups.iter().map(|group| async move {
            for entry in entries {
                propose_once_thawed(&self.proposer, group.group, entry, deadline).await?;
            }
            Ok::<_, RequestError>(())
        });
        try_join_all(told).await.map(|_| ())
    }

    /// Rows and digests of all tables, as the shards' leaders find them.
    async fn count_tables(
        &self,
        groups: &[GroupPlacement],
        plan: &Plan,
        request: &RestoreCheckpointRequest,
    ) -> Result<BTreeMap<u32, (u64, Digest)>, RequestError> {
        let ask = |group: u64| LoadPartRequest {
            cluster_id: self.identity.cluster_id(),
            group,
            url: request.url.clone(),
            name: request.name.clone(),
            created_ms: plan.content.created_ms,
            ..LoadPartRequest::default()
        };
        let counts: Vec<_> =
            groups.iter().map(|group| self.filler.fill_one(ask(group.group), &|_, _, _| ())).collect();
        let counted: Vec<_> = stream::iter(counts).buffer_unordered(READ_AT_ONCE).try_collect().await?;
        let mut sums: BTreeMap<u32, (u64, Digest)> = BTreeMap::new();
        for part in counted.iter().flat_map(|done| &done.tables) {
            let raw: [u8; 16] = part.digest[..]
                .try_into()
                .map_err(|_| RequestError::new(ErrorKind::Internal, "a digest has the wrong length"))?;
            let (rows, digest) = sums.entry(part.table).or_default();
            *rows += part.rows;
            *digest = digest.merge(Digest::from_u128(u128::from_le_bytes(raw)));
        }
        Ok(sums)
    }

    /// Gives the tables their names.
    async fn flip_tables(&self, id: u64, numbers: &[u32]) -> Result<(), RequestError> {
        let before = self.view.meta_state();
        let finish = Command::FinishTables(FinishTables { id });
        self.proposer.propose_meta(finish, Instant::now() + META_WITHIN).await.map_err(|error| {
            let what = format!(
                "{error}; it is unknown whether the tables were restored: check `evershardctl table list`"
            );
            RequestError::new(error.kind(), what)
        })?;
        self.view.wait_for_meta(Instant::now() + META_WITHIN, |state| running(state) != Some(id)).await;
        let state = self.view.meta_state();
        let serves = |number: &u32| state.tables.iter().any(|table| table.number == *number && table.active);
        let mut jobs = before.namespace_restore.iter().flat_map(|restore| &restore.jobs);
        let has_jobs = jobs.all(|new| state.jobs.iter().any(|job| job.number == new.number));
        if running(&before) == Some(id) && has_jobs && numbers.iter().all(serves) {
            return self.drop_replaced().await;
        }
        // The meta group's leader of that moment took this node for dead.
        let what = "the restore was aborted by the meta group's leader: nothing has changed; try again";
        Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon())
    }

    /// The restore takes effect when the shards have dropped the former tables (`meta::handover`).
    async fn drop_replaced(&self) -> Result<(), RequestError> {
        fail::fail_point!("some_tables::flipped");
        self.catalog.finish_drops(Instant::now() + MADE_WITHIN).await.map_err(|error| {
            let what = format!(
                "{error}; the restore is committed, and takes effect when every shard has a leader again: check \
                 `evershardctl health`"
            );
            RequestError::new(ErrorKind::Unavailable, what)
        })
    }

    /// Drops tables that somebody began to restore who is gone. To be asked while nobody coordinates here.
    pub(super) async fn drop_tables_left_behind(&self, state: &MetaState) {
        let Some(id) = running(state) else { return };
        tracing::warn!("aborting an interrupted table restore; nothing has changed");
        let abort = Command::AbortTables(AbortTables { id });
        if let Err(error) = self.proposer.propose_meta(abort, Instant::now() + ABORT_WITHIN).await {
            tracing::warn!(%error, "cannot drop the tables left by a restore; retrying");
        }
    }
}

fn differs(name: &str, found: &str, (rows, digest): (u64, &str)) -> RequestError {
    RequestError::new(
        ErrorKind::Corrupt,
        format!("table {name:?} failed verification: {found}, expected {rows} with {digest}"),
    )
}
