//! Checkpoints that jobs ask for by themselves: every so many minutes or steps, made by whoever leads the meta group.
//!
//! What was made last is looked up at the target when a schedule begins to run: a checkpoint says which job's schedule made it, and how
//! far the job was. So a schedule goes on through failovers and restores. The meta group's record of that step only decides whether a
//! stopped job's schedule can rest (`due`).
//!
//! Invariants:
//! - one checkpoint at a time per namespace and target;
//! - a schedule runs in one cluster at a time (`leases`);
//! - a job that got no further since the last one has none made, unless it was restored since;
//! - one that fails changes nothing but the log, a metric and the time of the next try: training never waits for a target;
//! - only checkpoints that the same schedule made are removed by it (`retention`), and only after a newer one is there;
//! - a schedule is taken only when the node that is asked can write to its target: the one before stays otherwise.
//!
//! Not here: making a checkpoint (`checkpoints`).

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use derive_new::new;
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::prune;
use evershard_checkpoint::target::{Target, TargetError};
use evershard_config::ServerConfig;
use evershard_meta::{cluster_schedule, jobs, local_state, schedule_progress};
use evershard_node::error::RequestError;
use evershard_node::group::{Proposer, expect_short};
use evershard_node::replica::MetaView;
use evershard_process::ticker::sleep_unless;
use evershard_proto::limits::URL_BYTES_MAX;
use evershard_proto::namespace::{Scope, split};
use evershard_proto::v1::backup_problem::Kind;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    BackupProblem, CheckpointSchedule, CreateCheckpointRequest, ErrorKind, JobDefinition, JobDescription,
    MetaJob, MetaState, RecordSchedule,
};
use evershard_telemetry::metric_definitions as metric;
use futures_util::stream::{FuturesUnordered, StreamExt};
use names::{numbered, slug};
use outcomes::Outcomes;
pub(super) use retention::SCHEDULED_BY;
use retention::{Owner, Removal, keep_of};
use retry::{Retry, with_time_held};
use tokio::sync::mpsc;
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use self::due::{Last, is_recorded, need_of, steps_of};
use self::leases::{Leases, Obstacle};
use super::create::Checkpointer;
use super::target::{Markers, create_target, target_error};
use crate::job::{Histories, Holds};

mod due;
pub(super) mod forking;
pub(super) mod leases;
mod names;
pub(super) mod outcomes;
pub(super) mod recovery;
pub(super) mod requests;
mod retention;
mod retry;
mod rewind;
pub(super) mod trimmer;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// While this node has schedules to tend: the delay adds to that of a serving copy.
const TEND_EVERY: Duration = Duration::from_millis(100);
/// For a target to be listed and to take a mark, when a schedule is set. Less than clients wait for an answer.
const TRY_WITHIN: Duration = Duration::from_secs(4);
const RECORD_WITHIN: Duration = Duration::from_secs(10);

/// A namespace and a URL. Their schedules take turns, and wait for no others.
type Lane = (Scope, String);

fn lane_of(job: &MetaJob, schedule: &CheckpointSchedule) -> Lane {
    let scope =
        if job.number == cluster_schedule::NUMBER { Scope::all() } else { Scope::of(jobs::name_of(job)) };
    (scope, schedule.url.clone())
}

/// Of one lane's schedules, by job.
#[derive(Default)]
struct Progress {
    last: HashMap<u64, Last>,
    retries: HashMap<u64, Retry>,
    /// The last attempt failed, and may have left files.
    has_leftovers: bool,
}

fn scheduled(state: &MetaState) -> impl Iterator<Item = (&MetaJob, &CheckpointSchedule)> {
    state.jobs.iter().chain(&state.cluster_schedule).filter_map(with_schedule)
}

fn find(state: &MetaState, number: u64) -> Option<(&MetaJob, &CheckpointSchedule)> {
    let of_cluster = state.cluster_schedule.as_ref().filter(|job| job.number == number);
    of_cluster.or_else(|| state.jobs.numbered(number)).and_then(with_schedule)
}

fn with_schedule(job: &MetaJob) -> Option<(&MetaJob, &CheckpointSchedule)> {
    Some((job, schedule_progress::schedule_of(job)?))
}

/// Within its namespace.
fn name_of(job: &MetaJob) -> &str {
    split(jobs::name_of(job)).1
}

