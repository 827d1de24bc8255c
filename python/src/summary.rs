//! Reductions of rows on the servers.

use evershard::Summary;
use evershard_proto::v1::Statistic;
use numpy::PyArray1;
use pyo3::prelude::*;

use crate::errors::{InvalidArgument, exception};
use crate::parts::Ids;
use crate::runtime::wait;
use crate::table_handle::TableHandle;

/// As [`evershard::Table::summarize`].
#[pyfunction(name = "_summarize")]
pub(crate) fn summarize<'py>(
    py: Python<'py>,
    table: &TableHandle,
    ids: Ids<'py>,
    statistic: &str,
    by_row: bool,
) -> PyResult<Option<Bound<'py, PyArray1<f64>>>> {
    let statistic = match statistic {
        "sum" => Statistic::Sum,
        "squares" => Statistic::SumOfSquares,
        "amin" => Statistic::Min,
        "amax" => Statistic::Max,
        other => return Err(InvalidArgument::new_err(format!("there is no statistic {other:?}"))),
    };
    let values = wait(py, table.table()?.summarize(ids.as_slice()?, Summary { statistic, by_row }))?;
    Ok(values.map_err(|error| exception(py, error))?.map(|values| PyArray1::from_vec(py, values)))
}
