//! Who writes a shard's part, as the coordinator hears of it.

use std::time::{Duration, Instant};

use evershard_checkpoint::target::stall_limit;
use evershard_node::error::RequestError;
use evershard_node::peer::PeerClients;
use evershard_node::replica::MetaView;
use evershard_proto::v1::write_part_event::Event;
use evershard_proto::v1::{ErrorKind, GroupPlacement, MetaState, PartDone, WritePartEvent, WritePartRequest};
use tonic::Streaming;

use super::writers_of;

/// For a replica to say that it waits for the cut.
const BEGIN_WITHIN: Duration = Duration::from_secs(5);

/// A replica that writes. Dropping it gives the part up.
pub(super) struct Writer {
    group: u64,
    node: u64,
    remembered: u64,
    is_lost: bool,
    events: Streaming<WritePartEvent>,
}

impl Writer {
    /// Asks the replicas of a group in turn, and answers the first that waits for the cut.
    pub(super) async fn begin(
        view: &MetaView,
        peers: &PeerClients,
        state: &MetaState,
        group: &GroupPlacement,
        ask: WritePartRequest,
    ) -> Result<Self, RequestError> {
        let leader = view.leaders().get(&group.group).copied();
        let mut last = format!("group {} has no replica", group.group);
        for (id, address) in writers_of(state, group, leader, |node| view.reaches(node)) {
            tracing::debug!(%address, group = group.group, "asking a replica to write its part");
            let begun =
                tokio::time::timeout(BEGIN_WITHIN, Self::ask(peers, (id, &address), ask.clone())).await;
            match begun {
                Ok(Ok(writer)) => return Ok(writer),
                // The target is the same for all.
                Ok(Err(error)) if error.kind() == ErrorKind::Invalid => return Err(error),
                Ok(Err(error)) => last = format!("node {id}: {error}"),
                Err(_) => last = format!("node {id} did not answer in time"),
            }
        }
        let what = format!(
            "no replica of shard {} can write its part of the checkpoint ({last}): check `evershardctl health`",
            group.shard
        );
        Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group.group))
    }

    async fn ask(
        peers: &PeerClients,
        (id, address): (u64, &str),
        ask: WritePartRequest,
    ) -> Result<Self, RequestError> {
        let group = ask.group;
        let mut client = peers.node(address)?;
        let reply = client.write_part(ask).await.map_err(|status| RequestError::from_status(&status))?;
        let mut writer =
            Writer { group, node: id, remembered: 0, is_lost: false, events: reply.into_inner() };
        match writer.next().await? {
            Event::Ready(ready) => writer.remembered = ready.builds_upon,
            _ => return Err(writer.out_of_turn()),
        }
        Ok(writer)
    }

    pub(super) fn node(&self) -> u64 {
        self.node
    }

    /// Whether its stream broke without a reason from its node, which is then down or stopping.
    pub(super) fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// The lowest cut since which the replica remembers what was removed.
    pub(super) fn remembered(&self) -> Option<u64> {
        Some(self.remembered).filter(|index| *index > 0)
    }

    fn error(&self, what: &str) -> RequestError {
        let what =
            format!("node {}, which writes the checkpoint files of group {}, {what}", self.node, self.group);
        RequestError::new(ErrorKind::Unavailable, what).in_group(self.group)
    }

    fn out_of_turn(&self) -> RequestError {
        self.error("sent an unexpected reply: check that all nodes run the same version")
    }

    async fn next(&mut self) -> Result<Event, RequestError> {
        let received = self.events.message().await;
        self.is_lost = match &received {
            Ok(event) => event.is_none(),
            Err(status) => evershard_proto::failure::detail_of(status).is_none(),
        };
        match received {
            Ok(Some(WritePartEvent { event: Some(event) })) => Ok(event),
            Ok(Some(_)) => Err(self.out_of_turn()),
            Ok(None) => Err(self.error("closed the stream without a result")),
            Err(status) => {
                let error = RequestError::from_status(&status);
                Err(RequestError::new(error.kind(), format!("node {}: {error}", self.node))
                    .in_group(self.group))
            }
        }
    }

    /// The cut's index, once the replica has applied it.
    pub(super) async fn cut_index(&mut self, deadline: Instant) -> Result<u64, RequestError> {
        match tokio::time::timeout_at(deadline.into(), self.next()).await {
            Ok(Ok(Event::Begun(begun))) => Ok(begun.index),
            Ok(Ok(_)) => Err(self.out_of_turn()),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(self.error("did not reach the checkpoint's log position in time")),
        }
    }

    /// The part, once it is whole.
    pub(super) async fn part(&mut self, mut tell: impl FnMut(u64, u64)) -> Result<PartDone, RequestError> {
        loop {
            match tokio::time::timeout(stall_limit(), self.next()).await {
                Ok(event) => match event? {
                    Event::Progress(progress) => tell(progress.rows, progress.bytes),
                    Event::Done(done) => return Ok(done),
                    _ => return Err(self.out_of_turn()),
                },
                Err(_) => return Err(self.error(&format!("reported no progress for {:?}", stall_limit()))),
            }
        }
    }
}
