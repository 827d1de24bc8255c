//! The gradient exchange of `distributed="sharded"`, without the GIL: lays out the rows for the ranks that own them, and sums
//! what a rank receives.
//!
//! A record is a row of 32-bit words: two for the id, one for the table, and then the gradient.

use std::ops::Range;

use numpy::{PyArray1, PyReadonlyArray2};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use rustc_hash::FxHashMap;

use crate::lookups::{add, distinct};
use crate::parts::{Floats, Ids, Rows};
use crate::statistics::Statistics;

/// The words of a record before its gradient.
const HEAD: usize = 3;

/// A table's position among those of its dim, ids, and their rows.
type OwnedPart<'py> = (u32, Ids<'py>, Floats<'py>);
/// The distinct ids of a table, and their means followed by a row of zeros.
type Mean<'py> = (Bound<'py, PyArray1<u64>>, Rows<'py>);

struct Part<'a> {
    table: u32,
    dim: usize,
    ids: &'a [u64],
    rows: &'a [f32],
}

impl<'a> Part<'a> {
    fn new((table, ids, rows): &'a OwnedPart<'_>, dim: usize) -> PyResult<Self> {
        let (ids, rows) = (ids.as_slice()?, rows.as_slice()?);
        if dim == 0 || rows.len() != ids.len() * dim {
            return Err(PyValueError::new_err(format!(
                "{} values for {} rows of {dim}",
                rows.len(),
                ids.len()
            )));
        }
        Ok(Part { table: *table, dim, ids, rows })
    }

    fn iter(&self) -> impl Iterator<Item = (u64, &'a [f32])> + use<'a> {
        self.ids.iter().copied().zip(self.rows.chunks_exact(self.dim))
    }
}

fn owner(id: u64, ranks: usize) -> usize {
    (((id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) * ranks as u64) >> 32) as usize
}

/// For one rank after another: its records of each group, and its row of `tails`. Also counts the records by rank and group.
fn split(groups: &[Vec<Part<'_>>], ranks: usize, tails: &[f32]) -> (Vec<f32>, Vec<usize>) {
    let cell = |id: u64, group: usize| owner(id, ranks) * groups.len() + group;
    let (mut counts, mut length) = (vec![0; ranks * groups.len()], tails.len());
    for (group, parts) in groups.iter().enumerate() {
        for part in parts {
            part.ids.iter().for_each(|id| counts[cell(*id, group)] += 1);
            length += part.ids.len() * (HEAD + part.dim);
        }
    }
    // With the rows in order first, the message is written once and sequentially.
    let mut cells: Vec<Vec<_>> = counts.iter().map(|count| Vec::with_capacity(*count)).collect();
    for (group, parts) in groups.iter().enumerate() {
        for part in parts {
            part.iter().for_each(|(id, row)| cells[cell(id, group)].push((id, part.table, row)));
        }
    }
    let (mut words, tail) = (Vec::with_capacity(length), tails.len() / ranks);
    for rank in 0..ranks {
        for &(id, table, row) in cells[rank * groups.len()..][..groups.len()].iter().flatten() {
            let (low, high) = (f32::from_bits(id as u32), f32::from_bits((id >> 32) as u32));
            words.extend_from_slice(&[low, high, f32::from_bits(table)]);
            words.extend_from_slice(row);
        }
        words.extend_from_slice(&tails[rank * tail..][..tail]);
    }
    (words, counts)
}

/// The rows of one table to be summed: those of the earlier mean, and then those of each rank.
#[derive(Clone, Default)]
struct Terms<'a> {
    ids: Vec<u64>,
    rows: Vec<&'a [f32]>,
    /// Where the earlier mean's rows end, and then each rank's.
    ends: Vec<usize>,
}

/// Sorts rows by table. `None` if a record names no table.
fn by_table<'a>(
    held: &[Part<'a>],
    received: &[&'a [f32]],
    tables: usize,
    dim: usize,
) -> Option<Vec<Terms<'a>>> {
    let mut all = vec![Terms::default(); tables];
    let end_source =
        |all: &mut [Terms<'_>]| all.iter_mut().for_each(|terms| terms.ends.push(terms.ids.len()));
    for part in held {
        let terms = all.get_mut(part.table as usize)?;
        terms.ids.extend(part.ids);
        terms.rows.extend(part.rows.chunks_exact(dim));
    }
    end_source(&mut all);
    for records in received {
        for record in records.chunks_exact(HEAD + dim) {
            let terms = all.get_mut(record[2].to_bits() as usize)?;
            terms.ids.push(u64::from(record[0].to_bits()) | u64::from(record[1].to_bits()) << 32);
            terms.rows.push(&record[HEAD..]);
        }
        end_source(&mut all);
    }
    Some(all)
}

/// Adds the mean of `terms` to `means`. `places` has the row of each term there.
///
/// The arithmetic is that of the ranks without sharding. If some table `has_held` rows, a rank's gradients are first added to
/// them. Each result is divided by the number of ranks, and the quotients are added in rank order.
#[multiversion::multiversion(targets("x86_64+avx2"))]
fn add_mean(means: &mut [f32], terms: &Terms<'_>, places: &[i64], dim: usize, has_held: bool) {
    let ranks = (terms.ends.len() - 1) as f32;
    let rows = |range: Range<usize>| range.map(|at| (places[at] as usize * dim, terms.rows[at]));
    if !has_held {
        for (place, row) in rows(0..places.len()) {
            add_quotients(&mut means[place..][..dim], row, ranks);
        }
        return;
    }
    let mut held = vec![0.0; means.len()];
    rows(0..terms.ends[0]).for_each(|(place, row)| add(&mut held[place..][..dim], row));
    let mut own = held.clone();
    for &[start, end] in terms.ends.array_windows() {
        rows(start..end).for_each(|(place, row)| add(&mut own[place..][..dim], row));
        add_quotients(means, &own, ranks);
        for (place, _) in rows(start..end) {
            own[place..][..dim].copy_from_slice(&held[place..][..dim]);
        }
    }
}

#[inline(always)]
fn add_quotients(sums: &mut [f32], values: &[f32], divisor: f32) {
    sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value / divisor);
}

/// See the module.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct Records;

#[pymethods]
impl Records {
    /// The rank that owns each id.
    #[staticmethod]
    fn owners<'py>(py: Python<'py>, ids: Ids<'py>, ranks: usize) -> Bound<'py, PyArray1<usize>> {
        PyArray1::from_iter(py, ids.as_array().iter().map(|id| owner(*id, ranks)))
    }

