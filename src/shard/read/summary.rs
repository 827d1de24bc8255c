//! Reduces the rows of given keys, so that only the result crosses the network.
//!
//! It reads the rows as a pull does, so those that were never written have their initial values. The arithmetic is in f64
//! and in a fixed order, which gives the same bits on any CPU.

use bytes::BytesMut;
use evershard_proto::v1::Statistic;

use super::{ReadError, Reader};

/// The rows that are pulled at once stay in the L2 cache.
const BLOCK_BYTES: usize = 128 << 10;
const LANES: usize = 8;

impl Reader {
    /// A value for each key if `by_row`, and otherwise for each column. Blocks on the disk.
    ///
    /// # Errors
    /// As [`Reader::pull`].
    pub fn summarize(
        &self,
        table: u32,
        keys: &[u8],
        statistic: Statistic,
        by_row: bool,
    ) -> Result<Vec<f64>, ReadError> {
        let dim = self.check(table, &[])?.dim() as usize;
        let mut values = if by_row { Vec::new() } else { vec![neutral(statistic); dim] };
        let mut rows = BytesMut::new();
        for block in keys.chunks(8 * (BLOCK_BYTES / 4 / dim).max(1)) {
            rows.clear();
            self.pull(table, block, None, &mut rows)?;
            reduce(rows.as_chunks().0, dim, statistic, by_row, &mut values);
        }
        Ok(values)
    }
}

fn neutral(statistic: Statistic) -> f64 {
    match statistic {
        Statistic::Sum | Statistic::SumOfSquares => 0.0,
        Statistic::Min => f64::INFINITY,
        Statistic::Max => f64::NEG_INFINITY,
    }
}

/// Appends a value for each row, or merges the rows into the values of the columns.
#[multiversion::multiversion(targets("x86_64+avx2"))]
fn reduce(weights: &[[u8; 4]], dim: usize, statistic: Statistic, by_row: bool, values: &mut Vec<f64>) {
    let block = Block { weights, dim, by_row, neutral: neutral(statistic) };
    let lower = |a: f64, b: f64| if b < a || b.is_nan() { b } else { a };
    let higher = |a: f64, b: f64| if b > a || b.is_nan() { b } else { a };
    match statistic {
        Statistic::Sum => block.fold(values, |weight| weight, |a, b| a + b),
        Statistic::SumOfSquares => block.fold(values, |weight| weight * weight, |a, b| a + b),
        Statistic::Min => block.fold(values, |weight| weight, lower),
        Statistic::Max => block.fold(values, |weight| weight, higher),
    }
}

struct Block<'a> {
    /// Little-endian f32.
    weights: &'a [[u8; 4]],
    dim: usize,
    by_row: bool,
    neutral: f64,
}

impl Block<'_> {
    #[inline(always)]
    fn fold(&self, values: &mut Vec<f64>, term: impl Fn(f64) -> f64, merge: impl Fn(f64, f64) -> f64) {
        let add = |totals: &mut [f64], weights: &[[u8; 4]]| {
            for (total, weight) in totals.iter_mut().zip(weights) {
                *total = merge(*total, term(f32::from_le_bytes(*weight).into()));
            }
        };
        for row in self.weights.chunks_exact(self.dim) {
            if self.by_row {
                let mut lanes = [self.neutral; LANES];
                let (whole, rest) = row.as_chunks::<LANES>();
                for some in whole {
                    add(&mut lanes, some);
                }
                add(&mut lanes, rest);
                values.push(lanes.into_iter().fold(self.neutral, &merge));
            } else {
                add(values, row);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    /// Small whole numbers have exact sums in any order.
    #[test]
    fn each_statistic_is_that_of_its_row_or_column() {
        for seed in 0..400 {
            let mut random = StdRng::seed_from_u64(seed);
            let dim = random.random_range(1..20);
            let mut weights: Vec<f32> = (0..5 * dim).map(|_| random.random_range(-99..99) as f32).collect();
            let odd = *[1.0, f32::NAN, f32::INFINITY, f32::NEG_INFINITY].choose(&mut random).unwrap();
            *weights.choose_mut(&mut random).unwrap() = odd;
            let statistic = Statistic::try_from(seed as i32 % 4).unwrap();
            let by_row = random.random();
            let expected_at = |place: usize| {
                let is_there = |at: &usize| place == if by_row { at / dim } else { at % dim };
                let some = (0..weights.len()).filter(is_there).map(|at| f64::from(weights[at]));
                match statistic {
                    _ if some.clone().any(f64::is_nan) => f64::NAN,
                    Statistic::Sum => some.sum(),
                    Statistic::SumOfSquares => some.map(|weight| weight * weight).sum(),
                    Statistic::Min => some.min_by(f64::total_cmp).unwrap(),
                    Statistic::Max => some.max_by(f64::total_cmp).unwrap(),
                }
            };
            let expected: Vec<f64> = (0..if by_row { 5 } else { dim }).map(expected_at).collect();
            let raw: Vec<_> = weights.iter().map(|weight| weight.to_le_bytes()).collect();
            let mut found = if by_row { Vec::new() } else { vec![neutral(statistic); dim] };
            for block in raw.chunks(2 * dim) {
                reduce(block, dim, statistic, by_row, &mut found);
            }
            assert_eq!(format!("{found:?}"), format!("{expected:?}"), "seed {seed}");
        }
    }
}
