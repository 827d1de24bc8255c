//! `MirrorService`.

use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_control::mirror::Mirrors;
use evershard_node::error::RequestError;
use evershard_proto::v1::mirror_service_server::MirrorService;
use evershard_proto::v1::{
    ErrorKind, ListMirrorsReply, ListMirrorsRequest, MirrorEvent, MirrorHead, MirrorPart,
};
use evershard_telemetry::metric_definitions as metric;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};

use super::checkpoint::{Events, events_of};
use crate::access::Tenant;
use crate::service_macro::service;

/// A worker leaves a node after five of these in silence.
const HEARTBEAT: Duration = Duration::from_millis(50);
const PART_WITHIN: Duration = Duration::from_secs(30);

#[derive(Clone, new)]
pub(super) struct MirrorHandler {
    mirrors: Arc<Mirrors>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

fn interrupted() -> RequestError {
    RequestError::new(ErrorKind::Unavailable, "the transfer of the local state was interrupted").retry_soon()
}

impl MirrorHandler {
    async fn next(&self, parts: &mut Streaming<MirrorPart>) -> Result<MirrorPart, RequestError> {
        match self.stop.run_until_cancelled(timeout(PART_WITHIN, parts.message())).await {
            Some(Ok(Ok(Some(part)))) => Ok(part),
            _ => Err(interrupted()),
        }
    }

    /// False if the request refers to a copy that is not here.
    async fn serve(self, head: MirrorHead, mut parts: Streaming<MirrorPart>) -> Result<bool, RequestError> {
        let worker = RequestError::need_worker(head.worker)?;
        self.mirrors.admit(&worker, &head).await?;
        let copy = if head.size == 0 {
            let Some(copy) = self.mirrors.find(worker.job, &head) else { return Ok(false) };
            copy
        } else {
            let mut copy = self.mirrors.reserve(worker.job, &head)?;
            while !copy.is_complete() {
                let part = self.next(&mut parts).await?;
                metrics::counter!(metric::MIRROR_RECEIVED_BYTES_TOTAL).increment(part.data.len() as u64);
                copy.append(&part)?;
            }
            // Reading to the end lets the stream close without a reset.
            let _ = self.next(&mut parts).await;
            if head.slots > 0 {
                self.mirrors.keep(copy)?;
                fail::fail_point!("mirror::received");
                return Ok(true);
            }
            Arc::new(copy)
        };
        // It continues if the worker is killed meanwhile.
        let storing = self.tasks.spawn(self.stop.run_until_cancelled_owned(self.mirrors.store(copy)));
        storing.await.ok().flatten().ok_or_else(interrupted)?.map(|()| true)
    }
}

service!(
    impl MirrorService for MirrorHandler {
        type MirrorStream = Events<MirrorEvent>;

        async fn mirror(
            &self,
            request: Request<Streaming<MirrorPart>>,
        ) -> Result<Response<Events<MirrorEvent>>, Status> {
            let (tenant, mut parts) = (Tenant::of(&request), request.into_inner());
            let head = self.next(&mut parts).await?.head.unwrap_or_default();
            tenant.check_worker(head.worker)?;
            let mut serving = Box::pin(self.clone().serve(head, parts));
            Ok(Response::new(events_of(|events| async move {
                let is_found = loop {
                    match timeout(HEARTBEAT, &mut serving).await {
                        Ok(served) => break served?,
                        Err(_) => drop(events.try_send(Ok(MirrorEvent::default()))),
                    }
                };
                events.send(Ok(MirrorEvent { done: true, missing: !is_found })).await.map_err(|_| interrupted())
            })))
        }

        async fn list_mirrors(
            &self,
            request: Request<ListMirrorsRequest>,
        ) -> Result<Response<ListMirrorsReply>, Status> {
            let (tenant, mut jobs) = (Tenant::of(&request), request.into_inner().jobs);
            jobs.truncate(evershard_proto::limits::STORED_JOBS_MAX);
            jobs.iter().try_for_each(|job| tenant.check_job(*job))?;
            Ok(Response::new(ListMirrorsReply { copies: self.mirrors.list(&jobs) }))
        }
    }
);
