//! Changes the optimizers of several tables and tensors at the same time.

use evershard::{Error, ErrorKind};
use futures_util::stream::{self, StreamExt};
use pyo3::prelude::*;

use crate::definitions::{Kind, optimizer_of};
use crate::parts::Weights;

const AT_ONCE: usize = 32;

/// All calls have ended when the result has. If it `is_lenient`, a dropped table is no error.
pub(crate) fn set_all(
    rules: &[(Weights, Kind)],
    is_lenient: bool,
) -> PyResult<impl Future<Output = Result<(), Error>> + Send> {
    let mut calls = Vec::new();
    for (weights, optimizer) in rules {
        calls.push(weights.table()?.set_optimizer(optimizer_of(optimizer)?));
    }
    let counts = move |error: &Error| !(is_lenient && error.kind() == ErrorKind::UnknownTable);
    Ok(async move {
        let results: Vec<_> = stream::iter(calls).buffered(AT_ONCE).collect().await;
        results.into_iter().filter_map(Result::err).find(counts).map_or(Ok(()), Err)
    })
}
