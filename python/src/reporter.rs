//! A worker's reports, as the Python half makes them.

use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::process_bound::ProcessBound;
use crate::runtime::wait_apart;

/// In a forked child it does nothing.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct Reporter(pub(crate) ProcessBound<evershard::report::Reporter>);

impl Reporter {
    fn send(&self, py: Python<'_>, skipped_batches: u64, end: String) -> PyResult<()> {
        let Ok(reporter) = self.0.get().cloned() else { return Ok(()) };
        wait_apart(py, async move {
            reporter.send(skipped_batches, &end).await;
            Ok(())
        })
    }
}

#[pymethods]
impl Reporter {
    fn set(&self, progress: u64, busy_seconds: f64) {
        if let Ok(reporter) = self.0.get() {
            reporter.set(progress, (busy_seconds * 1e6) as u64);
        }
    }

    fn skipping(&self, py: Python<'_>, batches: u64) -> PyResult<()> {
        self.send(py, batches, String::new())
    }

    fn repeated(&self, py: Python<'_>, is_equal: bool) -> PyResult<()> {
        let Ok(reporter) = self.0.get().cloned() else { return Ok(()) };
        wait_apart(py, async move {
            reporter.repeated(is_equal).await;
            Ok(())
        })
    }

    fn end(&self, text: &Bound<'_, PyString>) -> PyResult<()> {
        self.send(text.py(), 0, text.to_string_lossy().into_owned())
    }
}

/// Reports for the worker with this rank and epoch.
pub(crate) async fn report_end(client: &evershard::Client, job: &str, (rank, epoch): (u32, u64), text: &str) {
    if let Some(reporter) = evershard::report::Reporter::on_behalf(client, job, rank, epoch).await {
        reporter.send(0, text).await;
    }
}
