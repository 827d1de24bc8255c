//! Pulls and pushes of several tables and tensors at once.

use evershard::PushOptions;
use numpy::{PyArrayMethods, PyReadwriteArray1};
use pyo3::prelude::*;

use crate::connecting::Connection;
use crate::parts::{Ids, OwnedPull, OwnedPush, Rows, push_parts};
use crate::pending::PendingPush;

pub(crate) fn pull<'py>(
    py: Python<'py>,
    connection: &Connection,
    requests: &[OwnedPull<'py>],
) -> PyResult<Vec<Rows<'py>>> {
    let client = connection.client.get()?;
    let results: Vec<Rows<'py>> =
        requests.iter().map(|request| request.target(py)).collect::<PyResult<_>>()?;
    let mut targets: Vec<PyReadwriteArray1<'py, f32>> =
        results.iter().map(PyArrayMethods::try_readwrite).collect::<Result<_, _>>()?;
    // A tensor is copied out block by block, between I/O events, whatever its size.
    let sparse = requests.iter().zip(&targets).filter(|(request, _)| matches!(request, OwnedPull::Rows(..)));
    let floats = sparse.map(|(_, target)| target.as_array().len()).sum();
    let mut parts = Vec::with_capacity(requests.len());
    for (request, target) in requests.iter().zip(&mut targets) {
        parts.push(request.part(target.as_slice_mut()?)?);
    }
    connection.transfer(py, floats, client.pull_parts(&mut parts))?;
    drop(parts);
    drop(targets);
    Ok(results)
}

pub(crate) fn push(
    py: Python<'_>,
    connection: &Connection,
    items: &[OwnedPush<'_>],
    lr: Option<f32>,
) -> PyResult<()> {
    let client = connection.client.get()?;
    let parts = push_parts(items)?;
    let options = PushOptions { lr, ..PushOptions::default() };
    let floats = items.iter().map(OwnedPush::floats).sum();
    connection
        .transfer(py, floats, async { client.push_parts_begin(&parts, options).await?.wait().await })
        .map(|_| ())
}

pub(crate) fn begin_push<'py>(
    py: Python<'py>,
    connection: &Connection,
    groups: &[(Vec<OwnedPush<'py>>, Option<f32>)],
    urgent: &[(u32, Ids<'py>)],
) -> PyResult<PendingPush> {
    let mut first = std::collections::BTreeMap::<_, Vec<_>>::new();
    for (table, ids) in urgent {
        first.entry(*table).or_default().extend(ids.as_slice()?);
    }
    let client = connection.client.get()?;
    let mut parts = Vec::with_capacity(groups.len());
    for (items, lr) in groups {
        parts.push((push_parts(items)?, PushOptions { lr: *lr, ..PushOptions::default() }));
    }
    PendingPush::new(connection.run(py, client.push_staged_begin(&parts, &first))?)
}
