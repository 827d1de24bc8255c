//! Checkpoints that jobs ask for by themselves: every so many minutes or steps, made by whoever leads the meta group.
//!
//! What was made last is looked up at the target when this node begins to lead: a checkpoint says which job's schedule made it, and how
//! far the job was. So a schedule goes on through failovers and restores without anything being kept about it.
//!
//! Invariants:
//! - one checkpoint at a time per namespace;
//! - a job that got no further since the last one has none made;
//! - one that fails changes nothing but the log, a metric and the time of the next try: training never waits for a target;
//! - only checkpoints that the same schedule made are removed by it, and only after a newer one is there;
//! - a schedule is taken only when the node that is asked can write to its target: the one before stays otherwise.
//!
//! Not here: making a checkpoint (`checkpoints`).

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use derive_new::new;
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::prune;
use evershard_checkpoint::target::Target;
use evershard_proto::limits::URL_BYTES_MAX;
use evershard_proto::namespace::{Scope, split};
use evershard_proto::v1::backup_problem::Kind;
use evershard_proto::v1::{
    BackupProblem, CheckpointSchedule, CreateCheckpointRequest, ErrorKind, JobDefinition, JobDescription,
    MetaJob, MetaState,
};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::create::Checkpointer;
use super::target::{create_target, target_error};
use crate::config::ServerConfig;
use crate::control::job::Holds;
use crate::error::RequestError;
use crate::meta::{jobs, steps};
use crate::node::group::expect_short;
use crate::node::replica::{IdentityStore, MetaView};
use crate::process::ticker::sleep_unless;
use crate::telemetry::metric_definitions as metric;
use outcomes::Outcomes;
use retry::{Retry, with_time_held};

pub(super) mod outcomes;
mod retry;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// While this node has schedules to tend: the delay adds to that of a serving copy.
const TEND_EVERY: Duration = Duration::from_millis(100);
/// For a target to be listed and to take a mark, when a schedule is set. Less than clients wait for an answer.
const TRY_WITHIN: Duration = Duration::from_secs(4);
/// In a manifest's metadata: the job whose schedule made it.
pub(super) const SCHEDULED_BY: &str = "scheduled-by";
/// Of a job's name, in those of its checkpoints.
const SLUG_CHARACTERS_MAX: usize = 48;

/// The last checkpoint of a job's schedule; when there is none, where it began.
#[derive(Debug, Clone, Copy)]
struct Last {
    at: Instant,
    step: u64,
}

/// Of one namespace's schedules, by job.
#[derive(Default)]
struct Progress {
    last: HashMap<u64, Last>,
    retries: HashMap<u64, Retry>,
}

fn scheduled(state: &MetaState) -> impl Iterator<Item = (&MetaJob, &CheckpointSchedule)> {
    state.jobs.iter().filter_map(|job| {
        let schedule = job.definition.as_ref()?.checkpoints.as_ref()?;
        (!schedule.url.is_empty()).then_some((job, schedule))
    })
}

/// Within its namespace.
fn name_of(job: &MetaJob) -> &str {
    split(jobs::name_of(job)).1
}

/// Steps that all of its workers have done.
fn steps_of(job: &MetaJob) -> u64 {
    let sums = job.definition.as_ref().is_some_and(steps::sums_steps);
    if sums { job.step } else { jobs::slowest(job).unwrap_or(0) }
}

/// Whether the next one is to be made.
fn is_due(schedule: &CheckpointSchedule, last: Last, steps: u64, now: Instant) -> bool {
    let by_time = schedule.every_ms > 0 && now - last.at >= Duration::from_millis(schedule.every_ms);
    // At multiples, wherever the last one was cut.
    let count = |steps: u64| steps.checked_div(schedule.every_steps).unwrap_or(0);
    steps > last.step && (by_time || count(steps) > count(last.step))
}

/// What the names of a job's checkpoints begin with.
fn slug(job: &str) -> String {
    let plain = |c: char| match c.to_ascii_lowercase() {
        c if c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-') => c,
        _ => '-',
    };
    let slug: String = job.chars().map(plain).take(SLUG_CHARACTERS_MAX).collect();
    if slug.starts_with(|c: char| c.is_ascii_alphanumeric()) { slug } else { format!("job{slug}") }
}

