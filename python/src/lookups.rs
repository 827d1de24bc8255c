//! The arithmetic of embedding lookups, for many tables per call and without the GIL.
//!
//! Sums run in the order of the ids, so results do not depend on the machine. Buffers come from this module's allocator,
//! which reuses them from step to step.

use numpy::ndarray::ArrayView2;
use numpy::{PyArray1, PyReadonlyArray1, PyReadonlyArray2, PyReadwriteArray1};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use rustc_hash::FxHashMap;

use crate::parts::{Floats, Ids, Rows};

/// That of PyTorch's own tensors. The rounding of a matrix product can depend on it.
const ALIGNMENT: usize = 64;

/// A buffer, and where the outputs start in it.
pub(crate) type Pooled = (Vec<f32>, usize);
type Integers<'py> = Bound<'py, PyArray1<i64>>;
type Sum<'py> = (Bound<'py, PyArray1<u64>>, Rows<'py>);

/// How the outputs of one lookup are made from its distinct rows.
#[derive(FromPyObject)]
pub(crate) struct OwnedPooling<'py> {
    inverse: PyReadonlyArray1<'py, i64>,
    bounds: Option<PyReadonlyArray1<'py, i64>>,
    is_mean: bool,
    skipped: Option<i64>,
    dim: usize,
    rows: usize,
}

impl OwnedPooling<'_> {
    fn borrowed(&self) -> PyResult<Pooling<'_>> {
        let OwnedPooling { is_mean, skipped, dim, rows, .. } = *self;
        let bounds = self.bounds.as_ref().map(PyReadonlyArray1::as_slice).transpose()?;
        Ok(Pooling { inverse: self.inverse.as_slice()?, bounds, is_mean, skipped, dim, rows })
    }

    /// [`Pooling::pool`] for another thread. The lookup must have no bags.
    pub(crate) fn detached(&self) -> PyResult<impl FnOnce(&[f32]) -> Pooled + Send + use<>> {
        let OwnedPooling { skipped, dim, rows, .. } = *self;
        let inverse = self.inverse.as_slice()?.to_vec();
        Ok(move |values: &[f32]| {
            Pooling { inverse: &inverse, bounds: None, is_mean: false, skipped, dim, rows }.pool(values)
        })
    }
}

struct Pooling<'a> {
    /// The row of each id.
    inverse: &'a [i64],
    /// Where each bag starts in `inverse`, and where the last one ends. `None`: each id has its own output.
    bounds: Option<&'a [i64]>,
    is_mean: bool,
    /// The row that stands for padding.
    skipped: Option<i64>,
    dim: usize,
    rows: usize,
}

impl Pooling<'_> {
    /// Where the rows of an output start, in floats.
    #[inline(always)]
    fn places(&self, output: usize) -> impl Iterator<Item = usize> {
        let ids = match self.bounds {
            Some(bounds) => bounds[output] as usize..bounds[output + 1] as usize,
            None => output..output + 1,
        };
        self.inverse[ids].iter().filter(|row| Some(**row) != self.skipped).map(|row| *row as usize * self.dim)
    }

    #[inline(always)]
    fn divisor(&self, output: usize) -> Option<f32> {
        self.is_mean.then(|| self.places(output).count().max(1) as f32)
    }

    fn pool(&self, rows: &[f32]) -> Pooled {
        let count = self.bounds.map_or(self.inverse.len(), |bounds| bounds.len() - 1);
        let mut outputs = Vec::<f32>::with_capacity(count * self.dim + ALIGNMENT / 4);
        let start = outputs.as_ptr().align_offset(ALIGNMENT);
        outputs.resize(start, 0.0);
        for number in 0..count {
            let mut parts = self.places(number).map(|place| &rows[place..][..self.dim]);
            let at = outputs.len();
            match parts.next() {
                Some(first) => outputs.extend_from_slice(first),
                None => outputs.resize(at + self.dim, 0.0),
            }
            parts.for_each(|row| add(&mut outputs[at..], row));
            if let Some(divisor) = self.divisor(number) {
                outputs[at..].iter_mut().for_each(|value| *value /= divisor);
            }
        }
        (outputs, start)
    }

    fn fill(&self, rows: &[f32], outputs: &mut [f32]) {
        for (number, output) in outputs.chunks_exact_mut(self.dim).enumerate() {
            match self.places(number).next() {
                Some(place) => output.copy_from_slice(&rows[place..][..self.dim]),
                None => output.fill(0.0),
            }
        }
    }
}

