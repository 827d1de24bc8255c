//! Writing a shard's part of a checkpoint, on the node that was asked to.
//!
//! Invariants:
//! - whoever asked hears that this replica waits before the cut is proposed, so the cut cannot go by unseen;
//! - a replica that lags writes nothing: workers would have been held for a cut that it does not come to in time;
//! - files are put under the marker of the coordinator, which holds it for as long as it listens (`create`): no prune takes them
//!   meanwhile. A part whose asker is gone is given up.
//!
//! Not here: the part itself (`evershard_shard::checkpoint`), who is asked (`create`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::manifest::{Link, LinkKind};
use evershard_checkpoint::merge::merge;
use evershard_checkpoint::target::{Rate, Target, TargetError};
use evershard_config::ServerConfig;
use evershard_node::error::RequestError;
use evershard_node::peer::PeerClients;
use evershard_node::replica::{IdentityStore, Replicas, ShardReplica};
use evershard_proto::namespace::Scope;
use evershard_proto::v1::write_part_event::Event;
use evershard_proto::v1::{
    Ancestry, ErrorKind, PartBegun, PartDone, PartProgress, PartReady, PartTable, ReadPointsRequest,
    WritePartEvent, WritePartRequest,
};
use evershard_shard::checkpoint::{Part, PartError, Written, write_part};
use evershard_shard::{ShardMetadata, SkipReason, cut, warm_up};
use evershard_storage::mutants::Mutant;
use tokio::sync::mpsc;

use super::target::{create_target, target_error};

/// From the time that the replica is ready until it has applied the cut: workers are waited for meanwhile, for a day if somebody says so.
/// Whoever asked is gone before, if anything is wrong.
const CUT_WITHIN: Duration = Duration::from_hours(25);
/// For the leader to say how far the group is, and then for this replica to come there. Whoever asks waits for both.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(1);

/// The coordinator gives up a writer that is silent.
const MERGE_TOLD_EVERY: Duration = Duration::from_secs(1);

/// Where the events go.
pub(crate) type PartEvents = mpsc::Sender<Result<WritePartEvent, tonic::Status>>;

async fn tell(events: &PartEvents, event: Event) -> Result<(), RequestError> {
    let sent = events.send(Ok(WritePartEvent { event: Some(event) })).await;
    sent.map_err(|_| RequestError::new(ErrorKind::Withdrawn, "the checkpoint's coordinator disconnected"))
}

/// Writes one shard's part of a checkpoint.
#[derive(new)]
pub struct PartWriter {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    peers: Arc<PeerClients>,
    checkpoint_rate: Option<Arc<Rate>>,
    identity: Arc<IdentityStore>,
}

impl PartWriter {
    /// Waits for a cut of the group, and writes the shard's part.
    ///
    /// # Errors
    /// UNKNOWN_GROUP, INVALID for the target, UNAVAILABLE when the replica or the target cannot.
    pub async fn write_part_here(
        &self,
        request: WritePartRequest,
        events: &PartEvents,
    ) -> Result<(), RequestError> {
        let WritePartRequest { group, checkpoint, url, name, namespace, only, above, merge, parent, .. } =
            request;
        let scope = namespace
            .parse::<Scope>()
            .ok()
            .map(|scope| if only.is_empty() { scope } else { scope.narrowed_to(only) });
        let replica = self.replicas.shard(group)?;
        let unavailable = |what: String| {
            RequestError::new(ErrorKind::Unavailable, format!("group {group}: {what}")).in_group(group)
        };
        if !replica.machine.ready() {
            return Err(unavailable("the replica still replays its log".into()));
        }
        if self.lags(&replica).await? {
            return Err(unavailable("the replica has yet to catch up with its leader".into()));
        }
        let target = create_target(&self.config, &url).await?.at_version(request.cluster_version);
        let target = match &self.checkpoint_rate {
            Some(rate) => target.at_rate(Arc::clone(rate)),
            None => target,
        };
        let descends = parent.is_none_or(|cut| replica.machine.lock_state().metadata.ancestry.contains(cut))
            || Mutant::DeltaOnAnyHistory.is_on();
        if !descends {
            tracing::warn!(
                group,
                "the previous checkpoint is not in this shard's ancestry; writing all rows"
            );
        }
        let builds_upon = replica.machine.remembered_above().filter(|_| descends).unwrap_or(0);
        let mut ticket = match &scope {
            // The coordinator comes to the same decision.
            Some(scope) => cut::await_cut_above(
                &replica.machine,
                checkpoint,
                scope,
                if (1..=above).contains(&builds_upon) { above } else { 0 },
            ),
            None => cut::await_cut(&replica.machine, checkpoint),
        };
        let scope = scope.unwrap_or_else(Scope::all);
        tell(events, Event::Ready(PartReady { builds_upon })).await?;
        let begun = tokio::select! {
            begun = tokio::time::timeout(CUT_WITHIN, ticket.begun()) => begun,
            () = events.closed() => return Ok(()),
        };
        let begun = begun
            .map_err(|_| {
                unavailable(format!(
                    "the replica did not reach the cut of checkpoint {name} within {CUT_WITHIN:?}"
                ))
            })?
            .map_err(|reason| {
                let kind =
                    if reason == SkipReason::Busy { ErrorKind::Exhausted } else { ErrorKind::Unavailable };
                RequestError::new(kind, format!("group {group}: the replica {reason}")).in_group(group)
            })?;
        tell(events, Event::Begun(PartBegun { index: begun.index })).await?;
        let ancestry = ShardMetadata::decode(&begun.small_state)
            .map_err(|error| unavailable(error.to_string()))?
            .ancestry;
        let progress = |written: Written| {
            let progress = PartProgress { rows: written.rows, bytes: written.bytes };
            // Who does not take them in time does without, and who is gone is noticed below.
            let _ = events.try_send(Ok(WritePartEvent { event: Some(Event::Progress(progress)) }));
        };
        let written = async {
            let mut part = write_part(ticket, begun, &scope, &target, progress).await?;
            let merged = merge_earlier(&target, &merge, &mut part, || progress(Written::default())).await?;
            Ok((part, merged))
        };
        let written = tokio::select! {
            written = written => written,
            () = events.closed() => return Ok(()),
        };
        let (part, merged) = written.map_err(|error| match error {
            PartError::Target(error) => target_error(&error),
            // The coordinator then writes a base.
            PartError::Unmerged(error) => RequestError::new(ErrorKind::Corrupt, error.to_string()),
            other => unavailable(other.to_string()),
        })?;
        fail::fail_point!("part_writer::written");
        tell(events, Event::Done(done(part, merged, ancestry)?)).await
    }