/// The number of one of them.
fn number_in(name: &CheckpointName, slug: &str) -> Option<u64> {
    name.as_str().strip_prefix(slug)?.strip_prefix('-')?.parse().ok()
}

/// Checkpoints that may be of a schedule, by their names: their numbers, ascending.
async fn numbered(target: &Target, slug: &str) -> Result<Vec<(u64, CheckpointName)>, RequestError> {
    let listed = target.list().await.map_err(|error| target_error(&error))?;
    let mut found: Vec<(u64, CheckpointName)> =
        listed.into_iter().filter_map(|one| Some((number_in(&one.name, slug)?, one.name))).collect();
    found.sort();
    Ok(found)
}

/// Lists a target, and puts a mark there that goes again.
async fn try_target(config: &ServerConfig, url: &str) -> Result<(), RequestError> {
    let target = create_target(config, url).await?;
    target.list().await.map_err(|error| target_error(&error))?;
    let name: CheckpointName = format!("schedule-{}", uuid::Uuid::new_v4().simple())
        .parse()
        .map_err(|error| RequestError::new(ErrorKind::Internal, format!("{error}")))?;
    // Dropped, it takes its mark away.
    target.begin_kept(&name).await.map(drop).map_err(|error| target_error(&error))
}

/// Runs the checkpoint schedules of jobs.
#[derive(new)]
pub(crate) struct CheckpointScheduler {
    config: Arc<ServerConfig>,
    holds: Holds,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    checkpointer: Arc<Checkpointer>,
    #[new(default)]
    outcomes: Outcomes,
}

impl CheckpointScheduler {
    /// Runs until `stop`.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        // A namespace's progress is here while no round of it runs.
        let mut idle: HashMap<Scope, Option<Progress>> = HashMap::new();
        let mut rounds = FuturesUnordered::new();
        loop {
            let pause = if idle.is_empty() { LOOK_EVERY } else { TEND_EVERY };
            let ended = async {
                while let Some((scope, progress)) = rounds.next().await {
                    idle.insert(scope, Some(progress));
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                goes_on = sleep_unless(&stop, pause) => if !goes_on { return },
                () = ended => {}
            }
            let mut scopes = HashSet::new();
            if self.view.leads_meta() {
                scopes
                    .extend(scheduled(&self.view.meta_state()).map(|(job, _)| Scope::of(jobs::name_of(job))));
            } else {
                self.outcomes.clear();
            }
            idle.retain(|scope, progress| progress.is_none() || scopes.contains(scope));
            for scope in scopes {
                if let Some(progress) = idle.entry(scope.clone()).or_insert(Some(Progress::default())).take()
                {
                    rounds.push(self.tend_namespace(scope, progress));
                }
            }
        }
    }

    async fn tend_namespace(&self, scope: Scope, mut progress: Progress) -> (Scope, Progress) {
        let state = self.view.meta_state();
        for (job, schedule) in scheduled(&state).filter(|(job, _)| scope.contains(jobs::name_of(job))) {
            let number = job.number;
            if progress
                .retries
                .get(&number)
                .is_some_and(|retry| !retry.is_due(&state, &scope, Instant::now()))
            {
                continue;
            }
            let tending = self.tend_schedule(&scope, job, schedule, progress.last.get(&number).copied());
            match with_time_held(&self.holds, &scope, tending).await {
                (Ok(last), _) => {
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
        }
        (scope, progress)
    }

    /// The schedules whose last checkpoint failed, and the checkpoints that wait for a worker.
    pub(crate) fn problems(&self) -> Vec<BackupProblem> {
        let failing = |(job, schedule): (&MetaJob, &CheckpointSchedule)| {
            let known = self.outcomes.describe(job.number, &schedule.url)?;
            let (namespace, name) = split(jobs::name_of(job));
            let is_last =
                !known.failure.is_empty() && (known.name.is_empty() || known.failure_age_ms < known.age_ms);
            is_last.then(|| BackupProblem {
                kind: Kind::Schedule.into(),
                namespace: namespace.to_owned(),
                subject: name.to_owned(),
                detail: known.failure,
            })
        };
        scheduled(&self.view.meta_state()).filter_map(failing).chain(self.holds.stalled()).collect()
    }

    /// The definition's schedule, unless the job has it already. Every worker that starts repeats it.
    pub(crate) fn changed_schedule<'a>(
        &self,
        definition: &'a JobDefinition,
    ) -> Option<&'a CheckpointSchedule> {
        let state = self.view.meta_state();
        let known = jobs::find_job(&state, &definition.name)
            .and_then(|job| job.definition.as_ref()?.checkpoints.as_ref());
        definition.checkpoints.as_ref().filter(|schedule| known != Some(*schedule))
    }

