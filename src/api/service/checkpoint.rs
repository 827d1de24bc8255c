//! The checkpoint handler: whoever is asked asks the meta group's leader.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::manifest::{METADATA_BYTES_MAX, METADATA_ENTRIES_MAX};
use evershard_control::backup::{Asker, Backups};
use evershard_meta::jobs;
use evershard_node::group::{Proposer, in_attempt, with_attempt};
use evershard_node::peer::PeerClients;
use evershard_node::replica::MetaView;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::checkpoint_service_server::CheckpointService;
use evershard_proto::v1::{
    ClusterScheduleRequest, CreateCheckpointEvent, CreateCheckpointRequest, ErrorKind, ForkJobRequest,
    JobDescription, Reach, ReplayCheckpointEvent, ReplayCheckpointRequest, RestoreCheckpointEvent,
    RestoreCheckpointRequest, RestoreJobRequest, RewindJobRequest, create_checkpoint_event,
    replay_checkpoint_event, restore_checkpoint_event,
};
use evershard_security::Role;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::RequestError;
use crate::access::policy::Need;
use crate::access::{Audit, Tenant, in_scope, set_subject};
use crate::service_macro::service;

/// Events that wait for the caller.
const EVENTS_WAITING: usize = 16;
/// Shorter than a forwarding node waits for the stream to open.
const ADMIT_WITHIN: Duration = Duration::from_secs(4);

pub(super) type Events<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// What a future tells, as a stream: it is polled with it, and dropped with it. An error of it is the last event.
pub(super) fn events_of<T: Send + 'static, F>(
    work: impl FnOnce(mpsc::Sender<Result<T, Status>>) -> F,
) -> Events<T>
where
    F: Future<Output = Result<(), RequestError>> + Send + 'static,
{
    let (events, receiver) = mpsc::channel(EVENTS_WAITING);
    let failed = events.clone();
    let work = work(events);
    let work = async move {
        if let Err(error) = work.await {
            // The caller may be gone.
            let _ = failed.send(Err(error.into())).await;
        }
    };
    let told = ReceiverStream::new(receiver).map(Some);
    let worked = work.into_stream().map(|()| None);
    Box::pin(stream::select(told, worked).filter_map(std::future::ready))
}

/// Gives the audit line the outcome that the stream ends with.
fn audited<T: 'static>(
    audit: Option<Audit>,
    events: Events<T>,
    is_done: impl Fn(&T) -> bool + Send + 'static,
) -> Response<Events<T>> {
    let Some(audit) = audit else { return Response::new(events) };
    Response::new(Box::pin(events.inspect(move |event| match event {
        Ok(event) if is_done(event) => audit.ended(tonic::Code::Ok),
        Ok(_) => {}
        Err(status) => audit.ended(status.code()),
    })))
}

/// Ends a retry as its earlier attempt would have ended if the stream had broken after the commit. Clients do not retry that.
fn committed_earlier(refusal: &RequestError) -> Events<RestoreCheckpointEvent> {
    let event = Some(restore_checkpoint_event::Event::Committed(Default::default()));
    let error = RequestError::new(ErrorKind::Unavailable, refusal.to_string());
    Box::pin(stream::iter([Ok(RestoreCheckpointEvent { event }), Err(error.into())]))
}

/// Refuses metadata that a manifest cannot hold, before workers are paused and rows are written.
fn check_metadata(request: &CreateCheckpointRequest) -> Result<(), RequestError> {
    let entries = request.metadata.len();
    let bytes: usize = request.metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
    if entries <= METADATA_ENTRIES_MAX && bytes <= METADATA_BYTES_MAX {
        return Ok(());
    }
    let what = format!(
        "a checkpoint's metadata has at most {METADATA_ENTRIES_MAX} entries of {METADATA_BYTES_MAX} bytes \
         together, not {entries} of {bytes}"
    );
    Err(RequestError::new(ErrorKind::TooLarge, what))
}

