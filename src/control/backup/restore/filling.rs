//! Filling the groups that a restore has made: each one's leader is asked to, and asked again, or another one, when it fails.
//!
//! Not here: what the leader does (`part_loader`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::target::stall_limit;
use evershard_node::error::RequestError;
use evershard_node::group::call_leader;
use evershard_node::peer::PeerClients;
use evershard_node::replica::{IdentityStore, MetaView};
use evershard_proto::digest::Digest;
use evershard_proto::v1::load_part_event::Event as PartEvent;
use evershard_proto::v1::restore_checkpoint_event::Event;
use evershard_proto::v1::{
    ErrorKind, GroupPlacement, LoadDone, LoadPartEvent, LoadPartRequest, MetaRestore, MoveRows, PartTable,
    RestoreCheckpointEvent, RestoreCheckpointRequest, RestoreProgress,
};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::moved_rows::Moved;
use super::per_node;
use super::plan::Plan;
use super::row_mover::{digest_of, moved_of};

const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(200);
/// A group of which nothing is heard for so long is given up.
const SILENT_MAX: Duration = Duration::from_mins(1);

/// Where the events go.
pub(crate) type RestoreEvents = mpsc::Sender<Result<RestoreCheckpointEvent, tonic::Status>>;

/// Rows and bytes of each group so far, and whether it is done.
type Progress = Mutex<Vec<(u64, u64, bool)>>;

fn nodes_of(group: &GroupPlacement) -> Vec<u64> {
    group.replicas.iter().map(|placed| placed.node).collect()
}

fn summed(progress: &Progress) -> RestoreProgress {
    let all = progress.lock();
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    RestoreProgress {
        rows: all.iter().map(|group| group.0).sum(),
        bytes: all.iter().map(|group| group.1).sum(),
        shards_done: count(all.iter().filter(|group| group.2).count()),
        shards: count(all.len()),
    }
}

/// Has the leaders of new groups load their rows.
#[derive(new)]
pub(crate) struct Filler {
    peers: Arc<PeerClients>,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
}

