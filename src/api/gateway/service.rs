//! The handlers of `TableService`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evershard_control::router::Router;
use evershard_meta::state::{META_GROUP, find_table};
use evershard_model::TableSchema;
use evershard_node::Usage;
use evershard_node::error::RequestError;
use evershard_node::peer::{Liveness, PeerClients};
use evershard_node::replica::MetaView;
use evershard_proto::limits::{MESSAGE_BYTES_MAX, PULL_PART_BYTES};
use evershard_proto::namespace::Scope;
use evershard_proto::push_body::checksum_of;
use evershard_proto::push_body::{PushBodyBuilder, under_session};
use evershard_proto::top_k::{result_of, seal};
use evershard_proto::v1::table_service_server::TableService;
use evershard_proto::v1::{
    CreateTableRequest, ErrorKind, OpenSessionReply, OpenSessionRequest, PullRequest, PushRequest,
    RenewSessionReply, RenewSessionRequest, SearchShardRequest, ShardDescription, TableDescription,
    TablePullReply, TablePullRequest, TablePushReply, TablePushRequest, TableTopKRequest, TopKReply,
};
use evershard_storage::mutants::Mutant;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::request::{Rows, expect_decays, push_bodies};
use super::sessions::{Pool, Session};
use super::tables::Tables;
use crate::access::{Tenant, in_scope, set_subject};
use crate::service_macro::service;

/// Calls in progress on one node. More are refused.
const CALLS_MAX: usize = 128;

/// The plain table service.
pub(crate) struct Gateway {
    peers: Arc<PeerClients>,
    router: Arc<Router>,
    tables: Tables,
    view: Arc<MetaView>,
    usage: Arc<Usage>,
    calls: Semaphore,
    sessions: Pool,
}

fn standard_status(error: RequestError) -> Status {
    let reason = error.kind().as_str_name().trim_start_matches("ERROR_KIND_");
    let mut details = ErrorDetails::with_error_info(reason, "evershard", HashMap::new());
    if error.0.retry_after_ms > 0 {
        details.set_retry_info(Some(Duration::from_millis(error.0.retry_after_ms.into())));
    }
    let status = Status::from(error);
    Status::with_error_details(status.code(), status.message(), details)
}

impl Gateway {
    /// A gateway that routes by this node's view of the cluster.
    #[must_use]
    pub(crate) fn new(
        view: Arc<MetaView>,
        peers: Arc<PeerClients>,
        liveness: Arc<Liveness>,
        usage: Arc<Usage>,
    ) -> Self {
        let router = Arc::new(Router::new(view.clone(), liveness));
        Gateway {
            tables: Tables::new(view.clone(), peers.clone(), router.clone()),
            router,
            view,
            usage,
            peers,
            calls: Semaphore::new(CALLS_MAX),
            sessions: Pool::default(),
        }
    }

    async fn serve<T>(
        &self,
        call: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<Response<T>, Status> {
        let Ok(_permit) = self.calls.try_acquire() else {
            let what = format!(
                "this node has {CALLS_MAX} TableService calls in progress: retry, or use another node"
            );
            return Err(standard_status(RequestError::new(ErrorKind::Exhausted, what).retry_soon()));
        };
        call.await.map(Response::new).map_err(standard_status)
    }

    async fn open(
        &self,
        scope: &Scope,
        mut request: OpenSessionRequest,
    ) -> Result<OpenSessionReply, RequestError> {
        if request.nonce.is_empty() {
            request.nonce = Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes());
        }
        let request = &request;
        self.router
            .call(META_GROUP, |to| async move {
                self.peers.admin(&to)?.open_session(in_scope(scope, request.clone())).await
            })
            .await
    }

    async fn renew(&self, request: RenewSessionRequest) -> Result<RenewSessionReply, RequestError> {
        self.router
            .call(META_GROUP, |to| async move { self.peers.admin(&to)?.renew_session(request).await })
            .await
    }

    /// Opens or renews a pooled session, and returns its number and its next sequence number.
    async fn prepare(
        &self,
        session: &mut Session,
        shards: &[ShardDescription],
    ) -> Result<(u64, u64), RequestError> {
        if session.number != 0 {
            match self.renew(RenewSessionRequest { session: session.number, close: false }).await {
                Err(error) if error.kind() == ErrorKind::SessionExpired => *session = Session::unopened(),
                renewed => drop(renewed?),
            }
        }
        if session.is_unsettled {
            // A shard that has the failed push answers as before. On the others, this takes its place.
            let empty = vec![PushBodyBuilder::new(0).finish(0, 1, 0); shards.len()];
            for error in self.push_to(shards, empty, (session.number, session.sequence)).await {
                match error.kind() {
                    ErrorKind::OutOfOrder | ErrorKind::SessionExpired => *session = Session::unopened(),
                    kind if kind.is_transient() => return Err(error),
                    _ => {}
                }
            }
        }
        if session.number == 0 {
            let request = OpenSessionRequest { nonce: session.nonce.clone(), ..Default::default() };
            session.number = self.open(&Scope::all(), request).await?.session;
        }
        (session.sequence, session.is_unsettled) = (session.sequence + 1, true);
        Ok((session.number, session.sequence))
    }

