//! Taking a checkpoint to a later point with the archived log. The result is a checkpoint like any other: a delta upon the one that it was made of.
//!
//! It walks: the point (`wanted`) -> the meta group's state as of it (`point`): tables, jobs, clocks, cursors -> each shard replayed by some node
//! (`part_replayer`), and then its halves if it was split (`splits`) -> what the shards have of each job's steps (`outcome`) -> the manifest. Any node does it: nothing in the cluster changes.
//!
//! Invariants:
//! - a step of a job that sums them is in every shard or in none: exact whatever was under way. Of other jobs, and of pushes outside of
//!   jobs, each shard has what its log had then;
//! - rows and clocks are of one run: nothing is replayed across a restore (`run`);
//! - whatever is missing is an error that names it, and there is no new checkpoint.
//!
//! Not here: putting it in the place of what the cluster holds (`restores`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::archive::GroupArchive;
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::newest::Newest;
use evershard_checkpoint::target::Target;
use evershard_checkpoint::when::when;
use evershard_config::ServerConfig;
use evershard_meta::namespaces;
use evershard_meta::state::META_GROUP;
use evershard_meta::steps::sums_steps;
use evershard_node::error::RequestError;
use evershard_node::replica::MetaView;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::replay_checkpoint_event::Event;
use evershard_proto::v1::{
    ErrorKind, JobSteps, MetaState, Reach, ReplayCheckpointEvent, ReplayCheckpointRequest, ReplayDone,
    ReplayStop, ReplayedJob, ShardIndex,
};
use parts::ReplayDispatcher;
use point::{Point, job_of};
use tokio::sync::mpsc;
use wanted::Wanted;

use super::lineage::log_of;
use super::part_replayer::replay_error;
use super::target::{Markers, open_archive, open_target, target_error};

mod outcome;
pub(super) mod parts;
mod point;
mod reach;
mod run;
mod splits;
mod wanted;

/// For what was committed before the request to be archived, when its cluster is this one.
const ARCHIVED_WITHIN: Duration = Duration::from_mins(1);
/// What a replayed checkpoint was made of, in its metadata.
const FROM: &str = "replayed.from";
/// To which point.
const TO: &str = "replayed.to";

/// Where the events go.
pub(crate) type ReplayEvents = mpsc::Sender<Result<ReplayCheckpointEvent, tonic::Status>>;

/// A checkpoint on its way to a later point.
struct Replay {
    scope: Scope,
    target: Target,
    /// As nodes are told it.
    request: ReplayCheckpointRequest,
    content: Content,
    wanted: Wanted,
    meta: GroupArchive,
    deadline: Instant,
}

async fn tell(events: &ReplayEvents, event: Event) -> Result<(), RequestError> {
    let sent = events.send(Ok(ReplayCheckpointEvent { event: Some(event) })).await;
    sent.map_err(|_| RequestError::new(ErrorKind::Withdrawn, "replay cancelled: the client disconnected"))
}

/// Coordinates point-in-time replays.
#[derive(new)]
pub struct Replayer {
    config: Arc<ServerConfig>,

    view: Arc<MetaView>,
    dispatcher: Arc<ReplayDispatcher>,
    markers: Arc<Markers>,
}

impl Replayer {
    /// Makes a checkpoint of another one and the log behind it.
    ///
    /// # Errors
    /// INVALID when checkpoint and archive do not have the point; CONFLICT when there is a checkpoint of this name; CORRUPT when something is missing
    /// or damaged; UNAVAILABLE when nodes or the target do not answer. There is no new checkpoint then.
    pub async fn replay_checkpoint_here(
        &self,
        scope: &Scope,
        request: ReplayCheckpointRequest,
        events: &ReplayEvents,
    ) -> Result<(), RequestError> {
        let name = request.name.clone();
        let mut replayed =
            self.markers.until_stop(self.replay_checkpoint_of(scope, request.clone(), events)).await;
        if let Err(error) = &mut replayed
            && error.kind() == ErrorKind::Invalid
            && let Ok(reach) = self.reach(scope, request).await
        {
            error.0.message += &format!("; {}", reach::in_words(&name, &reach));
        }
        match &replayed {
            Ok(done) => {
                tracing::info!(name, made = done.name, existed = done.existed, "a checkpoint was replayed")
            }
            Err(error) => tracing::warn!(name, %error, "checkpoint replay failed"),
        }
        tell(events, Event::Done(replayed?)).await
    }

    /// The checkpoint's URL if an archive of its cluster is there, and otherwise the one that this node writes to.
    async fn find_archive(&self, url: String, content: &Content) -> String {
        let began = async {
            let target = open_archive(&self.config, &url).await.ok()?;
            point::beginning(&GroupArchive::new(&target, &content.log_name(), META_GROUP)).await.ok()?
        };
        if self.config.archive.is_empty() || began.await.is_some() {
            url.clone()
        } else {
            self.config.archive.clone()
        }
    }

