//! The extremes and norms of a rank's share of a gradient.
//!
//! Sums are pairwise in f64 and in a fixed order, so they do not depend on the machine. The order is that of NumPy's
//! `add.reduceat`, against which the tests compare the bits.

/// Of longer runs, each half is summed first.
const BLOCK: usize = 128;
const LANES: usize = 8;

pub(crate) struct Statistics {
    rows: usize,
    min: f32,
    max: f32,
    absolute: f64,
    squares: f64,
    powers: f64,
}

impl Statistics {
    /// `values` are rows of `dim`, and then a row of zeros. `order` is the exponent of `powers`, or 0 for none.
    pub(crate) fn of(values: &[f32], dim: usize, order: f64) -> Self {
        let [absolute, squares] = sums(values, norms_of_block);
        let (min, max) =
            if absolute.is_nan() { (f32::NAN, f32::NAN) } else { extremes(&values[..values.len() - dim]) };
        let power = |block: &[f32]| [sum_of_block(block, |value| value.abs().powf(order))];
        let [powers] = if order == 0.0 { [0.0] } else { sums(values, power) };
        Statistics { rows: values.len() / dim - 1, min, max, absolute, squares, powers }
    }

    /// In the order that `_torch/ranks/records.py` names.
    pub(crate) fn columns(&self) -> [f64; 6] {
        [self.rows as f64, self.min.into(), self.max.into(), self.absolute, self.squares, self.powers]
    }
}

#[multiversion::multiversion(targets("x86_64+avx2"))]
fn extremes(values: &[f32]) -> (f32, f32) {
    let (mut low, mut high) = ([f32::INFINITY; 2 * LANES], [f32::NEG_INFINITY; 2 * LANES]);
    let (chunks, rest) = values.as_chunks::<{ 2 * LANES }>();
    for chunk in chunks {
        for lane in 0..2 * LANES {
            // Unlike `f32::min`, these comparisons are one instruction.
            low[lane] = if chunk[lane] < low[lane] { chunk[lane] } else { low[lane] };
            high[lane] = if chunk[lane] > high[lane] { chunk[lane] } else { high[lane] };
        }
    }
    let min = low.iter().chain(rest).copied().fold(f32::INFINITY, f32::min);
    (min, high.iter().chain(rest).copied().fold(f32::NEG_INFINITY, f32::max))
}

/// Adds up the results of `of_block`. `values` is not empty.
fn sums<const N: usize>(values: &[f32], of_block: impl Fn(&[f32]) -> [f64; N]) -> [f64; N] {
    add(of_block(&values[..1]), pairwise(&values[1..], &of_block))
}

fn pairwise<const N: usize>(values: &[f32], of_block: &impl Fn(&[f32]) -> [f64; N]) -> [f64; N] {
    if values.len() <= BLOCK {
        return of_block(values);
    }
    let (first, second) = values.split_at(values.len() / 2 / LANES * LANES);
    add(pairwise(first, of_block), pairwise(second, of_block))
}

#[inline(always)]
fn add<const N: usize>(mut sums: [f64; N], terms: [f64; N]) -> [f64; N] {
    (0..N).for_each(|at| sums[at] += terms[at]);
    sums
}

#[multiversion::multiversion(targets("x86_64+avx2"))]
fn norms_of_block(values: &[f32]) -> [f64; 2] {
    [sum_of_block(values, f64::abs), sum_of_block(values, |value| value * value)]
}

#[inline(always)]
fn sum_of_block(values: &[f32], term: impl Fn(f64) -> f64) -> f64 {
    let ((chunks, rest), mut lanes) = (values.as_chunks::<LANES>(), [0.0; LANES]);
    for chunk in chunks {
        for lane in 0..LANES {
            lanes[lane] += term(chunk[lane].into());
        }
    }
    let [a, b, c, d, e, f, g, h] = lanes;
    rest.iter().fold(((a + b) + (c + d)) + ((e + f) + (g + h)), |sum, value| sum + term((*value).into()))
}