impl Filler {
    /// The nodes that answer right now. One that died a moment ago still counts as heard of.
    pub(super) async fn answering_nodes(&self) -> Vec<u64> {
        let state = self.view.meta_state();
        let asked = state.nodes.iter().map(|node| async {
            let status = self.peers.status_of(&node.address, ANSWER_WITHIN).await.ok()?;
            (status.node == node.id).then_some(node.id)
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Fills the groups, and answers what was found in them then.
    pub(super) async fn fill(
        &self,
        plan: &Plan,
        request: &RestoreCheckpointRequest,
        (groups, restore): (&[GroupPlacement], &MetaRestore),
        events: &RestoreEvents,
    ) -> Result<Vec<PartTable>, RequestError> {
        let progress: Progress = Mutex::new(vec![(0, 0, false); groups.len()]);
        let (state, progress) = (plan.loaded_state(restore), &progress);
        let tables = restore.begun.as_ref().map_or(Vec::new(), |begun| begun.tables.clone());
        let ask = |group: u64| LoadPartRequest {
            group,
            state: Some(state.clone()),
            tables: tables.clone(),
            ..self.request_for(plan, request)
        };
        let filled = groups.iter().enumerate().map(|(number, group)| {
            let ask = ask(group.group);
            async move {
                let tell = |rows: u64, bytes: u64, is_done: bool| {
                    {
                        let known = &mut progress.lock()[number];
                        *known = (rows.max(known.0), bytes.max(known.1), is_done);
                    }
                    // Who does not take them in time does without.
                    let event = Some(Event::Progress(summed(progress)));
                    let _ = events.try_send(Ok(RestoreCheckpointEvent { event }));
                };
                let done = self.fill_one(ask, &tell).await?;
                tell(0, 0, true);
                Ok::<_, RequestError>(done.tables)
            }
        });
        let filled: Vec<_> = groups.iter().map(nodes_of).zip(filled).collect();
        let filled: Vec<Vec<PartTable>> = per_node::run(filled).await?;
        Ok(filled.into_iter().flatten().collect())
    }

    /// Rows and digests of the tables from `first_counted_table` on, as the shards' leaders find them.
    pub(super) async fn count_tables(
        &self,
        groups: &[GroupPlacement],
        first_counted_table: u32,
        plan: &Plan,
        request: &RestoreCheckpointRequest,
    ) -> Result<BTreeMap<u32, (u64, Digest)>, RequestError> {
        let mut counts = Vec::new();
        for group in groups {
            let ask = LoadPartRequest {
                group: group.group,
                first_counted_table,
                ..self.request_for(plan, request)
            };
            counts.push((nodes_of(group), self.fill_one(ask, &|_, _, _| ())));
        }
        let counted = per_node::run(counts).await?;
        let mut sums: BTreeMap<u32, (u64, Digest)> = BTreeMap::new();
        for part in counted.iter().flat_map(|done| &done.tables) {
            let (rows, digest) = sums.entry(part.table).or_default();
            *rows += part.rows;
            *digest = digest.merge(digest_of(part)?);
        }
        Ok(sums)
    }

    /// Has the node at `address` move a share of a table restore. It is asked once.
    pub(super) async fn move_on(
        &self,
        address: String,
        (plan, request): (&Plan, &RestoreCheckpointRequest),
        share: &MoveRows,
        tell: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<Vec<Moved>, RequestError> {
        let ask = LoadPartRequest { move_rows: Some(share.clone()), ..self.request_for(plan, request) };
        moved_of(&self.ask_to_fill(address, ask, tell).await?)
    }

    fn request_for(&self, plan: &Plan, request: &RestoreCheckpointRequest) -> LoadPartRequest {
        LoadPartRequest {
            cluster_id: self.identity.cluster_id(),
            url: request.url.clone(),
            name: request.name.clone(),
            created_ms: plan.content.created_ms,
            ..LoadPartRequest::default()
        }
    }

    /// Has a group filled by whoever leads it, and hears what is in it then.
    async fn fill_one(
        &self,
        ask: LoadPartRequest,
        tell: &(dyn Fn(u64, u64, bool) + Sync),
    ) -> Result<LoadDone, RequestError> {
        let group = ask.group;
        let heard_at = Mutex::new(Instant::now());
        let heard = |rows, bytes| {
            *heard_at.lock() = Instant::now();
            tell(rows, bytes, false);
        };
        let call = |address| self.ask_to_fill(address, ask.clone(), &heard);
        let is_silent = || heard_at.lock().elapsed() > SILENT_MAX;
        call_leader(group, PAUSE, self.view.replicas_in_turn(group), call, is_silent).await.map_err(|error| {
            RequestError::new(error.kind(), format!("cannot load the checkpoint into group {group}: {error}"))
                .in_group(group)
        })
    }

    async fn ask_to_fill(
        &self,
        address: String,
        ask: LoadPartRequest,
        heard: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<LoadDone, RequestError> {
        let group = ask.group;
        let unavailable = |what: &str| {
            RequestError::new(ErrorKind::Unavailable, format!("the node at {address} {what}")).in_group(group)
        };
        let mut client = self.peers.node(&address)?;
        let asked = tokio::time::timeout(SILENT_MAX, client.load_part(ask)).await;
        let asked = asked.map_err(|_| unavailable("did not answer"))?;
        let mut events = asked.map_err(|status| RequestError::from_status(&status))?.into_inner();
        loop {
            let next = tokio::time::timeout(stall_limit(), events.message()).await;
            match next.map_err(|_| unavailable("stopped reporting progress"))? {
                Ok(Some(LoadPartEvent { event: Some(PartEvent::Progress(progress)) })) => {
                    heard(progress.rows, progress.bytes);
                }
                Ok(Some(LoadPartEvent { event: Some(PartEvent::Done(done)) })) => return Ok(done),
                Ok(Some(LoadPartEvent { event: None })) => {
                    return Err(unavailable("runs an incompatible build"));
                }
                Ok(None) => return Err(unavailable("ended without a result")),
                Err(status) => return Err(RequestError::from_status(&status)),
            }
        }
    }
}
