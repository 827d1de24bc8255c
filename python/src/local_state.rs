//! The record of a job's local state, as the Python half holds it.

use std::sync::Arc;
use std::time::Duration;

use evershard::local_state::{LocalState, LocalStates};
use evershard::mirror::Mirror;
use evershard::rewriting;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use tokio::sync::watch;

use crate::connection::Connection;
use crate::errors::exception;
use crate::mirror::MirrorHandle;
use crate::process_bound::ProcessBound;
use crate::runtime::{wait, wait_apart};

/// The longest single call of [`LocalStateHandle::wait_until_wanted`].
const WATCH_FOR: Duration = Duration::from_secs(3);

/// A record's version, whether it is shared, and its opaque part.
type Record<'py> = (u64, bool, Bound<'py, PyBytes>);

/// Calls on behalf of one worker.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct LocalStateHandle {
    states: ProcessBound<LocalStates>,
    is_stopped: Arc<watch::Sender<bool>>,
}

impl LocalStateHandle {
    pub(crate) fn new(states: LocalStates) -> Self {
        LocalStateHandle { states: ProcessBound::new(states), is_stopped: Arc::default() }
    }
}

#[pymethods]
impl LocalStateHandle {
    /// The clock of a rank, and its record if there is one.
    fn get<'py>(&self, py: Python<'py>, rank: u32) -> PyResult<(u64, Option<Record<'py>>)> {
        let reply = wait(py, self.states.get()?.watch(rank, Duration::ZERO))?;
        let reply = reply.map_err(|error| exception(py, error))?;
        Ok((reply.clock, reply.state.map(|it| (it.version, it.shared, PyBytes::new(py, &it.record)))))
    }

    fn set(
        &self,
        py: Python<'_>,
        place: (u32, bool, String),
        version: u64,
        clocks: Vec<u64>,
        record: &[u8],
    ) -> PyResult<()> {
        let (rank, shared, table) = place;
        let state =
            LocalState { rank, shared, version, clocks, record: record.to_vec().into(), table, epoch: 0 };
        wait(py, self.states.get()?.set(state))?.map_err(|error| exception(py, error))
    }

    /// Whether a checkpoint waits for the rank's state. Returns false after a few seconds, and at once after `stop()`.
    fn wait_until_wanted(&self, py: Python<'_>, rank: u32) -> PyResult<bool> {
        let (states, mut is_stopped) = (self.states.get()?.clone(), self.is_stopped.subscribe());
        wait_apart(py, async move {
            tokio::select! {
                watched = states.watch(rank, WATCH_FOR) => watched.map(|watched| watched.wanted),
                _ = is_stopped.wait_for(|is_stopped| *is_stopped) => Ok(false),
            }
        })
    }

    fn has_schedule(&self, py: Python<'_>) -> PyResult<bool> {
        let reply = wait(py, self.states.get()?.watch(0, Duration::ZERO))?;
        Ok(reply.map_err(|error| exception(py, error))?.is_scheduled)
    }

    fn mirror(&self, connection: &Connection, rank: u32, has_index: bool) -> PyResult<MirrorHandle> {
        let mirror = Mirror::new(connection.client.get()?.clone(), self.states.get()?, rank, has_index);
        Ok(MirrorHandle(ProcessBound::new(Arc::new(mirror))))
    }

    fn after_fencing(&self) -> PyResult<Self> {
        Ok(Self::new(self.states.get()?.after_fencing()))
    }

    /// Whether the job is going to be saved, whether it is saved already, and the last failure if there is one.
    fn keep_recovery_points(
        &self,
        py: Python<'_>,
        tables: Vec<String>,
        seconds: f64,
    ) -> PyResult<(bool, bool, String)> {
        let limit = Duration::try_from_secs_f64(seconds).unwrap_or_default();
        let status = wait(py, evershard::runs::keep_recovery_points(self.states.get()?, tables, limit))?;
        let status = status.map_err(|error| exception(py, error))?;
        Ok((status.is_scheduled, status.is_saved, status.failure))
    }

    #[pyo3(signature = (tables, is_automatic = false))]
    fn restore_job(&self, py: Python<'_>, tables: Vec<String>, is_automatic: bool) -> PyResult<String> {
        wait(py, self.states.get()?.restore_job(tables, is_automatic))?.map_err(|error| exception(py, error))
    }

    fn replace_at_tick(
        &self,
        py: Python<'_>,
        clock: u64,
        names: Vec<String>,
        dropped: Vec<String>,
    ) -> PyResult<()> {
        wait(py, rewriting::replace_at_tick(self.states.get()?, clock, names, dropped))?
            .map_err(|error| exception(py, error))
    }

    fn await_replacement(&self, py: Python<'_>) -> PyResult<()> {
        wait(py, rewriting::await_replacement(self.states.get()?))?.map_err(|error| exception(py, error))
    }

    fn stop(&self) {
        self.is_stopped.send_replace(true);
    }
}
