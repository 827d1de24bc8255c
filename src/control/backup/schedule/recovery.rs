//! Recovery points: checkpoints of one run and its own tables, which the meta leader takes at `checkpoint_target`.
//!
//! Each run has a directory of its own there, so no lease is needed, and removing the run deletes all of it. A point pauses
//! no other job, and reads no other table.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::prune::{self, Keep};
use evershard_checkpoint::target::Target;
use evershard_config::ServerConfig;
use evershard_meta::{jobs, local_state, namespaces, progress, recoveries, schedule_progress};
use evershard_node::Usage;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::MetaView;
use evershard_process::ticker::sleep_unless;
use evershard_process::{now_ms, random_id};
use evershard_proto::namespace::{Scope, split};
use evershard_proto::v1::backup_problem::Kind;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    BackupProblem, CreateCheckpointRequest, ErrorKind, MetaJob, MetaState, Recovery, RecoveryPoint,
    RecoveryStatus, WorkerIdentity,
};
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::due::{stage_of, steps_of};
use super::names::numbered;
use super::retention::{Owner, Removal, SCHEDULED_BY};
use super::retry::{Retry, with_time_held};
use super::{CheckpointScheduler, LOOK_EVERY, RECORD_WITHIN, name_of, named};
use crate::backup::target::{create_target, target_error};

/// Begins the names of the points.
pub(super) const SLUG: &str = "recovery";
const EVERY_MS: u64 = 180_000;
const HOUR_MS: u64 = 3_600_000;
const KEEP_LAST: usize = 2;
const KEEP_HOURLY: usize = 2;
/// Fewer than the checkpoints that may run at a time, so that those of users need not wait.
const AT_ONCE: usize = 2;
/// A run waits for its first point only if its tables are this small.
const AWAITED_BYTES_MAX: u64 = 32 << 20;
const WAIT_MAX: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(5);

/// The directory of a run's points, unless the cluster has no target.
pub(in crate::backup) fn url_of(config: &ServerConfig, recovery: &Recovery) -> Option<String> {
    Some(format!("{}/run-{:016x}", config.recovery_target()?.trim_end_matches('/'), recovery.number))
}

fn scope_of(recovery: &Recovery, job: &MetaJob) -> Scope {
    let states = job.local_states.iter().map(|state| &state.table);
    Scope::of(&recovery.job)
        .narrowed_to(recovery.tables.iter().chain(states).cloned().chain([name_of(job).to_owned()]))
}

/// Whether the last point has the run's present stage and tables, and follows its latest restore.
fn is_current(state: &MetaState, recovery: &Recovery, job: &MetaJob) -> bool {
    recovery.last.as_ref().is_some_and(|last| {
        let scope = scope_of(recovery, job);
        let mut tables = namespaces::tables(state, &scope).filter(|table| table.active);
        (last.stage, last.restore) == (stage_of(job), progress::restore(job))
            && tables.all(|table| last.tables.binary_search(&table.number).is_ok())
    })
}

/// Points take 1 % of the time. Where that would leave over an hour of training unsaved, they take up to 5 %.
fn interval_ms(took_ms: u64) -> u64 {
    took_ms.saturating_mul(100).clamp(EVERY_MS, HOUR_MS).max(took_ms.saturating_mul(20))
}

fn is_due(state: &MetaState, recovery: &Recovery, job: &MetaJob) -> bool {
    let clock = steps_of(job);
    let is_late = |last: &RecoveryPoint| {
        // The clock may have been set back.
        clock != last.clock && now_ms().abs_diff(last.created_ms) >= interval_ms(last.took_ms)
    };
    // Without a worker, the cluster has the local state of the last step, or nobody has.
    clock > 0
        && local_state::is_kept(job)
        && !local_state::is_stranded(job)
        && (recovery.last.as_ref().is_none_or(is_late) || !is_current(state, recovery, job))
}

