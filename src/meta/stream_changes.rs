//! Replies to incremental syncs: what has changed in a stream since the last reply to a worker.

use evershard_proto::limits::OPEN_PARTITIONS_MAX;
use evershard_proto::persistent::LeaseChanges;
use evershard_proto::v1::{MetaJob, StreamChanges, SyncStreamReply, WorkerIdentity};

use super::partitions::holder_of;
use super::streams::{due_to, readers, view};

/// The stream as one worker knows it. It shares its memory with the meta state, and is valid for one term.
#[derive(Debug, Default)]
pub struct Sent {
    token: u64,
    readers: Vec<u32>,
    open: LeaseChanges,
    forgotten: LeaseChanges,
}

impl Sent {
    /// `since` is the request's token, and `token` a new random one.
    pub fn reply(
        &mut self,
        job: &MetaJob,
        worker: &WorkerIdentity,
        since: u64,
        token: u64,
    ) -> SyncStreamReply {
        let continues = since != 0 && since == self.token;
        if !continues {
            *self = Sent::default();
        }
        let (data, readers, own) =
            (job.data.clone().unwrap_or_default(), readers(job), Some(holder_of(worker)));
        if continues && readers != self.readers {
            let is_due = |readers: &[u32], number: u32| due_to(readers, number) == Some(worker.rank);
            for number in
                data.open.held_by(own).filter(|it| is_due(&readers, *it) != is_due(&self.readers, *it))
            {
                self.open.repeat(&data.open, number);
            }
        }
        let (closed, open) = self.open.take(&data.open, OPEN_PARTITIONS_MAX);
        let room = OPEN_PARTITIONS_MAX - closed.len() - open.len();
        let (dropped, forgotten) = self.forgotten.take(&data.forgotten, room);
        let has_more = dropped.len() + forgotten.len() == room;
        let (held, open): (Vec<_>, Vec<_>) = open.into_iter().partition(|lease| lease.holder == own);
        let [held, open, forgotten] = [held, open, forgotten]
            .map(|leases| Vec::from_iter(leases.iter().map(|lease| view(job, &readers, lease))));
        (self.token, self.readers) = (token, readers);
        let stream = data.stream.unwrap_or_default();
        let changes = Some(StreamChanges { token, continues, has_more, closed, dropped });
        SyncStreamReply {
            removals: stream.removals,
            keeps_fingerprints: stream.keeps_fingerprints,
            held,
            open,
            forgotten,
            changes,
        }
    }
}