    /// Sends each shard its body, and returns the errors.
    async fn push_to(
        &self,
        shards: &[ShardDescription],
        bodies: Vec<Bytes>,
        (session, sequence): (u64, u64),
    ) -> Vec<RequestError> {
        let pushes = shards.iter().map(|shard| shard.group).zip(bodies).map(|(group, body)| async move {
            let request = &PushRequest { group, body: under_session(&body, session, sequence) };
            let push = |to: String| async move { self.peers.parameters(&to)?.push(request.clone()).await };
            let reply = self.router.call(group, push).await?;
            let is_other = reply.last_seq > sequence
                || (reply.last_checksum != 0 && reply.last_checksum != checksum_of(&request.body));
            if is_other {
                let what = format!(
                    "session {session} has used the sequence number {sequence} for another push, and its last one is {}",
                    reply.last_seq
                );
                return Err(RequestError::new(ErrorKind::Conflict, what));
            }
            Ok(())
        });
        let pushes: Vec<_> = pushes.collect();
        join_all(pushes).await.into_iter().filter_map(Result::err).collect()
    }

    async fn push_rows(
        &self,
        tenant: Tenant,
        mut request: TablePushRequest,
    ) -> Result<TablePushReply, RequestError> {
        tenant.qualify(&mut request.table)?;
        let own = match (request.session, request.sequence) {
            (0, 0) => None,
            given @ (1.., 1..) => Some(given),
            _ => {
                return Err(RequestError::new(
                    ErrorKind::Invalid,
                    "set both session and sequence, which starts at 1, or neither",
                ));
            }
        };
        let (schema, mut shards) = self.tables.table(&request.table).await?;
        tenant.check_session(request.session)?;
        if !request.values.is_empty() && !Mutant::QuotaBypassed.is_on() {
            // A repeated request may be applied on some shards already, so its number must not be used for another.
            let kind = if own.is_some() { ErrorKind::Exhausted } else { ErrorKind::TooLarge };
            let state = self.view.meta_state();
            self.usage.prepare_check(&state, schema.name()).await?;
            self.usage
                .check(&state, schema.name())
                .map_err(|error| RequestError::new(kind, error.0.message))?;
        }
        let _turn = tenant.turn(size_of_val(&request.values[..])).await;
        let (schema, request) = (Arc::new(schema), Arc::new(request));
        let lay_out = |shards: Vec<ShardDescription>| {
            let (schema, request) = (schema.clone(), request.clone());
            async move {
                let bodies =
                    tokio::task::spawn_blocking(move || push_bodies(&schema, &shards, &request)).await;
                bodies.map_err(|error| RequestError::new(ErrorKind::Internal, error.to_string()))?
            }
        };
        let mut bodies = lay_out(shards.clone()).await?;
        let mut pooled = None;
        let numbers = match own {
            Some(own) => {
                self.renew(RenewSessionRequest { session: own.0, close: false }).await.map(|_| own)?
            }
            None => self.prepare(&mut pooled.insert(self.sessions.borrow()).session, &shards).await?,
        };
        while let Some(error) = self.push_to(&shards, bodies, numbers).await.into_iter().next() {
            // No shard is split while a session of this service is live. So the split preceded the session, the split
            // group applied nothing of it, and the other shards recognise the repeated number.
            shards = self.tables.after_split(&shards).ok_or(error)?;
            bodies = lay_out(shards.clone()).await?;
        }
        if let Some(pooled) = &mut pooled {
            pooled.session.is_unsettled = false;
        }
        Ok(TablePushReply {})
    }

    async fn pull_rows(
        &self,
        tenant: Tenant,
        mut request: TablePullRequest,
    ) -> Result<TablePullReply, RequestError> {
        tenant.qualify(&mut request.table)?;
        let (mut schema, mut shards) = self.tables.table(&request.table).await?;
        let _turn = tenant.turn(request.ids.len().max(1) * schema.dim() as usize * 4).await;
        loop {
            match self.pull_from(&schema, &shards, &request.ids).await {
                Err(error) if error.kind() == ErrorKind::UnknownTable => {
                    (schema, shards) = self.tables.successor(&schema).await?.ok_or(error)?;
                }
                Err(error) => shards = self.tables.after_split(&shards).ok_or(error)?,
                pulled => return pulled,
            }
        }
    }