    /// Looks whether this node can write to the target of a schedule that the job does not have yet.
    ///
    /// # Errors
    /// INVALID with the reason; UNAVAILABLE when the target does not answer in time.
    pub(crate) async fn check_new_schedule(&self, definition: &JobDefinition) -> Result<(), RequestError> {
        let schedule = self.changed_schedule(definition).filter(|schedule| !schedule.url.is_empty());
        let Some(schedule) = schedule else { return Ok(()) };
        expect_short("the checkpoint schedule's URL", schedule.url.len(), URL_BYTES_MAX)?;
        let refused = |kind, why: String| {
            let what = format!("the schedule of job {:?} stays as it was: {why}", definition.name);
            RequestError::new(kind, what)
        };
        match tokio::time::timeout(
            TRY_WITHIN,
            try_target(&self.config, &Scope::of(&definition.name).location(&schedule.url)),
        )
        .await
        {
            // What may pass a store tries again by itself, for longer than this waits.
            Ok(tried) => tried.map_err(|error| refused(ErrorKind::Invalid, error.to_string())),
            Err(_) => {
                let why = format!(
                    "a test write to its target did not finish within {TRY_WITHIN:?}: it does not answer, \
                     or is being pruned"
                );
                Err(refused(ErrorKind::Unavailable, why).retry_soon())
            }
        }
    }

    /// Makes the schedule's next checkpoint if it is due, and answers which was the last.
    async fn tend_schedule(
        &self,
        scope: &Scope,
        job: &MetaJob,
        schedule: &CheckpointSchedule,
        known: Option<Last>,
    ) -> Result<Last, RequestError> {
        let steps = steps_of(job);
        // A restore may have taken the job back.
        let not_ahead = |last: Last| Last { step: last.step.min(steps), ..last };
        let known = known.map(not_ahead);
        if let Some(last) = known
            && !is_due(schedule, last, steps, Instant::now())
        {
            return Ok(last);
        }
        let target = create_target(&self.config, &scope.location(&schedule.url)).await?;
        let (name, slug) = (name_of(job), slug(name_of(job)));
        let made = numbered(&target, &slug).await?;
        let Some(last) = known else {
            let Some(newest) = self.newest_scheduled(&target, name, &made).await? else {
                return Ok(Last { at: Instant::now(), step: 0 });
            };
            let last = last_of(&newest, name);
            self.outcomes.made(job.number, &schedule.url, &newest, last.step);
            return Ok(not_ahead(last));
        };
        let number = made.last().map_or(0, |(number, _)| *number) + 1;
        let request = CreateCheckpointRequest {
            url: schedule.url.clone(),
            name: format!("{slug}-{number:06}"),
            metadata: [(SCHEDULED_BY.to_owned(), name.to_owned())].into(),
            ..CreateCheckpointRequest::default()
        };
        let created: CheckpointName = request
            .name
            .parse()
            .map_err(|error| RequestError::new(ErrorKind::Internal, format!("{error}")))?;
        let began = Instant::now();
        self.create_unwatched(scope, request).await?;
        metrics::counter!(metric::SCHEDULED_CHECKPOINTS_TOTAL, "result" => "created").increment(1);
        if let Ok(now) = SystemTime::now().duration_since(UNIX_EPOCH) {
            metrics::gauge!(metric::CHECKPOINT_TIMESTAMP_SECONDS).set(now.as_secs_f64());
        }
        // How far the job was at the cut, which came later than this looked.
        let content = target.get_manifest(&created).await.map_err(|error| target_error(&error))?;
        let step = last_of(&content, name).step;
        self.outcomes.made(job.number, &schedule.url, &content, step);
        let last = Last { at: began, step: step.max(last.step) };
        if schedule.keep_last > 0
            && let Err(error) = self.remove_older(&target, name, made, schedule.keep_last as usize - 1).await
        {
            // There are more than asked for, and the next one tries again.
            tracing::warn!(job = name, %error, "older checkpoints of a schedule were not removed");
        }
        Ok(last)
    }

