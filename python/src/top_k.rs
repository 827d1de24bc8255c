//! Top-k search, with arrays for results.

use evershard::{Metric, TopKOptions};
use numpy::PyArray1;
use pyo3::prelude::*;

use crate::errors::{InvalidArgument, exception};
use crate::parts::{Floats, Ids, Rows, consistency_of};
use crate::runtime::wait;
use crate::table_handle::TableHandle;

/// Ids and scores, `k` per query. Places without a match have the highest id and NaN.
#[pyfunction(name = "_top_k")]
pub(crate) fn top_k<'py>(
    py: Python<'py>,
    table: &TableHandle,
    queries: Floats<'py>,
    k: u32,
    metric: &str,
    exclude: Vec<Ids<'py>>,
    terms: (String, u32, Option<u64>),
) -> PyResult<(Bound<'py, PyArray1<u64>>, Rows<'py>)> {
    let metric = match metric {
        "dot" => Metric::Dot,
        "cosine" => Metric::Cosine,
        "l2" => Metric::L2,
        other => {
            return Err(InvalidArgument::new_err(format!("metric must be dot, cosine or l2, not {other:?}")));
        }
    };
    let exclude = &exclude.iter().map(Ids::as_slice).collect::<Result<Vec<_>, _>>()?;
    let options = TopKOptions {
        metric,
        exclude,
        consistency: consistency_of(&terms.0)?,
        max_staleness_ms: terms.1,
        node: terms.2,
    };
    let found = wait(py, table.table()?.top_k(queries.as_slice()?, k, options))?;
    let (mut ids, mut scores) = (Vec::new(), Vec::new());
    for matches in found.map_err(|error| exception(py, error))? {
        let end = ids.len() + k as usize;
        ids.extend(matches.ids);
        scores.extend(matches.scores.iter().map(|score| *score as f32));
        ids.resize(end, u64::MAX);
        scores.resize(end, f32::NAN);
    }
    Ok((PyArray1::from_vec(py, ids), PyArray1::from_vec(py, scores)))
}
