//! Rules about runs that the Python half shares with `evershardctl`.

use pyo3::prelude::*;

/// See [`evershard_proto::run::shared_table`].
#[pyfunction(name = "_shared_table")]
pub(crate) fn shared_table(
    run: &str,
    own: Vec<String>,
    jobs: Vec<(String, Option<Vec<String>>)>,
) -> Option<(String, String)> {
    evershard_proto::run::shared_table(run, &own, &jobs).map(|(table, job)| (table.into(), job.into()))
}