    /// Whether this replica lacks what its group had a while ago: it is being filled, or was away. When nobody can say how far the group is, it
    /// does not count as late: an election is soon over.
    async fn lags(&self, replica: &ShardReplica) -> Result<bool, RequestError> {
        let (group, leadership) = (replica.listed.group, replica.raft.leadership());
        if leadership.is_self {
            return Ok(false);
        }
        if !replica.raft.votes() || !replica.is_complete() || warm_up::receives_snapshot(&replica.machine) {
            return Ok(true);
        }
        let Some((_, leader)) = leadership.leader else { return Ok(false) };
        let request = ReadPointsRequest { cluster_id: self.identity.cluster_id(), groups: vec![group] };
        let mut client = self.peers.node(&leader.address)?;
        let reply = match tokio::time::timeout(CATCH_UP_WITHIN, client.read_points(request)).await {
            Ok(Ok(reply)) => reply.into_inner(),
            Ok(Err(_)) | Err(_) => return Ok(false),
        };
        match reply.points.iter().find(|point| point.group == group) {
            Some(point) => Ok(!replica.raft.wait_applied(point.index, CATCH_UP_WITHIN).await),
            None => Ok(false),
        }
    }
}

/// Merges the links that the coordinator has named in `order`, unless the part is a base.
async fn merge_earlier(
    target: &Target,
    order: &[u8],
    part: &mut Part,
    tell: impl Fn(),
) -> Result<Option<Link>, PartError> {
    let earlier = serde_json::from_slice(order).ok().filter(|_| part.link.kind == LinkKind::Delta);
    let Some(earlier) = earlier else { return Ok(None) };
    let (tables, mut told_at) = (part.tables.iter().map(|table| table.table).collect(), Instant::now());
    let tell = || {
        if told_at.elapsed() >= MERGE_TOLD_EVERY {
            tell();
            told_at = Instant::now();
        }
    };
    let merged = merge(target, &earlier, &tables, tell).await;
    let failed =
        |error: TargetError| if error.is_temporary() { error.into() } else { PartError::Unmerged(error) };
    let Some((mut merged, bytes_added)) = merged.map_err(failed)? else { return Ok(None) };
    merged.runs.pop_if(|_| Mutant::MergeLosesRun.is_on());
    part.bytes_added += bytes_added;
    Ok(Some(merged))
}

fn done(part: Part, merged: Option<Link>, ancestry: Ancestry) -> Result<PartDone, RequestError> {
    let json = |encoded: Result<Vec<u8>, serde_json::Error>| {
        encoded.map_err(|error| {
            RequestError::new(
                ErrorKind::Internal,
                format!("cannot encode the replayed shard as JSON: {error}"),
            )
        })
    };
    let table = |table: &evershard_shard::CutTable| PartTable {
        table: table.table,
        rows: table.rows,
        digest: table.digest.to_u128().to_le_bytes().to_vec().into(),
    };
    Ok(PartDone {
        link: json(serde_json::to_vec(&part.link))?.into(),
        state: json(serde_json::to_vec(&part.state))?.into(),
        bytes_added: part.bytes_added,
        tables: part.tables.iter().map(table).collect(),
        term: part.term,
        ancestry: Some(ancestry),
        merged: merged.map(|link| json(serde_json::to_vec(&link))).transpose()?.unwrap_or_default().into(),
    })
}