    /// The steps and times to which a checkpoint can be replayed.
    pub async fn reach(
        &self,
        scope: &Scope,
        mut request: ReplayCheckpointRequest,
    ) -> Result<Reach, RequestError> {
        let (_, content, archive) = self.open(scope, &mut request).await?;
        expect_archive(
            &GroupArchive::new(&archive, &content.log_name(), META_GROUP),
            &content,
            &request.archive,
        )
        .await?;
        Box::pin(reach::of(&archive, &content, scope)).await.map_err(replay_error)
    }

    /// The request's target, checkpoint and archive. Completes its URLs.
    async fn open(
        &self,
        scope: &Scope,
        request: &mut ReplayCheckpointRequest,
    ) -> Result<(Target, Content, Target), RequestError> {
        let given = std::mem::take(&mut request.url);
        request.url = scope.location(&given);
        let target = open_target(&self.config, &request.url).await?.tracked_by(self.markers.tasks.clone());
        let content =
            target.get_manifest(&named(&request.name)?).await.map_err(|error| target_error(&error))?;
        if request.archive.is_empty() {
            request.archive = self.find_archive(given, &content).await;
        }
        Ok((target, content, open_archive(&self.config, &request.archive).await?))
    }

    async fn replay_checkpoint_of(
        &self,
        scope: &Scope,
        mut request: ReplayCheckpointRequest,
        events: &ReplayEvents,
    ) -> Result<ReplayDone, RequestError> {
        let (target, content, archive) = self.open(scope, &mut request).await?;
        let wanted = Wanted::of(&request, &content)?;
        let name = if request.as_name.is_empty() {
            wanted.name_after(&content.name)?
        } else {
            named(&request.as_name)?
        };
        let is_own = content.log_name() == log_of(&self.view.meta_state()) && !self.config.archive.is_empty();
        let deadline = Instant::now() + if is_own { ARCHIVED_WITHIN } else { Duration::ZERO };
        let meta = GroupArchive::new(&archive, &content.log_name(), META_GROUP);
        let replay = Replay { scope: scope.clone(), target, request, content, wanted, meta, deadline };
        replay.expect_one_such_step(&namespaces::view(&self.view.meta_state(), scope)).await?;
        if let Some(known) = replay.known(&name).await? {
            return Ok(known);
        }
        expect_archive(&replay.meta, &replay.content, &replay.request.archive).await?;
        // Dropped on whatever way, it takes its mark away.
        let writing = replay.target.begin_kept(&name).await.map_err(|error| target_error(&error))?;
        if let Some(content) = replay.unchanged(&name) {
            writing.finish(&content).await.map_err(|error| target_error(&error))?;
            return Ok(done(&content, |job| !outcome::is_inexact(&content, job)));
        }
        let (state, stops) = replay.stops(&namespaces::view(&self.view.meta_state(), scope)).await?;
        let splits = replay.splits(state.as_ref(), &self.view.meta_state()).await?;
        let parts = self.dispatcher.replay_shards(&replay, stops, &splits, events).await?;
        // When the last of the shards' entries was proposed.
        let latest = parts.iter().map(|(_, part)| part.time_ms).max().filter(|latest| *latest > 0);
        let state = match state {
            Some(state) => state,
            None => replay.state_by(latest.unwrap_or(replay.content.created_ms)).await?,
        };
        let states = replay.states_of(&parts).await?;
        outcome::expect_same_tables(scope, &state, &states)?;
        replay.expect_no_returned_table(&state).await?;
        let steps: Vec<_> = states.into_iter().map(|state| state.steps).collect();
        let (jobs, exact) = replay.jobs(&state, &steps).await;
        let shards =
            parts.iter().map(|(shard, part)| ShardIndex { shard: shard.shard, index: part.index }).collect();
        let mut content = replay.outcome(name, &state, (jobs, &exact), &parts)?;
        let (date_ms, follows) =
            (latest.unwrap_or(0).max(replay.content.date_ms()), Some(replay.content.rank()));
        Newest::default()
            .place(&replay.target, &mut content, date_ms, follows)
            .await
            .map_err(|error| target_error(&error))?;
        writing.finish(&content).await.map_err(|error| target_error(&error))?;
        Ok(ReplayDone { shards, ..done(&content, |job| exact.get(job).copied().unwrap_or(false)) })
    }
}

/// A checkpoint from before the archive began may be of a build that did not keep which pushes were sent before its cut.
async fn expect_archive(meta: &GroupArchive, content: &Content, url: &str) -> Result<(), RequestError> {
    let (name, created_ms) = (&content.name, content.created_ms);
    let what = match point::beginning(meta).await.map_err(replay_error)? {
        Some((index, _)) if content.history.is_some_and(|history| index <= history.meta_index) => {
            return Ok(());
        }
        Some((_, began_ms)) if began_ms <= created_ms => return Ok(()),
        Some((_, began_ms)) => format!(
            "checkpoint {name}, of {} UTC, is older than the archive of its cluster, which begins at {} UTC: take a later one",
            when(created_ms),
            when(began_ms)
        ),
        None => format!(
            "there is no archive of cluster {} at {}: pass --archive with the URL that its nodes archived to",
            content.cluster, url
        ),
    };
    Err(RequestError::new(ErrorKind::Invalid, what))
}