/// The checkpoint service.
#[derive(Clone, new)]
pub(super) struct CheckpointHandler {
    peers: Arc<PeerClients>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    backups: Arc<Backups>,
}

service!(
    impl CheckpointService for CheckpointHandler {
        type CreateCheckpointStream = Events<CreateCheckpointEvent>;
        type RestoreCheckpointStream = Events<RestoreCheckpointEvent>;
        type RewindJobStream = Events<RestoreCheckpointEvent>;
        type ForkJobStream = Events<RestoreCheckpointEvent>;
        type RestoreJobStream = Events<RestoreCheckpointEvent>;
        type GetReachStream = Events<Reach>;
        type ReplayCheckpointStream = Events<ReplayCheckpointEvent>;

        async fn create_checkpoint(
            &self,
            request: Request<CreateCheckpointRequest>,
        ) -> Result<Response<Events<CreateCheckpointEvent>>, Status> {
            set_subject(&request, |asked| asked.name.clone());
            let (tenant, audit) = (Tenant::of(&request), Audit::of_stream(&request));
            Tenant::of(&request).check_url(&request.get_ref().url)?;
            self.view.require_cluster()?;
            let mut request = request.into_inner();
            check_metadata(&request)?;
            let is_done =
                |it: &CreateCheckpointEvent| matches!(it.event, Some(create_checkpoint_event::Event::Done(_)));
            if let Some(leader) = self.view.meta_leader_elsewhere().filter(|_| !request.forwarded) {
                request.forwarded = true;
                let request = with_attempt(in_scope(&tenant.scope, request));
                let asked = self.peers.checkpoints(&leader)?.create_checkpoint(request).await?;
                return Ok(audited(audit, Box::pin(asked.into_inner()), is_done));
            }
            // Before the stream opens: until then, clients try another node.
            self.view.leading_meta()?;
            self.proposer.admit_attempt(Instant::now() + ADMIT_WITHIN).await?;
            let checkpointer = self.backups.checkpointer.clone();
            let events = events_of(|events| async move {
                checkpointer.create_checkpoint_here(&tenant.scope, request, None, &events).await
            });
            Ok(audited(audit, events, is_done))
        }

        async fn restore_checkpoint(
            &self,
            request: Request<RestoreCheckpointRequest>,
        ) -> Result<Response<Events<RestoreCheckpointEvent>>, Status> {
            set_subject(&request, |asked| {
                format!("{}{}", asked.name, if asked.dry_run { " (dry run)" } else { "" })
            });
            let (tenant, audit) = (Tenant::of(&request), Audit::of_stream(&request));
            Tenant::of(&request).check_url(&request.get_ref().url)?;
            self.view.require_cluster()?;
            let mut request = request.into_inner();
            let source = match request.from_namespace.as_str() {
                "" => tenant.scope.clone(),
                name => {
                    name.parse().map_err(|error| RequestError::new(ErrorKind::Invalid, format!("{error}")))?
                }
            };
            tenant.authorize(Need::Token(Role::Read), &source)?;
            if request.shards > 0 || request.replicas > 0 || request.force {
                tenant.authorize(Need::Token(Role::Admin), &Scope::all())?;
            }
            let is_dry_run = request.dry_run;
            let is_done = move |it: &RestoreCheckpointEvent| {
                use restore_checkpoint_event::Event::{Committed, Done};
                is_dry_run || matches!(it.event, Some(Committed(_) | Done(_)))
            };
            if let Some(leader) = self.view.meta_leader_elsewhere().filter(|_| !request.forwarded) {
                request.forwarded = true;
                let request = with_attempt(in_scope(&tenant.scope, request));
                let asked = self.peers.checkpoints(&leader)?.restore_checkpoint(request).await?;
                return Ok(audited(audit, Box::pin(asked.into_inner()), is_done));
            }
            self.view.leading_meta()?;
            if !is_dry_run && let Err(error) = self.proposer.admit_attempt(Instant::now() + ADMIT_WITHIN).await {
                if error.kind() != ErrorKind::Conflict {
                    return Err(error.into());
                }
                return Ok(audited(audit, committed_earlier(&error), is_done));
            }
            let restorer = self.backups.restorer.clone();
            let events = events_of(|events| {
                in_attempt(async move {
                    restorer.restore_checkpoint_here((&source, &tenant.scope), request, &events).await
                })
            });
            Ok(audited(audit, events, is_done))
        }

        async fn restore_job(
            &self,
            request: Request<RestoreJobRequest>,
        ) -> Result<Response<Events<RestoreCheckpointEvent>>, Status> {
            Tenant::of(&request).check_worker(request.get_ref().worker)?;
            let worker = RequestError::need_worker(request.get_ref().worker)?;
            self.view.expect_current().await?;
            let view = self.view.clone();
            let own_job = move || {
                let found = jobs::live_worker(&view.meta_state(), &worker).map(|(job, _)| job.clone());
                found.map_err(|(kind, what)| RequestError::new(kind, what))
            };
            let job = own_job()?;
            set_subject(&request, |_| evershard_health::display_name(jobs::name_of(&job)));
            let (audit, backups) = (Audit::of_stream(&request), self.backups.clone());
            let RestoreJobRequest { tables, is_automatic, .. } = request.into_inner();
            let events = events_of(|events| async move {
                // Nobody watches a run that recovers, so another tenant's fork must not fail it.
                let Some(turn) = backups.restorer.await_turn(&events).await else { return Ok(()) };
                let job = own_job()?;
                let found = backups.schedules.last_complete(&job, &tables, is_automatic).await?;
                let restore = RestoreCheckpointRequest { tables, ..found };
                let source = Scope::of(jobs::name_of(&job));
                let asker = Asker::Job { turn, unattended: is_automatic.then_some(worker) };
                backups.restorer.restore_job(&job, &source, asker, restore, &events).await
            });
            let is_done =
                |it: &RestoreCheckpointEvent| matches!(it.event, Some(restore_checkpoint_event::Event::Done(_)));
            Ok(audited(audit, events, is_done))
        }

        async fn rewind_job(
            &self,
            request: Request<RewindJobRequest>,
        ) -> Result<Response<Events<RestoreCheckpointEvent>>, Status> {
            use restore_checkpoint_event::Event;
            let RewindJobRequest { job, dry_run, before_step, .. } = *request.get_ref();
            Tenant::of(&request).check_job(job)?;
            Tenant::of(&request).check_url(&request.get_ref().url)?;
            self.view.expect_current().await?;
            let job = self.view.meta_state().jobs.numbered(job).cloned().ok_or_else(|| {
                RequestError::new(ErrorKind::UnknownJob, "the job was removed or restored meanwhile")
            })?;
            let name = evershard_health::display_name(jobs::name_of(&job));
            set_subject(&request, |_| format!("{name} (before_step={before_step}, dry_run={dry_run})"));
            let (audit, backups) = (Audit::of_stream(&request), self.backups.clone());
            let may_read_all = Tenant::of(&request).may_read(Scope::all().as_str());
            let request = request.into_inner();
            let events = events_of(|events| async move {
                let point = backups.schedules.rewind_point(&job, &request, may_read_all).await?;
                let source = if point.is_of_cluster { Scope::all() } else { Scope::of(jobs::name_of(&job)) };
                let restore = RestoreCheckpointRequest {
                    url: source.location(&point.url),
                    name: point.name.clone(),
                    tables: request.tables,
                    dry_run,
                    ..Default::default()
                };
                // If the caller is gone, the restore notices.
                let _ = events.send(Ok(RestoreCheckpointEvent { event: Some(Event::Rewind(point)) })).await;
                backups.restorer.restore_job(&job, &source, Asker::Operator, restore, &events).await
            });
            Ok(audited(audit, events, move |it| {
                matches!((&it.event, dry_run), (Some(Event::Done(_)), _) | (Some(Event::Plan(_)), true))
            }))
        }

        async fn fork_job(
            &self,
            request: Request<ForkJobRequest>,
        ) -> Result<Response<Events<RestoreCheckpointEvent>>, Status> {
            use restore_checkpoint_event::Event;
            set_subject(&request, |asked| {
                format!("{}/{} as {} (dry_run={})", asked.from_namespace, asked.source, asked.name, asked.dry_run)
            });
            let (tenant, audit) = (Tenant::of(&request), Audit::of_stream(&request));
            let request = request.into_inner();
            tenant.check_url(&request.url)?;
            let source = request.from_namespace.parse::<Scope>().ok().filter(|it| !it.is_all() && !tenant.scope.is_all());
            let source = source.ok_or_else(|| RequestError::new(ErrorKind::Invalid, "a fork needs two valid namespaces"))?;
            // A temporary checkpoint pauses the source, as any other does.
            tenant.authorize(Need::Token(if request.checkpoint.is_empty() { Role::Train } else { Role::Read }), &source)?;
            self.view.expect_current().await?;
            let may_read_all = tenant.may_read(Scope::all().as_str());
            let dry_run = request.dry_run;
            let forker = self.backups.forker.clone();
            let events = events_of(|events| async move {
                forker.fork((&source, &tenant.scope), request, may_read_all, &events).await
            });
            Ok(audited(audit, events, move |it| {
                matches!((&it.event, dry_run), (Some(Event::Done(_)), _) | (Some(Event::Plan(_)), true))
            }))
        }

        async fn cluster_schedule(
            &self,
            request: Request<ClusterScheduleRequest>,
        ) -> Result<Response<JobDescription>, Status> {
            if let Some(new) = &request.get_ref().schedule {
                set_subject(&request, |_| format!("every_ms={}, keep_last={}", new.every_ms, new.keep_last));
                Tenant::of(&request).check_url(&new.url)?;
            } else if let Some(is_on) = request.get_ref().archive_for_schedules {
                set_subject(&request, |_| format!("archive_for_schedules={is_on}"));
            }
            Ok(Response::new(self.backups.schedules.of_cluster(request.into_inner()).await?))
        }

        async fn get_reach(
            &self,
            request: Request<ReplayCheckpointRequest>,
        ) -> Result<Response<Events<Reach>>, Status> {
            set_subject(&request, |asked| asked.name.clone());
            let (tenant, audit) = (Tenant::of(&request), Audit::of_stream(&request));
            Tenant::of(&request).check_url(&request.get_ref().url)?;
            let replayer = self.backups.replayer.clone();
            let reach = async move { Ok(replayer.reach(&tenant.scope, request.into_inner()).await?) };
            Ok(audited(audit, Box::pin(reach.into_stream()), |_| true))
        }

        async fn replay_checkpoint(
            &self,
            request: Request<ReplayCheckpointRequest>,
        ) -> Result<Response<Events<ReplayCheckpointEvent>>, Status> {
            set_subject(&request, |asked| asked.name.clone());
            let (tenant, audit) = (Tenant::of(&request), Audit::of_stream(&request));
            Tenant::of(&request).check_url(&request.get_ref().url)?;
            let is_done =
                |it: &ReplayCheckpointEvent| matches!(it.event, Some(replay_checkpoint_event::Event::Done(_)));
            // Whoever is asked does it: the cluster stays as it is.
            self.view.require_cluster()?;
            let (replayer, request) = (self.backups.replayer.clone(), request.into_inner());
            let events = events_of(|events| async move {
                replayer.replay_checkpoint_here(&tenant.scope, request, &events).await
            });
            Ok(audited(audit, events, is_done))
        }
    }
);