    /// Nobody listens to how it goes.
    async fn create_unwatched(
        &self,
        scope: &Scope,
        request: CreateCheckpointRequest,
    ) -> Result<(), RequestError> {
        let (events, mut heard) = mpsc::channel(16);
        let create = async {
            let created = self.checkpointer.create_checkpoint_here(scope, request, &events).await;
            drop(events);
            created
        };
        let hear = async { while heard.recv().await.is_some() {} };
        tokio::join!(create, hear).0
    }

    /// The newest checkpoint that the job's schedule made in this cluster.
    async fn newest_scheduled(
        &self,
        target: &Target,
        job: &str,
        made: &[(u64, CheckpointName)],
    ) -> Result<Option<Content>, RequestError> {
        for (_, name) in made.iter().rev() {
            match target.get_manifest(name).await {
                Ok(content) if self.is_scheduled(&content, job) => return Ok(Some(content)),
                Err(error) if error.is_of_the_store() => return Err(target_error(&error)),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(None)
    }

    fn is_scheduled(&self, content: &Content, job: &str) -> bool {
        content.cluster == self.identity.cluster_id()
            && content.metadata.get(SCHEDULED_BY).is_some_and(|scheduled| scheduled == job)
    }

    /// Leaves the newest `keep` of those that were made before.
    async fn remove_older(
        &self,
        target: &Target,
        job: &str,
        made: Vec<(u64, CheckpointName)>,
        keep: usize,
    ) -> Result<(), RequestError> {
        let mut stay = 0;
        let mut go = Vec::new();
        for (_, name) in made.into_iter().rev() {
            match target.get_manifest(&name).await {
                Ok(content) if self.is_scheduled(&content, job) && stay < keep => stay += 1,
                Ok(content) if self.is_scheduled(&content, job) => go.push(name),
                // Somebody else's, or damaged: that is for people to look at.
                Ok(_) | Err(_) => {}
            }
        }
        if go.is_empty() {
            return Ok(());
        }
        let removed = prune::remove(target, &go, |_| ControlFlow::Continue(())).await;
        removed.map(|_| ()).map_err(|error| target_error(&error))
    }

    /// Adds the outcome of a job's schedule to its description.
    pub(crate) fn annotate(&self, job: &mut JobDescription) {
        let schedule = job.definition.as_ref().and_then(|definition| definition.checkpoints.as_ref());
        job.scheduled = schedule.and_then(|schedule| self.outcomes.describe(job.number, &schedule.url));
    }
}

/// What a checkpoint says of the schedule that made it.
fn last_of(content: &Content, job: &str) -> Last {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let age = now.saturating_sub(Duration::from_millis(content.created_ms));
    let step = content.jobs.iter().find(|entry| entry.name == job).map_or(0, |entry| entry.step);
    Last { at: Instant::now().checked_sub(age).unwrap_or_else(Instant::now), step }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn due_by_time_or_by_steps_and_only_when_something_was_done() {
        let start = Instant::now();
        let schedule =
            |every_ms, every_steps| CheckpointSchedule { every_ms, every_steps, ..Default::default() };
        let due = |schedule: &CheckpointSchedule, from: u64, steps: u64, after_s: u64| {
            is_due(schedule, Last { at: start, step: from }, steps, start + Duration::from_secs(after_s))
        };
        let by_time = schedule(60_000, 0);
        assert!(!due(&by_time, 5, 9, 59) && due(&by_time, 5, 9, 60) && !due(&by_time, 9, 9, 600));
        let by_steps = schedule(0, 100);
        assert!(!due(&by_steps, 0, 99, 600) && due(&by_steps, 0, 100, 0));
        assert!(!due(&by_steps, 103, 199, 600), "the last was cut three steps late");
        assert!(due(&by_steps, 103, 200, 0));
        let by_both = schedule(60_000, 100);
        assert!(due(&by_both, 100, 101, 60) && due(&by_both, 100, 200, 1) && !due(&by_both, 100, 150, 1));
    }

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