/// Lists a target, and puts a mark there that goes again.
async fn try_target(target: &Target, name: &CheckpointName) -> Result<(), TargetError> {
    target.list().await?;
    // Dropped, it takes its mark away.
    target.begin_kept(name).await.map(drop)
}

fn named(name: &str) -> Result<CheckpointName, RequestError> {
    name.parse().map_err(|error| RequestError::new(ErrorKind::Internal, format!("{error}")))
}

/// The newest of `made` that `fits`.
async fn newest_scheduled(
    target: &Target,
    fits: &(dyn Fn(&Content) -> bool + Sync),
    made: &[(u64, CheckpointName)],
) -> Result<Option<Content>, RequestError> {
    for (_, name) in made.iter().rev() {
        match target.get_manifest(name).await {
            Ok(content) if fits(&content) => return Ok(Some(content)),
            Err(error) if error.is_of_the_store() => return Err(target_error(&error)),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(None)
}

/// Runs the checkpoint schedules of jobs.
#[derive(new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub struct CheckpointScheduler {
    config: Arc<ServerConfig>,
    holds: Holds,
    proposer: Arc<Proposer>,
    view: Arc<MetaView>,
    checkpointer: Arc<Checkpointer>,
    markers: Arc<Markers>,
    leases: Arc<Leases>,
    trimmer: Arc<trimmer::ArchiveTrimmer>,
    histories: Arc<Histories>,
    #[new(default)]
    outcomes: Arc<Outcomes>,
}

impl CheckpointScheduler {
    /// Runs until `stop`.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        // A lane's progress is here while no round of it runs.
        let mut idle: HashMap<Lane, Option<Progress>> = HashMap::new();
        let mut rounds = FuturesUnordered::new();
        loop {
            let pause = if idle.is_empty() { LOOK_EVERY } else { TEND_EVERY };
            let ended = async {
                while let Some((lane, progress)) = rounds.next().await {
                    idle.insert(lane, Some(progress));
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                goes_on = sleep_unless(&stop, pause) => if !goes_on { return },
                () = ended => {}
            }
            let mut lanes: HashMap<Lane, Vec<u64>> = HashMap::new();
            if self.view.leads_meta() {
                let state = self.view.meta_state();
                self.leases.follow(&state);
                for (job, schedule) in scheduled(&state).filter(|(job, it)| need_of(job, it).runs) {
                    lanes.entry(lane_of(job, schedule)).or_default().push(job.number);
                }
            } else {
                self.outcomes.clear();
            }
            idle.retain(|lane, progress| progress.is_none() || lanes.contains_key(lane));
            for (lane, jobs) in lanes {
                if let Some(progress) = idle.entry(lane.clone()).or_insert(Some(Progress::default())).take() {
                    rounds.push(self.tend_lane(lane, jobs, progress));
                }
            }
        }
    }

    async fn tend_lane(&self, lane: Lane, jobs: Vec<u64>, mut progress: Progress) -> (Lane, Progress) {
        let (state, scope) = (self.view.meta_state(), &lane.0);
        // While a job is discarded, a copy may add checkpoints under its name.
        progress.last.retain(|number, _| find(&state, *number).is_some());
        for number in jobs {
            let found = find(&state, number);
            let Some((job, schedule)) = found.filter(|(job, it)| lane_of(job, it) == lane) else { continue };
            if progress.retries.get(&number).is_some_and(|retry| !retry.is_due(&state, scope, Instant::now()))
            {
                continue;
            }
            let lease = match self.leases.check(job, schedule) {
                Ok(_) => Ok(()),
                Err(Obstacle::Failed(why)) => Err(RequestError::new(ErrorKind::Unavailable, why)),
                Err(Obstacle::Pending | Obstacle::Paused(_)) => continue,
            };
            // After a failure of the lease, the target is read again, which clears the failure.
            let known = if lease.is_ok() {
                progress.last.get(&number).cloned()
            } else {
                progress.last.remove(&number)
            };
            let tending = async {
                lease?;
                self.tend_schedule(scope, job, schedule, known, &mut progress.has_leftovers).await
            };
            match with_time_held(&self.holds, scope, tending).await {
                (Ok(last), _) => {
                    self.record(job, schedule, &last).await;
                    progress.last.insert(number, last);
                }
                (Err(error), held) => {
                    metrics::counter!(metric::SCHEDULED_CHECKPOINTS_TOTAL, "result" => "failed").increment(1);
                    tracing::error!(
                        job = name_of(job), namespace = %scope, %error,
                        "a scheduled checkpoint failed; retrying"
                    );
                    self.outcomes.failed(number, &schedule.url, error.to_string());
                    progress.retries.insert(number, Retry::after(Instant::now(), held));
                }
            }
            self.outcomes.rests(number);
        }
        (lane, progress)
    }

    /// A failure only keeps the schedule from resting until the next round.
    async fn record(&self, job: &MetaJob, schedule: &CheckpointSchedule, last: &Last) {
        let is_recorded = is_recorded(job);
        let Some(progress) = last.to_record(job, &schedule.url).filter(|_| is_recorded) else { return };
        let record = Command::RecordSchedule(RecordSchedule { job: job.number, progress: Some(progress) });
        if let Err(error) = self.proposer.propose_meta(record, Instant::now() + RECORD_WITHIN).await {
            tracing::debug!(job = name_of(job), %error, "cannot record a schedule's progress yet");
        }
    }

    /// The schedules whose checkpoints or prunes fail, and the checkpoints that wait for a worker.
    pub fn problems(&self) -> Vec<BackupProblem> {
        let (mut problems, state) = (self.holds.stalled(), self.view.meta_state());
        for (job, schedule) in scheduled(&state) {
            let (namespace, name) = (lane_of(job, schedule).0, name_of(job));
            let problem = |(kind, detail): (Kind, String)| BackupProblem {
                kind: kind.into(),
                namespace: namespace.to_string(),
                subject: name.to_owned(),
                detail,
            };
            if let Err(Obstacle::Paused(why)) = self.leases.check(job, schedule) {
                problems.push(problem((Kind::Paused, why)));
                continue;
            }
            let mut found = self.outcomes.problems(job.number, &schedule.url, Instant::now());
            // No checkpoint is due while it rests.
            found.retain(|(kind, _)| *kind == Kind::Prune || need_of(job, schedule).runs);
            problems.extend(found.into_iter().map(problem));
        }
        problems
    }

    /// The definition's schedule, unless the job has it already. Every worker that starts repeats it.
    pub fn changed_schedule<'a>(&self, definition: &'a JobDefinition) -> Option<&'a CheckpointSchedule> {
        let state = self.view.meta_state();
        let known = jobs::find_job(&state, &definition.name).and_then(|job| job.definition.as_ref());
        let known =
            known.filter(|it| it.retention == definition.retention).and_then(|it| it.checkpoints.as_ref());
        definition.checkpoints.as_ref().filter(|schedule| known != Some(*schedule))
    }

    /// Whether the definition's rules would delete checkpoints that the job's present ones keep.
    pub fn would_delete_more(&self, definition: &JobDefinition) -> bool {
        let state = self.view.meta_state();
        let known = jobs::find_job(&state, &definition.name).and_then(|job| job.definition.as_ref());
        known.is_some_and(|known| definition.keeps_less_than(known))
    }

    /// Looks whether this node can write to the target of a schedule that the job does not have yet.
    ///
    /// # Errors
    /// INVALID with the reason; UNAVAILABLE when the target does not answer in time.
    pub async fn check_new_schedule(&self, definition: &JobDefinition) -> Result<(), RequestError> {
        let schedule = self.changed_schedule(definition).filter(|schedule| !schedule.url.is_empty());
        let Some(schedule) = schedule else { return Ok(()) };
        self.check_target(
            &format!("job {:?}", split(&definition.name).1),
            &Scope::of(&definition.name),
            schedule,
        )
        .await
    }

    async fn check_target(
        &self,
        owner: &str,
        scope: &Scope,
        schedule: &CheckpointSchedule,
    ) -> Result<(), RequestError> {
        expect_short("the checkpoint schedule's URL", schedule.url.len(), URL_BYTES_MAX)?;
        let refused = |kind, why: String| {
            let what = format!("the schedule of {owner} stays as it was: {why}");
            RequestError::new(kind, what)
        };
        let url = scope.location(&schedule.url);
        let deadline = tokio::time::Instant::now() + TRY_WITHIN;
        let late = |cause: Option<String>| {
            let cause = cause.unwrap_or_else(|| "it does not answer, or is being pruned".into());
            let why = format!("a test write to its target did not finish within {TRY_WITHIN:?}: {cause}");
            refused(ErrorKind::Unavailable, why).retry_soon()
        };
        let target = timeout_at(deadline, create_target(&self.config, &url)).await.map_err(|_| late(None))?;
        let target = target.map_err(|error| refused(ErrorKind::Invalid, error.to_string()))?;
        let target = target.tracked_by(self.markers.tasks.clone());
        let name = named(&format!("schedule-{}", uuid::Uuid::new_v4().simple()))?;
        match timeout_at(deadline, try_target(&target, &name)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) if error.is_temporary() => {
                Err(refused(ErrorKind::Unavailable, error.to_string()).retry_soon())
            }
            Ok(Err(error)) => Err(refused(ErrorKind::Invalid, error.to_string())),
            Err(_) => Err(late(target.last_failure())),
        }
    }

    /// Makes the schedule's next checkpoint if it is due, and answers which was the last.
    async fn tend_schedule(
        &self,
        scope: &Scope,
        job: &MetaJob,
        schedule: &CheckpointSchedule,
        known: Option<Last>,
        has_leftovers: &mut bool,
    ) -> Result<Last, RequestError> {
        let steps = steps_of(job);
        let known = known.map(|last| last.not_after(steps));
        let is_due = |last: &Last| {
            last.is_due(schedule, steps, Instant::now())
                || last.is_rolled_back(job)
                || last.is_of_earlier_stage(job)
        };
        // The job could not resume from a checkpoint without its local state.
        if let Some(last) = &known
            && (!is_due(last) || local_state::is_stranded(job))
        {
            return Ok(last.clone());
        }
        self.outcomes.progressed(job.number, &schedule.url, Kind::Schedule, None);
        let target = create_target(&self.config, &scope.location(&schedule.url)).await?;
        let target = target.tracked_by(self.markers.tasks.clone());
        let progressed =
            || self.outcomes.progressed(job.number, &schedule.url, Kind::Schedule, Some(&target));
        progressed();
        let (name, slug) = (name_of(job), slug(name_of(job)));
        let owner = Owner::of(&self.view.meta_state(), job);
        let numbered_name = |number: u64| format!("{slug}-{number:06}");
        // A schedule that keeps all checkpoints needs only a free number, and its listing would grow without end.
        let mut next =
            known.as_ref().and_then(|last| last.number?.checked_add(1)).filter(|_| keep_of(job).is_none());
        if let Some(number) = next
            && target.has(&named(&numbered_name(number))?).await.map_err(|error| target_error(&error))?
        {
            next = None;
        }
        let made = if next.is_some() { Vec::new() } else { numbered(&target, &slug).await? };
        let Some(last) = known else {
            let is_own = |content: &Content| owner.owns(content);
            let Some(newest) = newest_scheduled(&target, &is_own, &made).await? else {
                self.outcomes.recovered(job.number);
                let is_new = is_recorded(job) && schedule_progress::of(job).is_none();
                return Ok(Last::none(is_new));
            };
            let last = Last::of(&newest, name, owner.has_made(&newest));
            self.outcomes.made(job.number, &schedule.url, &newest, last.step);
            return Ok(last.not_after(steps));
        };
        let number = next.unwrap_or(made.last().map_or(0, |(number, _)| *number).saturating_add(1));
        let request = CreateCheckpointRequest {
            url: schedule.url.clone(),
            name: numbered_name(number),
            metadata: [(SCHEDULED_BY.to_owned(), name.to_owned())].into(),
            ..CreateCheckpointRequest::default()
        };
        let created = named(&request.name)?;
        if std::mem::replace(has_leftovers, true) {
            // Not at the failure, when other shards were still uploading.
            self.prune(job, schedule, target.clone(), None).await;
            progressed();
        }
        let began = Instant::now();
        self.create(scope, request, target.clone(), progressed).await?;
        *has_leftovers = false;
        metrics::counter!(metric::SCHEDULED_CHECKPOINTS_TOTAL, "result" => "created").increment(1);
        if let Ok(now) = SystemTime::now().duration_since(UNIX_EPOCH) {
            metrics::gauge!(metric::CHECKPOINT_TIMESTAMP_SECONDS).set(now.as_secs_f64());
        }
        // How far the job was at the cut, which came later than this looked.
        let content = target.get_manifest(&created).await.map_err(|error| target_error(&error))?;
        let mut newest = Last::of(&content, name, true);
        self.outcomes.made(job.number, &schedule.url, &content, newest.step);
        (newest.at, newest.step, newest.number) = (Some(began), newest.step.max(last.step), Some(number));
        let is_diverged = self.histories.describe(job.number).is_some_and(|it| it.skipped_batches > 0);
        let removal = keep_of(job).map(|keep| Removal::after(keep, last.is_rolled_back(job), is_diverged));
        if let Some((spared, removal)) = self.leases.check(job, schedule).ok().zip(removal) {
            let made = made.into_iter().map(|(_, name)| name).chain([created]).collect();
            self.prune(job, schedule, target, Some((owner.sparing(spared), made, removal))).await;
            self.trimmer.request(content);
        }
        Ok(newest)
    }

    /// `progressed` is called for each event.
    async fn create(
        &self,
        scope: &Scope,
        request: CreateCheckpointRequest,
        target: Target,
        progressed: impl Fn(),
    ) -> Result<(), RequestError> {
        let (events, mut heard) = mpsc::channel(16);
        let create = async {
            let created =
                self.checkpointer.create_checkpoint_here(scope, request, Some(target), &events).await;
            drop(events);
            created
        };
        let hear = async {
            while heard.recv().await.is_some() {
                progressed();
            }
        };
        tokio::join!(create, hear).0
    }

    /// Removes what the rules no longer cover of the checkpoints that were `made`, the latest last. After a failure there are
    /// more than asked for, and the next prune tries again. Without `made`, removes only the files that no checkpoint needs.
    ///
    /// It has a task of its own, so that a node which stops can end it between two requests, and remove its marker.
    async fn prune(
        &self,
        job: &MetaJob,
        schedule: &CheckpointSchedule,
        target: Target,
        made: Option<(Owner, Vec<CheckpointName>, Removal)>,
    ) {
        let (name, job) = (name_of(job), job.number);
        let is_retention = made.is_some();
        let (outcomes, url, stop) = (self.outcomes.clone(), schedule.url.clone(), self.markers.stop.clone());
        let pruning = self.markers.tasks.spawn(async move {
            let watch = || {
                outcomes.progressed(job, &url, Kind::Prune, Some(&target));
                if stop.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            let pruned = match made {
                Some((owner, made, removal)) => owner.remove_older(&target, made, removal, watch).await,
                None => prune::remove(&target, &[], |_| watch()).await.map(|report| report.files_left),
            };
            pruned.map_err(|error| error.to_string())
        });
        let pruned = pruning.await.unwrap_or_else(|panic| Err(panic.to_string()));
        if let Err(error) = &pruned {
            tracing::warn!(job = name, %error, "older checkpoints of a schedule were not removed");
        }
        if is_retention {
            self.outcomes.pruned(job, &schedule.url, pruned);
        }
    }

    /// Adds the outcome of a job's schedule to its description.
    pub fn annotate(&self, job: &mut JobDescription) {
        let state = self.view.meta_state();
        let Some((known, schedule)) = find(&state, job.number) else { return };
        job.scheduled = self.outcomes.describe(job.number, &schedule.url, schedule_progress::of(known));
        if let Err(Obstacle::Paused(why)) = self.leases.check(known, schedule) {
            job.scheduled.get_or_insert_default().paused = why;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::names::number_in;
    use super::*;

    #[test]
    fn names_are_those_of_checkpoints_and_are_read_again() {
        for (job, expected) in [
            ("ml", "ml-000007"),
            ("My Model / v2", "my-model---v2-000007"),
            ("-x", "job-x-000007"),
            ("\u{e9}t\u{e9}", "job-t--000007"),
        ] {
            let slug = slug(job);
            let name: CheckpointName = format!("{slug}-{:06}", 7).parse().expect("a name");
            assert_eq!(name.as_str(), expected);
            assert_eq!(number_in(&name, &slug), Some(7));
        }
        let long: CheckpointName =
            format!("{}-{:06}", slug(&"x".repeat(200)), u64::MAX >> 18).parse().expect("a name");
        assert!(number_in(&long, &slug(&"x".repeat(200))).is_some());
        assert_eq!(number_in(&"ml-day-1".parse().expect("a name"), "ml"), None);
    }
}
