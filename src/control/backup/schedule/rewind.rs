//! Finds the checkpoint that a rewind returns to, among those of the run's namespace and of the whole cluster.

use std::time::{Duration, Instant};

use evershard_checkpoint::manifest::{Content, JobEntry, Rank};
use evershard_checkpoint::reader::Description;
use evershard_checkpoint::target::Target;
use evershard_config::ServerConfig;
use evershard_meta::{jobs, progress, recoveries};
use evershard_node::error::RequestError;
use evershard_proto::namespace::Scope;
use evershard_proto::state_table::is_local_state;
use evershard_proto::v1::{ErrorKind, MetaJob, MetaState, RewindJobRequest, RewindPoint};
use futures_util::stream::{self, StreamExt};

use super::retention::Owner;
use super::{name_of, named, recovery, with_schedule};
use crate::backup::target::{STALLED_AFTER, open_target, target_error};

const MANIFESTS_AT_ONCE: usize = 8;
const FAILING_AFTER: Duration = Duration::from_secs(3);

/// A checkpoint that the run could return to.
struct Candidate {
    step: u64,
    rank: Rank,
    point: RewindPoint,
}

/// The job in a checkpoint, if it is complete there and no restore has discarded those steps.
pub(super) fn resumable<'a>(job: &MetaJob, owner: &Owner, content: &'a Content) -> Option<&'a JobEntry> {
    let then = owner.entry_in(content)?;
    (!then.incomplete && then.clock() <= progress::clock(job) && !owner.has_abandoned(content))
        .then_some(then)
}

/// The newest resumable checkpoint before a step, scheduled or manual, with the tables that the run had trained then.
pub(super) async fn find_point(
    config: &ServerConfig,
    state: &MetaState,
    job: &MetaJob,
    request: &RewindJobRequest,
    may_read_all: bool,
) -> Result<RewindPoint, RequestError> {
    let mut point = choose_point(config, state, job, request, may_read_all).await?;
    let Some(state_table) = request.tables.iter().find(|table| is_local_state(table)) else {
        return Ok(point);
    };
    let own = Scope::of(jobs::name_of(job));
    let stored = own.stored(state_table).filter(|_| point.is_of_cluster);
    let scope = if point.is_of_cluster { Scope::all() } else { own };
    let target = open_target(config, &scope.location(&point.url)).await?;
    let content = target.get_manifest(&named(&point.name)?).await.map_err(|error| target_error(&error))?;
    let described =
        Description::read(&target, &content, stored.as_ref().unwrap_or(state_table), point.clock).await;
    point.tables =
        described.map_err(|error| target_error(&error))?.map(|it| it.trained_tables()).unwrap_or_default();
    Ok(point)
}

async fn choose_point(
    config: &ServerConfig,
    state: &MetaState,
    job: &MetaJob,
    request: &RewindJobRequest,
    may_read_all: bool,
) -> Result<RewindPoint, RequestError> {
    let refused = |why: &str| {
        RequestError::new(ErrorKind::Invalid, format!("run {:?} is unchanged: {why}", name_of(job)))
    };
    let owner = Owner::of(state, job);
    let mut candidates = Vec::new();
    let mut searched = Vec::new();
    let mut missing = None;
    let is_usable = |one: &Candidate| request.may_be_abandoned || one.step < request.before_step;
    let recovery = recoveries::of(state, job).filter(|it| it.last.is_some() && request.url.is_empty());
    let recovery = recovery.and_then(|it| recovery::url_of(config, it));
    let of_recovery = recovery.as_deref().map(|url| (Scope::of(jobs::name_of(job)), url));
    for (scope, url) in of_recovery.into_iter().chain(places(state, job, request, may_read_all)) {
        // The cluster's checkpoints must not keep a run from its own.
        let is_optional = candidates.iter().any(is_usable);
        if is_optional && request.may_be_abandoned {
            // A name that both scopes have means the namespace's checkpoint.
            break;
        }
        let search = async {
            let target = match open_target(config, &scope.location(url)).await {
                // A scope that has no checkpoints there has no directory either.
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    missing.get_or_insert(error);
                    return Ok(Vec::new());
                }
                opened => opened?,
            };
            searched.push(target.url().to_owned());
            tokio::select! {
                found = candidates_at(&target, job, &owner, request, scope.is_all()) => found,
                error = failing(&target), if is_optional => Err(error),
            }
        };
        match search.await {
            Ok(mut found) => {
                for one in &mut found {
                    url.clone_into(&mut one.point.url);
                    one.point.is_recovery_point = recovery.as_deref() == Some(url);
                }
                candidates.extend(found);
            }
            Err(error) if is_optional => {
                candidates.iter_mut().for_each(|one| one.point.unsearched = error.to_string());
            }
            Err(error) => return Err(error),
        }
    }
    let Some(searched) = searched.first() else {
        let no_url = || {
            refused("it has no checkpoint schedule and no recovery point, so give the URL of its checkpoints")
        };
        return Err(missing.unwrap_or_else(no_url));
    };
    if request.may_be_abandoned {
        let named = candidates.into_iter().next().map(|one| one.point);
        let name = &request.checkpoint;
        return named
            .ok_or_else(|| refused(&format!("{searched} has no complete checkpoint {name:?} of it")));
    }
    candidates.sort_by_key(|one| (one.step, !one.point.is_of_cluster, one.rank));
    match (candidates.iter().rfind(|one| one.step < request.before_step), candidates.first()) {
        (Some(newest), _) => Ok(newest.point.clone()),
        (None, Some(oldest)) => Err(refused(&format!(
            "no complete checkpoint is from before step {}. The oldest is {}, at {} {}",
            request.before_step,
            oldest.point.name,
            if oldest.point.position.is_some() { "step" } else { "clock" },
            oldest.step
        ))),
        (None, None) if !request.checkpoint.is_empty() => {
            Err(refused("the checkpoint was deleted meanwhile"))
        }
        (None, None) => Err(refused(&format!("{searched} has no complete checkpoint of it"))),
    }
}

