//! Checkpoints and schedules, to and from Python values.
//!
//! Not here: asking for them (`connection`).

use evershard::{CheckpointDone, CheckpointSchedule, Error, Job, RestoreDone, Retention};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList};

/// A checkpoint that is there.
pub(crate) fn created<'py>(py: Python<'py>, done: &CheckpointDone) -> PyResult<Bound<'py, PyDict>> {
    let all = PyDict::new(py);
    all.set_item("name", &done.name)?;
    all.set_item("bytes_total", done.bytes_total)?;
    all.set_item("bytes_added", done.bytes_added)?;
    all.set_item("hold_ms", done.hold_ms)?;
    all.set_item("wait_ms", done.wait_ms)?;
    if !done.incomplete.is_empty() {
        all.set_item("incomplete", &done.incomplete)?;
    }
    Ok(all)
}

/// A restore that is done.
pub(crate) fn restored<'py>(py: Python<'py>, done: &RestoreDone) -> PyResult<Bound<'py, PyDict>> {
    let all = PyDict::new(py);
    all.set_item("name", &done.name)?;
    all.set_item("shards", done.shards)?;
    all.set_item("rows", done.rows)?;
    all.set_item("bytes", done.bytes)?;
    let tables = PyList::empty(py);
    for table in &done.tables {
        let one = PyDict::new(py);
        one.set_item("name", &table.name)?;
        one.set_item("rows", table.rows)?;
        one.set_item("digest", &table.digest)?;
        tables.append(one)?;
    }
    all.set_item("tables", tables)?;
    all.set_item("jobs", &done.jobs)?;
    if !done.incomplete.is_empty() {
        all.set_item("incomplete", &done.incomplete)?;
    }
    if !done.deleted_runs.is_empty() {
        all.set_item("deleted_runs", &done.deleted_runs)?;
    }
    Ok(all)
}

pub(crate) async fn schedule(
    job: &Job,
    (url, every_ms, every_steps, keep_last): (String, u64, u64, u32),
    (keep_hourly, keep_daily, prune_archive): (u32, u32, bool),
) -> Result<(), Error> {
    let schedule = CheckpointSchedule { url, every_ms, every_steps, keep_last };
    job.set_checkpoints_with(schedule, Retention { keep_hourly, keep_daily, prune_archive }).await
}
