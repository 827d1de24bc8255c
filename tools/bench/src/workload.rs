//! Batches of Zipf or uniform ids that differ in every run, and incompressible values.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

/// Ids a batch, repetitions included.
pub(crate) const BATCH: usize = 4096;
const SEED: u64 = 20_240_229;

/// How ids are drawn.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Draws {
    /// Ids are from 0 to this, exclusive.
    pub(crate) rows: u64,
    /// The exponent of Zipf's law; 0: all ids are equally likely.
    pub(crate) zipf: f64,
    /// Repeat after this many batches; `None`: never.
    pub(crate) batches: Option<usize>,
}

/// The ids that one worker sends.
pub(crate) struct Workload {
    draws: Draws,
    /// Ids by popularity rank, the same for all workers and runs. Empty for uniform ids.
    shuffle: Vec<u64>,
    /// Cumulative weights by popularity rank. Empty for uniform ids.
    cdf: Vec<f64>,
    seed: u64,
    drawn: usize,
}

impl Workload {
    pub(crate) fn new(draws: Draws) -> Self {
        let ranked = if draws.zipf == 0.0 { 0 } else { draws.rows };
        let mut shuffle: Vec<u64> = (0..ranked).collect();
        shuffle.shuffle(&mut StdRng::seed_from_u64(SEED));
        let mut cdf: Vec<f64> = Vec::with_capacity(shuffle.len());
        let mut total = 0.0;
        for rank in 1..=ranked {
            total += (rank as f64).powf(-draws.zipf);
            cdf.push(total);
        }
        Workload { draws, shuffle, cdf, seed: rand::random(), drawn: 0 }
    }

    pub(crate) fn next_batch(&mut self) -> Vec<u64> {
        if Some(self.drawn) == self.draws.batches {
            self.drawn = 0;
        }
        self.drawn += 1;
        let mut rng = StdRng::seed_from_u64(self.seed.wrapping_add(self.drawn as u64));
        (0..BATCH).map(|_| self.draw(&mut rng)).collect()
    }

    fn draw(&self, rng: &mut StdRng) -> u64 {
        let Some(&total) = self.cdf.last() else {
            return rng.random_range(0..self.draws.rows);
        };
        let weight = rng.random::<f64>() * total;
        self.shuffle[self.cdf.partition_point(|sum| *sum < weight)]
    }
}

/// Random floats, which like trained weights do not compress.
pub(crate) fn values(count: usize) -> Vec<f32> {
    let mut rng = rand::rng();
    (0..count).map(|_| (rng.random::<f32>() - 0.5) * 0.02).collect()
}
