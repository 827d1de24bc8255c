//! `SearchService`. Scans take turns on their own threads, so that pulls do not queue behind them.

use std::ops::ControlFlow;
use std::sync::Arc;

use evershard_node::replica::Replicas;
use evershard_proto::top_k::{HEARTBEAT, seal, unseal};
use evershard_proto::v1::search_service_server::SearchService;
use evershard_proto::v1::{ErrorKind, SearchShardEvent, SearchShardRequest, TopKQuery};
use evershard_shard::read::{ReadError, Search};
use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status};

use super::consistency::ReadTerms;
use super::pull_reply::read_error;
use super::{ReadConsistency, ReadPool, ReadPoolError, RequestError};
use crate::access::Tenant;
use crate::service_macro::service;

/// Scans that take turns on a node. One with the largest request holds about 30 MB.
const RUNNING_MAX: usize = 16;
/// The requests of all scans that run or wait.
const REQUEST_BYTES_MAX: usize = 128 << 20;
const REQUEST_BYTES_MIN: usize = 16 << 10;

#[derive(Clone)]
pub(crate) struct SearchHandler {
    replicas: Arc<Replicas>,
    consistency: ReadConsistency,
    tasks: TaskTracker,
    stop: CancellationToken,
    pool: Arc<ReadPool>,
    running: Arc<Semaphore>,
    request_bytes: Arc<Semaphore>,
}

impl SearchHandler {
    pub(crate) fn start(
        replicas: Arc<Replicas>,
        consistency: ReadConsistency,
        tasks: TaskTracker,
        stop: CancellationToken,
        threads: usize,
    ) -> std::io::Result<Self> {
        Ok(SearchHandler {
            replicas,
            consistency,
            tasks,
            stop,
            pool: Arc::new(ReadPool::start("search", threads.min(RUNNING_MAX))?),
            running: Arc::new(Semaphore::new(RUNNING_MAX)),
            request_bytes: Arc::new(Semaphore::new(REQUEST_BYTES_MAX)),
        })
    }

    async fn search(
        self,
        tenant: Tenant,
        request: SearchShardRequest,
    ) -> Result<SearchShardEvent, RequestError> {
        let SearchShardRequest { group, table, consistency, max_staleness_ms, min_index, query } = request;
        let refuse = |kind, what: &str| RequestError::new(kind, what).in_group(group);
        let _admitted =
            self.request_bytes.try_acquire_many(query.len().max(REQUEST_BYTES_MIN) as u32).map_err(|_| {
                refuse(ErrorKind::Exhausted, "too many searches are waiting on this node: retry").retry_soon()
            })?;
        let replica = self.replicas.shard(group)?;
        let terms = ReadTerms::new(group, consistency, max_staleness_ms, min_index)?;
        self.consistency.before_read(&tenant, &replica, &[table], &terms).await?;
        // Rows only get newer from here on.
        self.consistency.after_read(&replica, &terms, replica.reader.applied())?;
        let failed = |error: ReadError| read_error(group, &error);
        let schema = replica.reader.check(table, &[]).map_err(failed)?;
        if schema.tensor().is_some() {
            return Err(refuse(ErrorKind::Invalid, "top-k needs a table, not a dense tensor"));
        }
        let _running = self.running.acquire().await;
        let reader = replica.reader.clone();
        let begin = move || {
            let corrupt = || (ErrorKind::Unavailable, "the query was corrupted in transit".to_owned());
            let query: TopKQuery = unseal(&query).ok_or_else(corrupt)?;
            query.check(schema.dim() as usize).map(|_| Search::new(reader, schema, &query))
        };
        let mut search = self.run(group, begin).await?.map_err(|(kind, what)| refuse(kind, &what))?;
        loop {
            let advance = move || search.advance().map(|flow| flow.map_break(|reply| seal(&reply)));
            let flow = self.run(group, advance).await?.map_err(failed)?;
            // A split, restore or move may have taken the replica meanwhile.
            self.replicas.shard(group)?.expect_unsealed()?;
            match flow {
                ControlFlow::Continue(rest) => search = rest,
                ControlFlow::Break(result) => return Ok(SearchShardEvent { result }),
            }
        }
    }

    async fn run<T: Send + 'static>(
        &self,
        group: u64,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let done = self.stop.run_until_cancelled(self.pool.run(work)).await;
        done.unwrap_or(Err(ReadPoolError::Stopped)).map_err(|error| error.in_group(group))
    }
}

service!(
    impl SearchService for SearchHandler {
        type SearchShardStream = BoxStream<'static, Result<SearchShardEvent, Status>>;

        async fn search_shard(
            &self,
            request: Request<SearchShardRequest>,
        ) -> Result<Response<BoxStream<'static, Result<SearchShardEvent, Status>>>, Status> {
            // A task, because a client that stops reading would otherwise keep its turn forever.
            let search = self.tasks.spawn(self.clone().search(Tenant::of(&request), request.into_inner()));
            let events =
                stream::unfold(Some(tokio_util::task::AbortOnDropHandle::new(search)), |search| async move {
                    let mut search = search?;
                    Some(match tokio::time::timeout(HEARTBEAT, &mut search).await {
                        Ok(Ok(result)) => (result.map_err(Status::from), None),
                        Ok(Err(error)) => (Err(Status::internal(error.to_string())), None),
                        Err(_) => (Ok(SearchShardEvent::default()), Some(search)),
                    })
                });
            Ok(Response::new(events.boxed()))
        }
    }
);
