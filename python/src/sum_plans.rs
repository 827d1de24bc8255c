//! Plans how an accelerator adds the gradients of many tables by id, in an order that depends on nothing else.
//!
//! The terms are the rows of one matrix. They are first added in *runs*, so that a frequent id does not occupy one thread for
//! long. Each id's runs are then added.

use numpy::{PyArray1, PyReadonlyArray1};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::parts::Ids;

const RUN: usize = 128;
/// In place of the position of a term's sum.
const SKIPPED: u32 = u32::MAX;

type Given<'py> = (Ids<'py>, Option<PyReadonlyArray1<'py, i64>>, Option<usize>);
type Indices<'py> = Bound<'py, PyArray1<i32>>;
type Planned<'py> = (Vec<Bound<'py, PyArray1<u64>>>, Indices<'py>, Indices<'py>, Indices<'py>);

/// Consecutive terms of one table.
struct Part<'a> {
    /// Distinct.
    ids: &'a [u64],
    /// For each term, its id's position. A term beyond the ids is left out. `None`: each id has one term.
    inverse: Option<&'a [i64]>,
    /// The position of an id that is left out.
    padding: Option<usize>,
}

#[derive(Default)]
struct Plan {
    /// Of each table's sums.
    ids: Vec<Vec<u64>>,
    /// The terms, by sum.
    order: Vec<i32>,
    /// Where each run starts in `order`, and where each sum starts among the runs. Both end with their total.
    runs: Vec<i32>,
    sums: Vec<i32>,
}

/// The table's ids, and for each part the position of its ids among them.
fn union(parts: &[Part<'_>]) -> (Vec<u64>, Vec<Vec<u32>>) {
    let mut positions = Vec::from_iter(parts.iter().map(|part| vec![SKIPPED; part.ids.len()]));
    let mut all = Vec::with_capacity(parts.iter().map(|part| part.ids.len()).sum());
    for (number, part) in parts.iter().enumerate() {
        let kept = part.ids.iter().enumerate().filter(|(at, _)| Some(*at) != part.padding);
        all.extend(kept.map(|(at, id)| (id.cast_signed(), number as u32, at as u32)));
    }
    // The stable sort merges the parts' sorted runs.
    all.sort_by_key(|(id, ..)| *id);
    let mut ids = Vec::with_capacity(all.len());
    for (id, part, at) in all {
        if ids.last() != Some(&id.cast_unsigned()) {
            ids.push(id.cast_unsigned());
        }
        positions[part as usize][at as usize] = ids.len() as u32 - 1;
    }
    (ids, positions)
}

fn plan(tables: &[Vec<Part<'_>>]) -> Plan {
    let mut plan = Plan::default();
    let mut first_term = 0;
    for parts in tables {
        let (ids, positions) = union(parts);
        let mut sum_of = Vec::new();
        for (part, positions) in parts.iter().zip(&positions) {
            let position = |at: &i64| positions.get(*at as usize).copied().unwrap_or(SKIPPED);
            match part.inverse {
                Some(inverse) => sum_of.extend(inverse.iter().map(position)),
                None => sum_of.extend(positions),
            }
        }
        let mut next = vec![0; ids.len()];
        sum_of.iter().filter(|sum| **sum != SKIPPED).for_each(|sum| next[*sum as usize] += 1);
        let mut end = plan.order.len();
        for next in &mut next {
            let start = end;
            end += std::mem::replace(next, start);
            plan.sums.push(plan.runs.len() as i32);
            plan.runs.extend((start..end.max(start + 1)).step_by(RUN).map(|at| at as i32));
        }
        plan.order.resize(end, 0);
        for (term, sum) in (first_term..).zip(&sum_of).filter(|(_, sum)| **sum != SKIPPED) {
            plan.order[next[*sum as usize]] = term;
            next[*sum as usize] += 1;
        }
        first_term += sum_of.len() as i32;
        plan.ids.push(ids);
    }
    plan.sums.push(plan.runs.len() as i32);
    plan.runs.push(plan.order.len() as i32);
    plan
}

/// Each table has its parts: ids, inverse and padding.
#[pyfunction]
pub(crate) fn plan_sums<'py>(py: Python<'py>, tables: Vec<Vec<Given<'py>>>) -> PyResult<Planned<'py>> {
    let mut all = Vec::with_capacity(tables.len());
    let mut terms = 0;
    for given in &tables {
        let parts = all.push_mut(Vec::with_capacity(given.len()));
        for (ids, inverse, padding) in given {
            let inverse = inverse.as_ref().map(PyReadonlyArray1::as_slice).transpose()?;
            let ids = ids.as_slice()?;
            terms += inverse.map_or(ids.len(), <[i64]>::len);
            parts.push(Part { ids, inverse, padding: *padding });
        }
    }
    if i32::try_from(terms).is_err() {
        return Err(PyValueError::new_err(format!(
            "cannot add {terms} gradients at once: use smaller batches"
        )));
    }
    let Plan { ids, order, runs, sums } = py.detach(|| plan(&all));
    let [order, runs, sums] = [order, runs, sums].map(|indices| PyArray1::from_vec(py, indices));
    Ok((ids.into_iter().map(|ids| PyArray1::from_vec(py, ids)).collect(), order, runs, sums))
}