fn named(text: &str) -> Result<CheckpointName, RequestError> {
    text.parse().map_err(|error| RequestError::new(ErrorKind::Invalid, format!("{error}")))
}

fn done(content: &Content, is_exact: impl Fn(&str) -> bool) -> ReplayDone {
    let job = |job: &evershard_checkpoint::manifest::JobEntry| ReplayedJob {
        name: job.name.clone(),
        steps: job.step,
        exact: is_exact(&job.name) && !job.incomplete,
    };
    ReplayDone {
        name: content.name.to_string(),
        existed: false,
        shards: content
            .shards
            .iter()
            .map(|shard| ShardIndex { shard: shard.shard, index: shard.cut })
            .collect(),
        jobs: content.jobs.iter().map(job).collect(),
        bytes_total: content.bytes_total,
        bytes_added: content.bytes_added,
        incomplete: content.incomplete_jobs(),
    }
}

impl Replay {
    /// What the new checkpoint says about where it comes from.
    fn origin(&self) -> BTreeMap<String, String> {
        let from = format!("{} of {}", self.content.name, self.content.created_ms);
        [(FROM.to_owned(), from), (TO.to_owned(), self.wanted.in_words())].into()
    }

    /// The checkpoint of this name, if it is of the same point: a call that is made again.
    async fn known(&self, name: &CheckpointName) -> Result<Option<ReplayDone>, RequestError> {
        let has = self.target.has(name).await.map_err(|error| target_error(&error))?;
        if !has {
            return Ok(None);
        }
        let known = self.target.get_manifest(name).await.map_err(|error| target_error(&error))?;
        if self.origin().iter().any(|(key, value)| known.metadata.get(key) != Some(value)) {
            let what = format!(
                "there is a checkpoint {name} already, with different contents: choose another name with \
                 --as"
            );
            return Err(RequestError::new(ErrorKind::Conflict, what));
        }
        let is_exact = |job: &str| !outcome::is_inexact(&known, job);
        Ok(Some(ReplayDone { existed: true, ..done(&known, is_exact) }))
    }

    /// Where each shard stops, and the meta group's state as of there, if that is known before. `now` is the cluster's that is asked.
    async fn stops(&self, now: &MetaState) -> Result<(Option<MetaState>, Vec<ReplayStop>), RequestError> {
        let all = |stop: ReplayStop| vec![stop; self.content.shards.len()];
        match &self.wanted {
            Wanted::Indexes(indexes) => {
                let index = |shard: u32, cut: u64| indexes.get(&shard).copied().unwrap_or(cut);
                let stop = |shard: &evershard_checkpoint::manifest::ShardEntry| ReplayStop {
                    index: index(shard.shard, shard.cut),
                    ..Default::default()
                };
                Ok((None, self.content.shards.iter().map(stop).collect()))
            }
            Wanted::Time(time_ms) => {
                let state = self.state_at(Point::Time(*time_ms)).await?;
                let sums =
                    |job: &&evershard_proto::v1::MetaJob| job.definition.as_ref().is_some_and(sums_steps);
                let jobs = state.jobs.iter().filter(sums);
                let steps = jobs.map(|job| JobSteps { job: job.number, steps: job.step }).collect();
                Ok((Some(state), all(ReplayStop { steps, time_ms: *time_ms, ..Default::default() })))
            }
            Wanted::Step { job, steps } => {
                let number = self.number_of(job, now)?;
                let state = self.state_at(self.after_step(number, *steps)).await?;
                let known = job_of(&state, number).and_then(|job| job.definition.as_ref());
                if !known.is_some_and(sums_steps) {
                    let what = format!(
                        "job {job:?} does not use synchronous (BSP) steps, so the log has no step \
                         boundaries: use --to-time"
                    );
                    return Err(RequestError::new(ErrorKind::Invalid, what));
                }
                if let Some(next) = job_of(&state, number).map(|job| job.step).filter(|next| next > steps) {
                    let what = format!(
                        "job {job:?} committed step {steps} together with later ones, and a replay can stop only at \
                         a commit: use step {next}, or --to-time for an earlier one"
                    );
                    return Err(RequestError::new(ErrorKind::Invalid, what));
                }
                let steps = vec![JobSteps { job: number, steps: *steps }];
                Ok((Some(state), all(ReplayStop { steps, ..Default::default() })))
            }
        }
    }

    /// The job of this name: the checkpoint's, or one that was created since and is still there.
    fn number_of(&self, name: &str, now: &MetaState) -> Result<u64, RequestError> {
        let known = self.content.jobs.iter().find(|job| job.name == name).map(|job| job.number);
        let since = || {
            let is_own = log_of(now) == self.content.log_name();
            evershard_meta::jobs::find_job(now, name).filter(|_| is_own).map(|job| job.number)
        };
        known.or_else(since).ok_or_else(|| {
            let what = format!("checkpoint {} has no job {name:?}, nor has the cluster", self.content.name);
            RequestError::new(ErrorKind::UnknownJob, what)
        })
    }
}