    async fn search(&self, tenant: Tenant, mut request: TableTopKRequest) -> Result<TopKReply, RequestError> {
        tenant.qualify(&mut request.table)?;
        let (schema, mut shards) = self.tables.table(&request.table).await?;
        let query = request.query.unwrap_or_default();
        query.check(schema.dim() as usize).map_err(|(kind, what)| RequestError::new(kind, what))?;
        let request =
            &SearchShardRequest { table: schema.number(), query: seal(&query), ..Default::default() };
        loop {
            let scans = shards.iter().map(|shard| shard.group).map(|group| {
                self.router.call(group, move |to| async move {
                    let mut client = self.peers.search(&to)?.max_decoding_message_size(MESSAGE_BYTES_MAX);
                    let events = client.search_shard(SearchShardRequest { group, ..request.clone() }).await?;
                    result_of(events.into_inner()).await.map(Response::new)
                })
            });
            let (mut scans, mut best) = (FuturesUnordered::from_iter(scans), TopKReply::default());
            let error = loop {
                match scans.next().await {
                    Some(Ok(found)) => query.merge(&mut best, found),
                    Some(Err(error)) => break error,
                    None => return Ok(best),
                }
            };
            shards = self.tables.after_split(&shards).ok_or(error)?;
        }
    }

    async fn pull_from(
        &self,
        schema: &TableSchema,
        shards: &[ShardDescription],
        ids: &[u64],
    ) -> Result<TablePullReply, RequestError> {
        let (rows, dim) = (Rows::new(schema, ids)?, schema.dim() as usize);
        let by_shard = rows.by_shard(shards);
        let mut pulls = Vec::new();
        for (shard, positions) in shards.iter().zip(&by_shard) {
            for positions in positions.chunks((PULL_PART_BYTES / (4 * dim + 8)).max(1)) {
                let keys = positions.iter().flat_map(|at| rows.keys[*at].to_le_bytes()).collect();
                let request = PullRequest {
                    group: shard.group,
                    table: schema.number(),
                    keys,
                    ..PullRequest::default()
                };
                pulls.push(async move {
                    let request = &request;
                    let pull =
                        |to: String| async move { self.peers.parameters(&to)?.pull(request.clone()).await };
                    self.router.call(request.group, pull).await.map(|reply| (positions, reply))
                });
            }
        }
        let mut values = vec![0.0; rows.keys.len() * dim];
        for (positions, reply) in try_join_all(pulls).await? {
            if reply.rows.len() != positions.len() * dim * 4
                || crc32fast::hash(&reply.rows) != reply.rows_crc32
            {
                return Err(RequestError::new(
                    ErrorKind::Unavailable,
                    "rows were corrupted between nodes: retry",
                )
                .retry_soon());
            }
            let places = positions.iter().flat_map(|at| at * dim..(at + 1) * dim);
            places.zip(reply.rows.as_chunks().0).for_each(|(at, raw)| values[at] = f32::from_le_bytes(*raw));
        }
        values.truncate(rows.elements());
        Ok(TablePullReply { shape: rows.shape, values })
    }
}

service!(
    impl TableService for Gateway {
        async fn create_table(
            &self,
            request: Request<CreateTableRequest>,
        ) -> Result<Response<TableDescription>, Status> {
            set_subject(&request, |asked| asked.definition.iter().map(|table| table.name.as_str()).collect());
            let (scope, request) = (&Tenant::of(&request).scope, request.get_ref());
            let exists = |name: &str| scope.stored(name).is_some_and(|it| find_table(&self.view.meta_state(), &it).is_some());
            if let Some(definition) = request.definition.as_ref().filter(|it| !exists(&it.name)) {
                expect_decays(definition).map_err(standard_status)?;
            }
            self.serve(self.router.call(META_GROUP, |to| async move {
                self.peers.admin(&to)?.create_table(in_scope(scope, request.clone())).await
            }))
            .await
        }

        async fn open_session(
            &self,
            request: Request<OpenSessionRequest>,
        ) -> Result<Response<OpenSessionReply>, Status> {
            let tenant = Tenant::of(&request);
            tenant.check_worker(request.get_ref().worker).map_err(standard_status)?;
            self.serve(self.open(&tenant.scope, request.into_inner())).await
        }

        async fn renew_session(
            &self,
            request: Request<RenewSessionRequest>,
        ) -> Result<Response<RenewSessionReply>, Status> {
            Tenant::of(&request).check_session(request.get_ref().session).map_err(standard_status)?;
            self.serve(self.renew(request.into_inner())).await
        }

        async fn pull(&self, request: Request<TablePullRequest>) -> Result<Response<TablePullReply>, Status> {
            self.serve(self.pull_rows(Tenant::of(&request), request.into_inner())).await
        }

        async fn top_k(&self, request: Request<TableTopKRequest>) -> Result<Response<TopKReply>, Status> {
            self.serve(self.search(Tenant::of(&request), request.into_inner())).await
        }

        async fn push(&self, request: Request<TablePushRequest>) -> Result<Response<TablePushReply>, Status> {
            self.serve(self.push_rows(Tenant::of(&request), request.into_inner())).await
        }
    }
);