#[derive(new)]
pub struct RecoveryPoints {
    config: Arc<ServerConfig>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    usage: Arc<Usage>,
    scheduler: Arc<CheckpointScheduler>,
    /// By record: the last attempt, if it has failed.
    #[new(default)]
    failures: Mutex<HashMap<u64, (Retry, String)>>,
    #[new(default)]
    wanted: Notify,
}

impl RecoveryPoints {
    /// Runs until `stop`.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut running = HashSet::new();
        let mut attempts = FuturesUnordered::new();
        loop {
            tokio::select! {
                goes_on = sleep_unless(&stop, LOOK_EVERY) => if !goes_on { return },
                () = self.wanted.notified() => {}
                Some(number) = attempts.next() => drop(running.remove(&number)),
            }
            let state = self.view.meta_state();
            let leads = self.view.leads_meta();
            self.failures.lock().retain(|number, _| leads && state.recoveries.numbered(*number).is_some());
            let waiting = state
                .recoveries
                .iter()
                .filter(|it| leads && !running.contains(&it.number) && self.has_work(&state, it));
            let mut waiting = Vec::from_iter(waiting);
            waiting.sort_by_key(|recovery| recovery.last.as_ref().map(|last| last.created_ms));
            for recovery in waiting.into_iter().take(AT_ONCE - running.len()) {
                running.insert(recovery.number);
                attempts.push(self.attempt(state.clone(), recovery.clone()));
            }
        }
    }

    fn has_work(&self, state: &MetaState, recovery: &Recovery) -> bool {
        let failures = self.failures.lock();
        let may_try =
            |(retry, _): &(Retry, String)| retry.is_due(state, &Scope::of(&recovery.job), Instant::now());
        let has_target = self.config.recovery_target().is_some();
        let failure = failures.get(&recovery.number);
        let is_wanted = if recoveries::is_needed(state, recovery) {
            recoveries::job_of(state, recovery).is_some_and(|job| has_target && is_due(state, recovery, job))
        } else {
            recovery.last.is_some()
                || failure.is_some()
                || recoveries::owners(state, recovery).next().is_none()
        };
        is_wanted && failure.is_none_or(may_try)
    }

    /// Returns the number of the record.
    async fn attempt(&self, state: Arc<MetaState>, recovery: Recovery) -> u64 {
        let job = recoveries::job_of(&state, &recovery).filter(|_| recoveries::is_needed(&state, &recovery));
        let (outcome, held) = match job.zip(url_of(&self.config, &recovery)) {
            Some((job, url)) => {
                let scope = scope_of(&recovery, job);
                with_time_held(&self.scheduler.holds, &scope, self.take(&recovery, job, &scope, url)).await
            }
            None => (self.delete(&state, &recovery).await, Duration::ZERO),
        };
        let mut failures = self.failures.lock();
        match outcome {
            Ok(()) => drop(failures.remove(&recovery.number)),
            Err(error) => {
                tracing::warn!(job = recovery.job, %error, "cannot update the recovery points of a run; retrying");
                failures.insert(recovery.number, (Retry::after(Instant::now(), held), error.to_string()));
            }
        }
        recovery.number
    }

    async fn open(&self, location: &str) -> Result<Target, RequestError> {
        Ok(create_target(&self.config, location).await?.tracked_by(self.scheduler.markers.tasks.clone()))
    }

    async fn take(
        &self,
        recovery: &Recovery,
        job: &MetaJob,
        scope: &Scope,
        url: String,
    ) -> Result<(), RequestError> {
        let began = Instant::now();
        let target = self.open(&scope.location(&url)).await?;
        let made = numbered(&target, SLUG).await?;
        let name = format!("{SLUG}-{:06}", made.last().map_or(0, |(number, _)| *number).saturating_add(1));
        let created = named(&name)?;
        let stop = self.scheduler.markers.stop.clone();
        let watch = || if stop.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
        // The files of a failed attempt may be what fills the target.
        let has_failed = self.failures.lock().contains_key(&recovery.number);
        if has_failed && let Err(error) = prune::remove(&target, &[], |_| watch()).await {
            tracing::warn!(job = recovery.job, %error, "the files of a failed recovery point stay");
        }
        let metadata = [(SCHEDULED_BY.to_owned(), name_of(job).to_owned())].into();
        let request = CreateCheckpointRequest { url, name, metadata, ..CreateCheckpointRequest::default() };
        self.scheduler.create(scope, request, target.clone(), || ()).await?;
        let content = target.get_manifest(&created).await.map_err(|error| target_error(&error))?;
        let owner = Owner::of(&self.view.meta_state(), job);
        let mut point = point_of(&owner, &content)?;
        point.took_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);

        let is_restored = recovery.last.as_ref().is_some_and(|last| last.restore != point.restore);
        let is_diverged =
            self.scheduler.histories.describe(job.number).is_some_and(|it| it.skipped_batches > 0);
        let clean_up = async {
            if let Some(keep) = Keep::new(KEEP_LAST, KEEP_HOURLY, 0).ok().filter(|_| !made.is_empty()) {
                let names = made.into_iter().map(|(_, name)| name).chain([created]).collect();
                owner
                    .remove_older(&target, names, Removal::after(keep, is_restored, is_diverged), watch)
                    .await?;
            }
            target.bytes_stored().await
        };
        let before = recovery.last.as_ref().map_or(0, |last| last.bytes);
        point.bytes = before.saturating_add(content.bytes_added);
        self.record_point(recovery, Some(point.clone())).await?;
        fail::fail_point!("recovery::clean_up", |_| Err(RequestError::new(
            ErrorKind::Unavailable,
            "injected fault"
        )));
        match clean_up.await {
            Ok(bytes) => self.record_point(recovery, Some(RecoveryPoint { bytes, ..point })).await,
            Err(error) => {
                tracing::warn!(job = recovery.job, %error, "older recovery points stay until the next one");
                Ok(())
            }
        }
    }

    async fn delete(&self, state: &MetaState, recovery: &Recovery) -> Result<(), RequestError> {
        if let Some(url) = url_of(&self.config, recovery) {
            let target = self.open(&Scope::of(&recovery.job).location(&url)).await?;
            let names = Vec::from_iter(numbered(&target, SLUG).await?.into_iter().map(|(_, name)| name));
            let report = prune::remove(&target, &names, |_| ControlFlow::Continue(())).await;
            if let Some(left) = report.map_err(|error| target_error(&error))?.files_left {
                return Err(RequestError::new(ErrorKind::Unavailable, left.to_string()));
            }
            evershard_checkpoint::forget::remove_all(&target).await.map_err(|error| target_error(&error))?;
            if let Some(path) = url::Url::parse(&url)
                .ok()
                .filter(|it| it.scheme() == "file")
                .and_then(|it| it.to_file_path().ok())
            {
                // Only empty folders are left.
                let _ = tokio::task::spawn_blocking(move || std::fs::remove_dir_all(path)).await;
            }
        }
        if recoveries::owners(state, recovery).next().is_some() {
            return self.record_point(recovery, None).await;
        }
        self.record(Command::ForgetRecovery(recovery.number)).await
    }

    async fn record_point(
        &self,
        recovery: &Recovery,
        last: Option<RecoveryPoint>,
    ) -> Result<(), RequestError> {
        self.record(Command::RecordRecoveryPoint(Recovery {
            number: recovery.number,
            last,
            ..Recovery::default()
        }))
        .await
    }

    async fn record(&self, command: Command) -> Result<(), RequestError> {
        self.proposer.propose_meta(command, Instant::now() + RECORD_WITHIN).await.map(drop)
    }

    /// Records the tables of a worker's run, and waits for its first point if that is quick.
    pub async fn keep(
        &self,
        worker: &WorkerIdentity,
        mut tables: Vec<String>,
        wait: Duration,
    ) -> Result<RecoveryStatus, RequestError> {
        self.view.expect_current().await?;
        let state = self.view.meta_state();
        let (job, _) =
            jobs::live_worker(&state, worker).map_err(|(kind, what)| RequestError::new(kind, what))?;
        if self.config.recovery_target().is_none() {
            let is_scheduled = schedule_progress::schedule_of(job).is_some();
            return Ok(RecoveryStatus {
                is_scheduled,
                is_saved: recoveries::is_replaced(job),
                failure: String::new(),
            });
        }
        let scope = Scope::of(jobs::name_of(job)).narrowed_to(std::mem::take(&mut tables));
        tables.extend(
            namespaces::tables(&state, &scope)
                .map(|table| split(evershard_meta::table_restore::name_of(table)).1.to_owned()),
        );
        tables.sort_unstable();
        if recoveries::of(&state, job).is_none_or(|known| known.tables != tables) {
            let new = Recovery {
                number: random_id(),
                job: jobs::name_of(job).to_owned(),
                job_id: job.id,
                tables,
                ..Recovery::default()
            };
            self.record(Command::KeepRecovery(new)).await?;
        }
        let is_small = self
            .usage
            .count(&state, namespaces::tables(&state, &scope))
            .is_some_and(|bytes| bytes <= AWAITED_BYTES_MAX);
        let deadline =
            Instant::now() + if is_small && steps_of(job) > 0 { wait.min(WAIT_MAX) } else { Duration::ZERO };
        loop {
            let status = self.status(worker.job);
            if status.is_saved || !status.failure.is_empty() {
                return Ok(status);
            }
            self.wanted.notify_one();
            if Instant::now() >= deadline {
                return Ok(status);
            }
            tokio::time::sleep(POLL).await;
        }
    }

    fn status(&self, job: u64) -> RecoveryStatus {
        let state = self.view.meta_state();
        let found = state.jobs.numbered(job).and_then(|job| Some((job, recoveries::of(&state, job)?)));
        let failure =
            found.and_then(|(_, recovery)| Some(self.failures.lock().get(&recovery.number)?.1.clone()));
        RecoveryStatus {
            is_scheduled: true,
            is_saved: found.is_some_and(|(job, recovery)| {
                recoveries::is_replaced(job) || is_current(&state, recovery, job)
            }),
            failure: failure.unwrap_or_default(),
        }
    }

    /// The runs whose last attempt has failed, and will be repeated.
    pub fn problems(&self) -> Vec<BackupProblem> {
        let state = self.view.meta_state();
        let problem = |(number, (_, why)): (&u64, &(Retry, String))| {
            let recovery = state.recoveries.numbered(*number)?;
            let is_pending = !recoveries::is_needed(&state, recovery)
                || recoveries::job_of(&state, recovery).is_some_and(local_state::is_kept);
            let (namespace, subject) = split(&recovery.job);
            is_pending.then(|| BackupProblem {
                kind: Kind::Recovery.into(),
                namespace: namespace.into(),
                subject: subject.into(),
                detail: why.clone(),
            })
        };
        self.failures.lock().iter().filter_map(problem).collect()
    }

    /// Whether nobody has set `checkpoint_target`.
    pub fn lacks_target(&self) -> bool {
        self.config.checkpoint_target.is_empty()
    }
}

/// Without its duration and size.
fn point_of(owner: &Owner, content: &Content) -> Result<RecoveryPoint, RequestError> {
    let then = owner.entry_in(content).filter(|then| !then.incomplete);
    let then = then.ok_or_else(|| {
        RequestError::new(ErrorKind::Unavailable, "the workers have stopped without their local state")
    })?;
    let position = then.position().unwrap_or_default();
    Ok(RecoveryPoint {
        clock: then.step,
        step: position.step,
        stage: position.stage,
        created_ms: content.created_ms,
        tables: content.tables.iter().map(|table| table.number).collect(),
        restore: then.restore,
        ..RecoveryPoint::default()
    })
}

#[cfg(test)]
mod tests {
    use super::interval_ms;

    #[test]
    fn slower_points_are_taken_less_often() {
        let minutes = [1, 6, 60, 600].map(|seconds| interval_ms(seconds * 1000) / 60_000);
        assert_eq!(minutes, [3, 10, 60, 200]);
    }
}