    /// The message to all ranks, and the number of records by rank and group. A group is a dim and its parts. `tails` has a
    /// row for each rank, which follows its records.
    #[staticmethod]
    fn split<'py>(
        py: Python<'py>,
        groups: Vec<(usize, Vec<OwnedPart<'py>>)>,
        tails: PyReadonlyArray2<'py, f32>,
    ) -> PyResult<(Rows<'py>, Bound<'py, PyArray1<usize>>)> {
        let mut all = Vec::with_capacity(groups.len());
        for (dim, parts) in &groups {
            all.push(parts.iter().map(|part| Part::new(part, *dim)).collect::<PyResult<_>>()?);
        }
        let (ranks, tails) = (tails.as_array().nrows(), tails.as_slice()?);
        let (words, counts) = py.detach(|| split(&all, ranks, tails));
        Ok((PyArray1::from_vec(py, words), PyArray1::from_vec(py, counts)))
    }

    /// The mean of each table of one dim, and its [`Statistics`]. `spans` says where each rank's records start and end in
    /// `received`. `held` is the earlier mean.
    #[staticmethod]
    fn average<'py>(
        py: Python<'py>,
        received: Floats<'py>,
        spans: Vec<[usize; 2]>,
        held: Vec<OwnedPart<'py>>,
        shape: (usize, usize),
        order: f64,
    ) -> PyResult<(Vec<Mean<'py>>, Bound<'py, PyArray1<f64>>)> {
        let ((tables, dim), words) = (shape, received.as_slice()?);
        let damaged = || PyValueError::new_err("a rank sent gradients that do not fit this rank's tables");
        let held = held.iter().map(|part| Part::new(part, dim)).collect::<PyResult<Vec<_>>>()?;
        let received: Option<Vec<_>> = spans.iter().map(|[start, end]| words.get(*start..*end)).collect();
        let (received, has_held) =
            (received.ok_or_else(damaged)?, held.iter().any(|part| !part.ids.is_empty()));
        let (mut seen, mut statistics) = (FxHashMap::default(), Vec::new());
        let mean = |terms: Terms<'_>| {
            let (ids, places) = distinct(&terms.ids, &mut seen);
            let mut means = vec![0.0; (ids.len() + 1) * dim];
            add_mean(&mut means, &terms, &places, dim, has_held);
            statistics.extend(Statistics::of(&means, dim, order).columns());
            (Vec::from_iter(ids.into_iter().map(i64::cast_unsigned)), means)
        };
        let means: Option<Vec<_>> =
            py.detach(|| Some(by_table(&held, &received, tables, dim)?.into_iter().map(mean).collect()));
        let arrays = |(ids, means)| (PyArray1::from_vec(py, ids), PyArray1::from_vec(py, means));
        Ok((means.ok_or_else(damaged)?.into_iter().map(arrays).collect(), PyArray1::from_vec(py, statistics)))
    }
}
