//! The partitions of a job's stream, as the Python half holds them.

use std::time::Duration;

use evershard::streams::{SourcePartition, Streams, SyncStreamRequest};
use pyo3::prelude::*;

use crate::errors::exception;
use crate::process_bound::ProcessBound;
use crate::runtime::{wait, wait_apart};

/// A partition's number, name, offset and end, and whether it is due to another worker.
type Held = (u32, String, u64, u64, bool);

/// Calls on behalf of one worker.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct StreamHandle(pub(crate) ProcessBound<Streams>);

#[pymethods]
impl StreamHandle {
    /// `seen` has each partition's name, first offset and end. Returns the count of removals, and what the worker holds.
    fn sync(
        &self,
        py: Python<'_>,
        fingerprint: u64,
        clock: u64,
        removals: u64,
        seen: Vec<(String, u64, u64)>,
        gone: Vec<u32>,
    ) -> PyResult<(u64, Vec<Held>)> {
        let seen = seen.into_iter().map(|(name, first, end)| SourcePartition { name, first, end }).collect();
        let request = SyncStreamRequest { worker: None, clock, fingerprint, removals, seen, gone };
        let reply = wait(py, self.0.get()?.sync(request))?.map_err(|error| exception(py, error))?;
        let held = reply.held.into_iter().map(|it| (it.partition, it.name, it.offset, it.end, it.surplus));
        Ok((reply.removals, held.collect()))
    }

    /// Whether another worker or a checkpoint waits for the tick at `clock`. Returns false after `seconds`, or 3 at most.
    fn await_demand(&self, py: Python<'_>, clock: u64, seconds: f64) -> PyResult<bool> {
        let (streams, wait) =
            (self.0.get()?.clone(), Duration::try_from_secs_f64(seconds).unwrap_or_default());
        wait_apart(py, async move { streams.await_demand(clock, wait).await })
    }
}
