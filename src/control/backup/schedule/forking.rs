//! Finds or takes the checkpoint that a run is forked from, on the meta leader. `restore::fork` copies it.

use std::ops::ControlFlow;
use std::sync::Arc;

use derive_new::new;
use evershard_checkpoint::prune;
use evershard_checkpoint::target::Target;
use evershard_config::ServerConfig;
use evershard_meta::{jobs, namespaces};
use evershard_node::error::RequestError;
use evershard_node::replica::MetaView;
use evershard_process::{now_ms, random_id};
use evershard_proto::namespace::Scope;
use evershard_proto::v1::restore_checkpoint_event::Event;
use evershard_proto::v1::{
    CreateCheckpointRequest, ErrorKind, ForkJobRequest, MetaJob, RestoreCheckpointEvent,
    RestoreCheckpointRequest, RestoreDone, RewindJobRequest, SwapRun,
};
use tokio::sync::Mutex;

use super::{CheckpointScheduler, rewind, with_schedule};
use crate::backup::discarding::swap_id;
use crate::backup::restore::Restorer;
use crate::backup::restore::filling::RestoreEvents;
use crate::backup::target::{create_target, target_error};
use crate::job::MirrorFinder;

#[derive(new)]
pub struct Forker {
    config: Arc<ServerConfig>,
    view: Arc<MetaView>,
    scheduler: Arc<CheckpointScheduler>,
    restorer: Arc<Restorer>,
    mirrors: Arc<MirrorFinder>,
    /// Held while the directory of temporary checkpoints is in use.
    #[new(default)]
    temporary: Arc<Mutex<()>>,
}

impl Forker {
    /// Copies a run of the namespace `source` into `scope`. Checkpoints of the whole cluster count if the caller `may_read_all`.
    pub async fn fork(
        &self,
        (source, scope): (&Scope, &Scope),
        request: ForkJobRequest,
        may_read_all: bool,
        events: &RestoreEvents,
    ) -> Result<(), RequestError> {
        // The caller may fork again at once, so it hears of the end only after the temporary checkpoint is gone.
        if let Some(done) = self.copy(source, scope, request, may_read_all, events).await? {
            let _ = events.send(Ok(RestoreCheckpointEvent { event: Some(Event::Done(done)) })).await;
        }
        Ok(())
    }

    /// `None` after a dry run.
    async fn copy(
        &self,
        source: &Scope,
        scope: &Scope,
        request: ForkJobRequest,
        may_read_all: bool,
        events: &RestoreEvents,
    ) -> Result<Option<RestoreDone>, RequestError> {
        let refused = |why: &str| {
            RequestError::new(ErrorKind::Invalid, format!("cannot fork run {:?}: {why}", request.source))
        };
        let state = self.view.meta_state();
        let name = scope.stored(&request.name).ok_or_else(|| refused("a name cannot begin with a blank"))?;
        let job = source.stored(&request.source).and_then(|name| jobs::find_job(&state, &name));
        if job.is_some_and(|job| jobs::name_of(job) == name) {
            return Err(refused("the copy needs another name or namespace"));
        }
        let replaced = scope.clone().narrowed_to(request.replaced_tables.clone());
        let tables = namespaces::tables(&state, &replaced).map(|table| table.number).collect();
        let swap = SwapRun {
            name,
            job: request.replaced_job,
            tables,
            at_ms: now_ms(),
            id: swap_id(&state),
            ..SwapRun::default()
        };
        // A node drops the mirror of a job that is gone.
        self.mirrors.await_stored(&[request.replaced_job]).await;
        let mut saved = source.clone();
        let mut url = request.url.clone();
        if request.checkpoint.is_empty() {
            let job = job.ok_or_else(|| refused("it does not exist. Name a checkpoint of it"))?;
            let schedule = with_schedule(job).map(|(_, schedule)| schedule.url.as_str());
            let place = Some(url.as_str())
                .filter(|url| !url.is_empty())
                .or(self.config.recovery_target())
                .or(schedule);
            let place = place.ok_or_else(|| {
                refused("the cluster has no checkpoint_target, so give a URL for a temporary checkpoint")
            })?;
            let url = format!("{}/forking-{}", place.trim_end_matches('/'), state.cluster_id);
            return self.fork_present(job, url, (&request, swap), events).await;
        } else if let Some(job) = job {
            let checkpoint = request.checkpoint.clone();
            let wanted = RewindJobRequest { url, checkpoint, may_be_abandoned: true, ..Default::default() };
            let point = rewind::find_point(&self.config, &state, job, &wanted, may_read_all).await?;
            url = point.url;
            saved = if point.is_of_cluster { Scope::all() } else { saved };
        } else if url.is_empty() {
            return Err(refused("it does not exist in this cluster, so give the URL of its checkpoint"));
        }
        let restore = RestoreCheckpointRequest {
            url: saved.location(&url),
            name: request.checkpoint.clone(),
            dry_run: request.dry_run,
            ..Default::default()
        };
        self.restorer.restore_fork((&saved, source), (&request, swap), restore, events).await
    }

    /// Takes a checkpoint of the run alone at `url`, restores it, and deletes it.
    async fn fork_present(
        &self,
        job: &MetaJob,
        url: String,
        (request, swap): (&ForkJobRequest, SwapRun),
        events: &RestoreEvents,
    ) -> Result<Option<RestoreDone>, RequestError> {
        let source = Scope::of(jobs::name_of(job));
        if request.dry_run {
            let what = "a dry run of a fork needs a checkpoint";
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        let busy = |_| {
            RequestError::new(ErrorKind::Unavailable, "another fork is in progress: try again when it ends")
        };
        let in_use = Arc::clone(&self.temporary).try_lock_owned().map_err(busy)?;
        let tasks = &self.scheduler.markers.tasks;
        let target = create_target(&self.config, &source.location(&url)).await?.tracked_by(tasks.clone());
        // A node that was killed may have left one.
        delete_all(&target).await?;
        // This also runs if the caller leaves.
        let (ended, is_ended) = tokio::sync::oneshot::channel::<()>();
        let temporary = target.clone();
        let deleted = tasks.spawn(async move {
            let _ = is_ended.await;
            if let Err(error) = delete_all(&temporary).await {
                tracing::warn!(%error, "cannot delete the temporary checkpoint of a fork; the next fork will");
            }
            drop(in_use);
        });
        let states = job.local_states.iter().map(|state| &state.table);
        let own =
            source.clone().narrowed_to(request.tables.iter().chain(states).chain([&request.source]).cloned());
        let name = format!("fork-{:016x}", random_id());
        let restore =
            RestoreCheckpointRequest { url: source.location(&url), name: name.clone(), ..Default::default() };
        let forked = async {
            self.scheduler
                .create(&own, CreateCheckpointRequest { url, name, ..Default::default() }, target, || ())
                .await?;
            self.restorer.restore_fork((&source, &source), (request, swap), restore, events).await
        };
        let forked = forked.await;
        drop(ended);
        let _ = deleted.await;
        forked
    }
}

async fn delete_all(target: &Target) -> Result<(), RequestError> {
    let listed = target.list().await.map_err(|error| target_error(&error))?;
    let names = Vec::from_iter(listed.into_iter().map(|one| one.name));
    prune::remove(target, &names, |_| ControlFlow::Continue(()))
        .await
        .map(drop)
        .map_err(|error| target_error(&error))
}