/// The gradient of each lookup's rows.
#[multiversion::multiversion(targets("x86_64+avx2"))]
fn sum_gradients(lookups: &[(Pooling<'_>, ArrayView2<'_, f32>)]) -> Vec<Vec<f32>> {
    let mut all: Vec<_> = lookups.iter().map(|(pooling, _)| vec![0.0; pooling.rows * pooling.dim]).collect();
    let mut scaled = Vec::new();
    // The gradients are usually columns of one matrix. Taking the lookups in turns reads that matrix sequentially.
    let mut order: Vec<_> = lookups.iter().zip(&mut all).collect();
    order.sort_by_key(|((_, gradients), _)| gradients.as_ptr());
    for adjacent in
        order.chunk_by_mut(|(a, _), (b, _)| a.1.nrows() == b.1.nrows() && !a.1.is_standard_layout())
    {
        for number in 0..adjacent[0].0.1.nrows() {
            for ((pooling, gradients), sums) in adjacent.iter_mut() {
                let gradient = gradients.row(number);
                let gradient = match (gradient.to_slice(), pooling.divisor(number)) {
                    (Some(gradient), None) => gradient,
                    (_, divisor) => {
                        let factor = divisor.map_or(1.0, f32::recip);
                        scaled.clear();
                        scaled.extend(gradient.iter().map(|value| value * factor));
                        &scaled
                    }
                };
                for place in pooling.places(number) {
                    add(&mut sums[place..][..pooling.dim], gradient);
                }
            }
        }
    }
    all
}

/// Adds gradients by id, in the order of the parts. The ids ascend, and a row of zeros follows their sums.
#[multiversion::multiversion(targets("x86_64+avx2"))]
fn merge(parts: &[(&[u64], &[f32])], dim: usize) -> (Vec<u64>, Vec<f32>) {
    let mut terms: Vec<(u64, u32, u32)> = Vec::with_capacity(parts.iter().map(|(ids, _)| ids.len()).sum());
    for (part, (ids, _)) in parts.iter().enumerate() {
        terms.extend(ids.iter().enumerate().map(|(row, id)| (*id, part as u32, row as u32)));
    }
    // The stable sort merges the parts' sorted runs. The sums are then written once, and sequentially.
    terms.sort_by_key(|term| term.0);
    let ids: Vec<u64> = terms.chunk_by(|a, b| a.0 == b.0).map(|same| same[0].0).collect();
    let (mut sums, zeros) = (Vec::<f32>::with_capacity((ids.len() + 1) * dim), vec![0.0_f32; dim]);
    let row = |(_, part, at): (u64, u32, u32)| &parts[part as usize].1[at as usize * dim..][..dim];
    for same in terms.chunk_by(|a, b| a.0 == b.0) {
        // An id that the first part lacks starts from 0, which matters to the sign of a zero.
        let (start, is_in_first) = (sums.len(), same[0].1 == 0);
        sums.extend_from_slice(if is_in_first { row(same[0]) } else { zeros.as_slice() });
        for term in &same[usize::from(is_in_first)..] {
            add(&mut sums[start..], row(*term));
        }
    }
    sums.extend_from_slice(&zeros);
    (ids, sums)
}

#[inline(always)]
pub(crate) fn add(sum: &mut [f32], row: &[f32]) {
    sum.iter_mut().zip(row).for_each(|(sum, value)| *sum += value);
}

/// The distinct ids in ascending order as signed integers, and the position of each id among them.
pub(crate) fn distinct(ids: &[u64], seen: &mut FxHashMap<u64, usize>) -> (Vec<i64>, Vec<i64>) {
    seen.clear();
    let mut found = Vec::new();
    let number = |id: &u64| {
        *seen.entry(*id).or_insert_with(|| {
            found.push((*id as i64, found.len()));
            found.len() - 1
        }) as i64
    };
    let mut inverse: Vec<i64> = ids.iter().map(number).collect();
    found.sort_unstable_by_key(|(id, _)| *id);
    let mut positions = vec![0; found.len()];
    found.iter().zip(0..).for_each(|((_, number), position)| positions[*number] = position);
    inverse.iter_mut().for_each(|number| *number = positions[*number as usize]);
    (found.into_iter().map(|(id, _)| id).collect(), inverse)
}

