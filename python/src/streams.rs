//! The partitions of a job's stream, as the Python half holds them.

use std::time::Duration;

use evershard::streams::{
    IncrementalSync, PartitionFingerprint, SourcePartition, StreamPartition, Streams, SyncStreamRequest,
};
use evershard::{DataPass, PartitionProgress};
use pyo3::prelude::*;

use crate::errors::exception;
use crate::process_bound::ProcessBound;
use crate::runtime::{wait, wait_apart};

/// A partition's number, name, offset and end, whether it is due to another worker, and its fingerprint.
type Partition = (u32, String, u64, u64, bool, Option<(u64, u64)>);
/// The fields of `SyncStreamReply` and then of `StreamChanges`, in their order.
type Reply = (u64, Vec<Partition>, bool, Vec<Partition>, Vec<Partition>, u64, bool, bool, Vec<u32>, Vec<u32>);

fn tuples(partitions: Vec<StreamPartition>) -> Vec<Partition> {
    let tuple = |it: StreamPartition| {
        let fingerprint = it.fingerprint.map(|fingerprint| (fingerprint.origin, fingerprint.content));
        (it.partition, it.name, it.offset, it.end, it.surplus, fingerprint)
    };
    partitions.into_iter().map(tuple).collect()
}

/// A partition's number, its next offset, whether the worker is done with it, and optionally its fingerprint.
#[derive(Debug, FromPyObject)]
pub(crate) enum Progress {
    Plain(u32, u64, bool),
    Checked(u32, u64, bool, (u64, u64)),
}

impl From<Progress> for PartitionProgress {
    fn from(progress: Progress) -> Self {
        let (partition, offset, finished, fingerprint) = match progress {
            Progress::Plain(partition, offset, finished) => (partition, offset, finished, None),
            Progress::Checked(partition, offset, finished, (origin, content)) => {
                (partition, offset, finished, Some(PartitionFingerprint { origin, content }))
            }
        };
        PartitionProgress { partition, offset, finished, fingerprint }
    }
}

/// Calls on behalf of one worker.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct StreamHandle(pub(crate) ProcessBound<Streams>);

#[pymethods]
impl StreamHandle {
    /// Returns the leased `(partition, offset)` if there is one, and whether the pass is finished.
    fn lease_partition(
        &self,
        py: Python<'_>,
        number: u64,
        partitions: u32,
        fingerprint: u64,
        held: Vec<u32>,
        clock: u64,
    ) -> PyResult<(Option<(u32, u64)>, bool)> {
        let pass = DataPass { number, partitions, fingerprint };
        let reply =
            wait(py, self.0.get()?.lease(pass, held, clock))?.map_err(|error| exception(py, error))?;
        Ok((reply.leased.map(|leased| (leased.partition, leased.offset)), reply.pass_finished))
    }

    /// `seen` has each partition's name, first offset and end, and `unavailable` the names of partitions without them.
    /// `incremental` has the fields of `IncrementalSync`.
    #[allow(clippy::too_many_arguments)]
    fn sync(
        &self,
        py: Python<'_>,
        fingerprint: u64,
        clock: u64,
        removals: u64,
        seen: Vec<(String, u64, u64)>,
        gone: Vec<u32>,
        unavailable: Vec<String>,
        returned: Vec<u32>,
        held_back: u64,
        incremental: (u64, u64, bool, bool),
    ) -> PyResult<Reply> {
        let (token, listed, may_shrink, omits_firsts) = incremental;
        let incremental = Some(IncrementalSync { token, listed, may_shrink, omits_firsts });
        let listed = seen.into_iter().map(|(name, first, end)| SourcePartition {
            name,
            first,
            end,
            unavailable: false,
        });
        let unlisted =
            unavailable.into_iter().map(|name| SourcePartition { name, first: 0, end: 0, unavailable: true });
        let seen = listed.chain(unlisted).collect();
        let request = SyncStreamRequest {
            worker: None,
            clock,
            fingerprint,
            removals,
            seen,
            gone,
            returned,
            wants_all: token == 0,
            incremental,
            held_back,
        };
        let reply = wait(py, self.0.get()?.sync(request))?.map_err(|error| exception(py, error))?;
        let (held, open, forgotten) = (tuples(reply.held), tuples(reply.open), tuples(reply.forgotten));
        let changes = reply.changes.unwrap_or_default();
        Ok((
            reply.removals,
            held,
            reply.keeps_fingerprints,
            open,
            forgotten,
            changes.token,
            changes.continues,
            changes.has_more,
            changes.closed,
            changes.dropped,
        ))
    }

    /// Whether another worker or a checkpoint waits for the tick at `clock`. Returns false after `seconds`, or 3 at most.
    fn await_demand(&self, py: Python<'_>, clock: u64, seconds: f64) -> PyResult<bool> {
        let (streams, wait) =
            (self.0.get()?.clone(), Duration::try_from_secs_f64(seconds).unwrap_or_default());
        wait_apart(py, async move { streams.await_demand(clock, wait).await })
    }
}