/// Resolves when requests to the target have failed for a while without any success, or it has been silent for long.
async fn failing(target: &Target) -> RequestError {
    let began = Instant::now();
    loop {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let waited = target.advanced_at().unwrap_or(began).max(began).elapsed();
        let why = match target.last_failure() {
            Some(failure) if waited >= FAILING_AFTER => failure,
            None if waited >= STALLED_AFTER => format!("no answer for {} s", waited.as_secs()),
            _ => continue,
        };
        return RequestError::new(ErrorKind::Unavailable, format!("{}: {why}", target.url()));
    }
}

/// The scopes to search, with their URLs. The run's own comes first.
fn places<'a>(
    state: &'a MetaState,
    job: &'a MetaJob,
    request: &'a RewindJobRequest,
    may_read_all: bool,
) -> Vec<(Scope, &'a str)> {
    let given = Some(request.url.as_str()).filter(|url| !url.is_empty());
    let url_of = |job: &'a MetaJob| with_schedule(job).map(|(_, schedule)| schedule.url.as_str());
    let own = given.or_else(|| url_of(job));
    let of_cluster =
        given.or_else(|| url_of(state.cluster_schedule.as_ref()?)).or(own).filter(|_| may_read_all);
    let own = own.map(|url| (Scope::of(jobs::name_of(job)), url));
    own.into_iter().chain(of_cluster.map(|url| (Scope::all(), url))).collect()
}

async fn candidates_at(
    target: &Target,
    job: &MetaJob,
    owner: &Owner,
    request: &RewindJobRequest,
    is_of_cluster: bool,
) -> Result<Vec<Candidate>, RequestError> {
    let mut listed = target.list().await.map_err(|error| target_error(&error))?;
    if request.may_be_abandoned || !request.checkpoint.is_empty() {
        listed.retain(|one| one.name.as_str() == request.checkpoint);
    }
    let reads = Vec::from_iter(listed.iter().map(|one| target.get_manifest(&one.name)));
    let mut reads = stream::iter(reads).buffer_unordered(MANIFESTS_AT_ONCE);
    let mut candidates = Vec::new();
    while let Some(read) = reads.next().await {
        let mut content = match read {
            Ok(content) => content,
            Err(error) if error.is_of_the_store() => return Err(target_error(&error)),
            Err(_) => continue,
        };
        if is_of_cluster {
            content.jobs.retain(|then| then.name == jobs::name_of(job));
            content.jobs.iter_mut().for_each(|then| name_of(job).clone_into(&mut then.name));
        }
        let then = if request.may_be_abandoned {
            owner.entry_in(&content).filter(|then| !then.incomplete)
        } else {
            resumable(job, owner, &content)
        };
        let fits = owner.is_saved_in(&content) && !content.is_replayed();
        let Some(then) = then.filter(|_| fits) else { continue };
        let point = RewindPoint {
            url: String::new(),
            name: content.name.to_string(),
            created_ms: content.created_ms,
            clock: then.clock(),
            position: then.position(),
            is_of_cluster,
            is_recovery_point: false,
            unsearched: String::new(),
            tables: Vec::new(),
        };
        // Older checkpoints have only the clock, which also counts the ends of epochs.
        let step = point.position.map_or(point.clock, |position| position.step);
        candidates.push(Candidate { step, rank: content.rank(), point });
    }
    Ok(candidates)
}

/// Before its first commit, a run is in its first stage. Release 0.6.0 and earlier did not record the stage.
pub(super) fn is_in_stage(job: &MetaJob, then: &JobEntry) -> bool {
    let stage = then.position().map(|position| position.stage).or((then.clock() == 0).then_some(0));
    stage.is_none_or(|stage| stage == progress::position(job).map_or(0, |position| position.stage))
}