/// See the module.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct Lookups;

#[pymethods]
impl Lookups {
    /// `numpy.unique(ids, return_inverse=True)` of each array.
    #[staticmethod]
    fn distinct<'py>(
        py: Python<'py>,
        arrays: Vec<Ids<'py>>,
    ) -> PyResult<Vec<(Integers<'py>, Integers<'py>)>> {
        let all = arrays.iter().map(Ids::as_slice).collect::<Result<Vec<_>, _>>()?;
        let mut seen = FxHashMap::default();
        let found: Vec<_> = py.detach(|| all.iter().map(|ids| distinct(ids, &mut seen)).collect());
        let array = |values| PyArray1::from_vec(py, values);
        Ok(found.into_iter().map(|(ids, inverse)| (array(ids), array(inverse))).collect())
    }

    /// The distinct ids of several gradients of one table, and their sums followed by a row of zeros.
    #[staticmethod]
    fn merge<'py>(py: Python<'py>, parts: Vec<(Ids<'py>, Floats<'py>)>, dim: usize) -> PyResult<Sum<'py>> {
        let mut all = Vec::with_capacity(parts.len());
        for (ids, rows) in &parts {
            let (ids, rows) = (ids.as_slice()?, rows.as_slice()?);
            if rows.len() != ids.len() * dim || u32::try_from(ids.len()).is_err() {
                let what = format!("cannot add {} values as {} rows of {dim}", rows.len(), ids.len());
                return Err(PyValueError::new_err(what));
            }
            all.push((ids, rows));
        }
        let (ids, sums) = py.detach(|| merge(&all, dim));
        Ok((PyArray1::from_vec(py, ids), PyArray1::from_vec(py, sums)))
    }

    /// The output of each lookup, given its rows: a buffer, and where the output starts in it.
    #[staticmethod]
    fn pool<'py>(
        py: Python<'py>,
        lookups: Vec<(OwnedPooling<'py>, Floats<'py>)>,
    ) -> PyResult<Vec<(Rows<'py>, usize)>> {
        let mut all = Vec::with_capacity(lookups.len());
        for (pooling, rows) in &lookups {
            all.push((pooling.borrowed()?, rows.as_slice()?));
        }
        let outputs: Vec<_> =
            py.detach(|| all.into_iter().map(|(pooling, rows)| pooling.pool(rows)).collect());
        Ok(outputs.into_iter().map(|(buffer, start)| (PyArray1::from_vec(py, buffer), start)).collect())
    }

    /// As `pool`, for lookups without bags whose outputs exist already.
    #[staticmethod]
    fn fill<'py>(
        py: Python<'py>,
        mut lookups: Vec<(OwnedPooling<'py>, Floats<'py>, PyReadwriteArray1<'py, f32>)>,
    ) -> PyResult<()> {
        let mut all = Vec::with_capacity(lookups.len());
        for (pooling, rows, outputs) in &mut lookups {
            all.push((pooling.borrowed()?, rows.as_slice()?, outputs.as_slice_mut()?));
        }
        py.detach(|| all.into_iter().for_each(|(pooling, rows, outputs)| pooling.fill(rows, outputs)));
        Ok(())
    }

    /// The gradient of each lookup's rows, given that of its outputs.
    #[staticmethod]
    fn sum_gradients<'py>(
        py: Python<'py>,
        lookups: Vec<(OwnedPooling<'py>, PyReadonlyArray2<'py, f32>)>,
    ) -> PyResult<Vec<Rows<'py>>> {
        let mut all = Vec::with_capacity(lookups.len());
        for (pooling, gradients) in &lookups {
            all.push((pooling.borrowed()?, gradients.as_array()));
        }
        let sums = py.detach(|| sum_gradients(&all));
        Ok(sums.into_iter().map(|sums| PyArray1::from_vec(py, sums)).collect())
    }
}
