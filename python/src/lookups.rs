//! The arithmetic of embedding lookups, for many tables per call and without the GIL.
//!
//! Sums run in the order of the ids, so results do not depend on the machine. Buffers come from this module's allocator,
//! which reuses them from step to step.

use numpy::ndarray::ArrayView2;
use numpy::{PyArray1, PyReadonlyArray1, PyReadonlyArray2, PyReadwriteArray1};
use pyo3::prelude::*;
use rustc_hash::FxHashMap;

use crate::parts::{Floats, Ids, Rows};

type Integers<'py> = Bound<'py, PyArray1<i64>>;

/// How the outputs of one lookup are made from its distinct rows.
#[derive(FromPyObject)]
struct OwnedPooling<'py> {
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
    fn places(&self, output: usize) -> impl Iterator<Item = usize> {
        let ids = match self.bounds {
            Some(bounds) => bounds[output] as usize..bounds[output + 1] as usize,
            None => output..output + 1,
        };
        self.inverse[ids].iter().filter(|row| Some(**row) != self.skipped).map(|row| *row as usize * self.dim)
    }

    fn divisor(&self, output: usize) -> Option<f32> {
        self.is_mean.then(|| self.places(output).count().max(1) as f32)
    }

    fn pool(&self, rows: &[f32], outputs: &mut [f32]) {
        for (number, output) in outputs.chunks_exact_mut(self.dim).enumerate() {
            let mut parts = self.places(number).map(|place| &rows[place..][..self.dim]);
            match parts.next() {
                Some(first) => output.copy_from_slice(first),
                None => output.fill(0.0),
            }
            parts.for_each(|row| add(output, row));
            if let Some(divisor) = self.divisor(number) {
                output.iter_mut().for_each(|value| *value /= divisor);
            }
        }
    }

    fn sum_gradients(&self, gradients: ArrayView2<'_, f32>) -> Vec<f32> {
        let (mut sums, mut scaled) = (vec![0.0; self.rows * self.dim], Vec::new());
        for (number, gradient) in gradients.rows().into_iter().enumerate() {
            let gradient = match (gradient.to_slice(), self.divisor(number)) {
                (Some(gradient), None) => gradient,
                (_, divisor) => {
                    let factor = divisor.map_or(1.0, f32::recip);
                    scaled.clear();
                    scaled.extend(gradient.iter().map(|value| value * factor));
                    &scaled
                }
            };
            self.places(number).for_each(|place| add(&mut sums[place..][..self.dim], gradient));
        }
        sums
    }
}

fn add(sum: &mut [f32], row: &[f32]) {
    sum.iter_mut().zip(row).for_each(|(sum, value)| *sum += value);
}

/// The distinct ids in ascending order as signed integers, and the position of each id among them.
fn distinct(ids: &[u64], seen: &mut FxHashMap<u64, usize>) -> (Vec<i64>, Vec<i64>) {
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

    /// Fills the output of each lookup from its rows.
    #[staticmethod]
    fn pool<'py>(
        py: Python<'py>,
        mut lookups: Vec<(OwnedPooling<'py>, Floats<'py>, PyReadwriteArray1<'py, f32>)>,
    ) -> PyResult<()> {
        let mut all = Vec::with_capacity(lookups.len());
        for (pooling, rows, outputs) in &mut lookups {
            all.push((pooling.borrowed()?, rows.as_slice()?, outputs.as_slice_mut()?));
        }
        py.detach(|| all.into_iter().for_each(|(pooling, rows, outputs)| pooling.pool(rows, outputs)));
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
        let sums: Vec<_> = py.detach(|| {
            all.into_iter().map(|(pooling, gradients)| pooling.sum_gradients(gradients)).collect()
        });
        Ok(sums.into_iter().map(|sums| PyArray1::from_vec(py, sums)).collect())
    }
}
