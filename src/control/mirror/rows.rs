//! Writes bytes to the rows of a state table, as a client would.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use derive_new::new;
use evershard_meta::state::{META_GROUP, serving};
use evershard_node::error::RequestError;
use evershard_node::peer::PeerClients;
use evershard_proto::key::key_of;
use evershard_proto::limits::MIRROR_PART_BYTES;
use evershard_proto::namespace::Scope;
use evershard_proto::push_body::{Encoding, Operation, PushBodyBuilder};
use evershard_proto::state_table::{DIM, ROW_BYTES, encode_row};
use evershard_proto::v1::{ErrorKind, MetaState, PushRequest, RenewSessionRequest};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::job::Jobs;
use crate::router::Router;

const ROWS_PER_PART: usize = MIRROR_PART_BYTES / ROW_BYTES;
const ROWS_PER_PUSH: usize = 30;
const REMOVALS_PER_PUSH: usize = 8192;
const SHARDS_AT_ONCE: usize = 8;

#[derive(new)]
pub(super) struct RowWriter {
    router: Router,
    peers: Arc<PeerClients>,
    jobs: Arc<Jobs>,
}

/// After any error, such as that of a split shard, the caller starts over in a new session. All of its writes are idempotent.
pub(super) struct Session {
    number: u64,
    table: u32,
    /// In key order.
    shards: Vec<Shard>,
}

struct Shard {
    group: u64,
    last_key: u64,
    sequence: u64,
}

impl RowWriter {
    pub(super) async fn open(&self, state: &MetaState, table: u32) -> Result<Session, RequestError> {
        let nonce = Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes());
        let request = evershard_proto::v1::OpenSessionRequest { nonce, ..Default::default() };
        let number = self.jobs.sessions.open_session(request, true, &Scope::all()).await?;
        let mut shards = Vec::from_iter(serving(state).map(|it| Shard {
            group: it.group,
            last_key: it.range_end,
            sequence: 0,
        }));
        shards.sort_by_key(|shard| shard.last_key);
        Ok(Session { number, table, shards })
    }

    pub(super) async fn close(&self, session: Session) {
        let request = RenewSessionRequest { session: session.number, close: true };
        let close = |to: String| async move { self.peers.admin(&to)?.renew_session(request).await };
        // Otherwise its lease ends it.
        let _ = self.router.call(META_GROUP, close).await;
    }

    /// Sets the rows to `parts`, or removes them if there are none.
    pub(super) async fn write(
        &self,
        session: &mut Session,
        ids: Range<u64>,
        parts: &[Bytes],
    ) -> Result<(), RequestError> {
        let Session { number, table, .. } = *session;
        let mut by_shard = vec![Vec::new(); session.shards.len()];
        for (position, key) in ids.map(|id| key_of(table, id)).enumerate() {
            by_shard[session.shards.partition_point(|shard| shard.last_key < key)].push((key, position));
        }
        let mut writes = Vec::new();
        for (shard, rows) in session.shards.iter_mut().zip(by_shard) {
            writes.push(self.write_shard((number, table), shard, rows, parts));
        }
        stream::iter(writes).buffer_unordered(SHARDS_AT_ONCE).try_collect().await
    }

    async fn write_shard(
        &self,
        (session, table): (u64, u32),
        shard: &mut Shard,
        rows: Vec<(u64, usize)>,
        parts: &[Bytes],
    ) -> Result<(), RequestError> {
        let bytes_of = |position: usize| {
            let (part, start) = (parts.get(position / ROWS_PER_PART)?, position % ROWS_PER_PART * ROW_BYTES);
            Some(part.slice(start..part.len().min(start + ROW_BYTES)))
        };
        for rows in rows.chunks(if parts.is_empty() { REMOVALS_PER_PUSH } else { ROWS_PER_PUSH }) {
            shard.sequence += 1;
            let (keys, sequence) = (Vec::from_iter(rows.iter().map(|row| row.0)), shard.sequence);
            let rows = Vec::from_iter(rows.iter().filter_map(|row| bytes_of(row.1)));
            let body = blocking(move || lay_out(table, &keys, &rows).finish(session, sequence, 0)).await?;
            let request = &PushRequest { group: shard.group, body };
            let push = |to: String| async move { self.peers.parameters(&to)?.push(request.clone()).await };
            self.router.call(shard.group, push).await?;
        }
        Ok(())
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, RequestError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| RequestError::new(ErrorKind::Internal, error.to_string()))
}

fn lay_out(table: u32, keys: &[u64], rows: &[Bytes]) -> PushBodyBuilder {
    const FLOAT_BYTES: usize = 4 * DIM as usize;
    let operation = if rows.is_empty() { Operation::Remove } else { Operation::Set };
    let mut builder = PushBodyBuilder::new((rows.len() + 1) * FLOAT_BYTES);
    let payload = builder.section(table, operation, Encoding::F32, DIM, None, keys);
    for (floats, row) in payload.chunks_mut(FLOAT_BYTES).zip(rows) {
        encode_row(row, floats);
    }
    builder
}
