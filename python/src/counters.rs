//! A client's counters as a Python dict.

use evershard::Client;
use pyo3::prelude::*;
use pyo3::types::PyDict;

/// See `Cluster.stats` for the shape.
pub(crate) fn describe<'py>(
    py: Python<'py>,
    client: &Client,
    reset_gap: bool,
) -> PyResult<Bound<'py, PyDict>> {
    let stats = client.stats(reset_gap);
    let all = PyDict::new(py);
    all.set_item("messages_acked", stats.messages_acked)?;
    all.set_item("rows_pushed", stats.rows_pushed)?;
    all.set_item("rows_pulled", stats.rows_pulled)?;
    all.set_item("retries", stats.retries)?;
    all.set_item("longest_gap_us", stats.longest_gap_us)?;
    Ok(all)
}
