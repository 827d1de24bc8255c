//! Keeps the best k rows for each of some queries.
//!
//! An f32 matrix product bounds each row's score, rounding errors included. Only rows whose bound reaches a query's k-th
//! score are scored in f64, in a fixed order. So the result does not depend on the CPU or on the order of the rows.

use std::ops::{Add, Mul};

use evershard_proto::v1::{Matches, Metric, TopKQuery, TopKReply};
use ndarray::linalg::general_mat_mul;
use ndarray::{Array2, ArrayView2, s};
use rustc_hash::FxHashSet;

/// With a squared norm outside this range, f32 may overflow or underflow, so a row has no bound.
const BOUNDED_SQUARES: std::ops::Range<f32> = 1e-30..1e30;
/// For up to this many queries, dot products are cheaper than packing the rows for a matrix product.
const FEW_QUERIES: usize = 4;

pub(super) struct Ranking {
    metric: Metric,
    k: usize,
    queries: Vec<Query>,
    excluded: Vec<FxHashSet<u64>>,
    /// The queries at unit length, as rows.
    directions: Array2<f32>,
    /// By query: what a row's squared norm takes from its bound, which is 0 except for L2.
    slopes: Vec<f32>,
    /// By query: rows with a lower bound cannot be among the best.
    thresholds: Vec<f32>,
    /// Rows that await the matrix product. With few queries, none do.
    ids: Vec<u64>,
    rows: Vec<f32>,
    products: Array2<f32>,
    /// Scratch space of [`Ranking::cut`].
    seen: FxHashSet<u64>,
}

struct Query {
    vector: Vec<f32>,
    norm: f64,
    /// At most 2 k. A row that is removed and written again during a scan can be here twice.
    candidates: Vec<(u64, f64)>,
}

impl Ranking {
    /// `query` has been checked.
    pub(super) fn new(query: &TopKQuery, dim: usize) -> Self {
        let of_vector = |vector: &[f32]| Query {
            vector: vector.to_vec(),
            norm: dot::<f64>(vector, vector).sqrt(),
            candidates: Vec::new(),
        };
        let queries: Vec<_> = query.vectors.chunks(dim).map(of_vector).collect();
        let (metric, count) = (query.metric(), queries.len());
        let unit =
            |(at, column): (usize, usize)| (f64::from(queries[at].vector[column]) / queries[at].norm) as f32;
        let slope = |query: &Query| if metric == Metric::L2 { (0.5 / query.norm) as f32 } else { 0.0 };
        Ranking {
            metric,
            k: query.k as usize,
            excluded: query.exclude.iter().map(|list| list.ids.iter().copied().collect()).collect(),
            directions: Array2::from_shape_fn((count, dim), unit),
            slopes: queries.iter().map(slope).collect(),
            thresholds: vec![f32::NEG_INFINITY; count],
            ids: Vec::new(),
            rows: Vec::new(),
            // A block's rows and products stay in the L2 cache.
            products: Array2::zeros((((32 << 10) / dim.max(count)).clamp(16, 512), count)),
            seen: FxHashSet::default(),
            queries,
        }
    }

    /// How many rows [`Ranking::add`] takes between two calls of [`Ranking::settle`].
    pub(super) fn block_rows(&self) -> usize {
        self.products.nrows()
    }

    /// Ranks a row for few queries, which takes about as long as copying it. For more, copies it.
    #[inline]
    pub(super) fn add(&mut self, id: u64, row: &[f32]) {
        if self.queries.len() > FEW_QUERIES {
            self.ids.push(id);
            self.rows.extend_from_slice(row);
        } else {
            filter_one(self, id, row);
        }
    }

    /// Ranks the copied rows.
    pub(super) fn settle(&mut self) {
        let mut ids = std::mem::take(&mut self.ids);
        let mut rows = std::mem::take(&mut self.rows);
        let mut products = std::mem::take(&mut self.products);
        let shape = (ids.len(), self.directions.ncols());
        let matrix = ArrayView2::from_shape(shape, &rows).expect("one row per id");
        let mut used = products.slice_mut(s![..ids.len(), ..]);
        general_mat_mul(1.0, &matrix, &self.directions.t(), 0.0, &mut used);
        filter(self, &ids, &rows, products.as_slice().expect("row-major"));
        ids.clear();
        rows.clear();
        self.ids = ids;
        self.rows = rows;
        self.products = products;
    }

    /// Offers a row to the queries that its bound does not rule out. `products` are those with their directions.
    #[inline(always)]
    fn offer_within_bound(&mut self, id: u64, row: &[f32], products: &[f32]) {
        // At least twice the relative error of an f32 sum of that many products.
        let error = (row.len() + 16) as f32 * f32::EPSILON;
        let square: f32 = dot(row, row);
        let (scale, slack) = match self.metric {
            _ if !BOUNDED_SQUARES.contains(&square) => (f32::NAN, 0.0),
            Metric::Cosine => (square.sqrt().recip(), error),
            Metric::Dot | Metric::L2 => (1.0, error * square.sqrt()),
        };
        let square = square * (1.0 - error);
        // False for NaN.
        let is_out =
            |product: f32, slope: f32, threshold: f32| product * scale + slack - square * slope < threshold;
        let mut are_all_out = true;
        for ((product, slope), threshold) in products.iter().zip(&self.slopes).zip(&self.thresholds) {
            are_all_out &= is_out(*product, *slope, *threshold);
        }
        if !are_all_out {
            for (at, product) in products.iter().enumerate() {
                if !is_out(*product, self.slopes[at], self.thresholds[at]) {
                    self.offer(at, id, row);
                }
            }
        }
    }

    #[inline(always)]
    fn offer(&mut self, at: usize, id: u64, row: &[f32]) {
        let query = &mut self.queries[at];
        let score = query.score(self.metric, row);
        let is_excluded =
            self.excluded.get(at).or(self.excluded.first()).is_some_and(|ids| ids.contains(&id));
        if is_excluded || !score.is_finite() {
            return;
        }
        query.candidates.push((id, score));
        if query.candidates.len() == 2 * self.k {
            self.cut(at);
        }
    }

    /// Keeps the best k distinct candidates of a query, and raises its threshold to the worst of them.
    fn cut(&mut self, at: usize) {
        let query = &mut self.queries[at];
        self.seen.clear();
        query.candidates.retain(|(id, _)| self.seen.insert(*id));
        if query.candidates.len() < self.k {
            return;
        }
        let worst = query.candidates.select_nth_unstable_by(self.k - 1, |a, b| self.metric.order(*a, *b)).1.1;
        query.candidates.truncate(self.k);
        if BOUNDED_SQUARES.contains(&((query.norm * query.norm) as f32)) {
            let threshold = match self.metric {
                Metric::Dot => worst / query.norm,
                Metric::Cosine => worst,
                Metric::L2 => (query.norm * (1.0 - 1e-9) - worst * worst / query.norm) / 2.0,
            };
            self.thresholds[at] = (threshold as f32).next_down();
        }
    }

    pub(super) fn finish(mut self) -> TopKReply {
        self.settle();
        for at in 0..self.queries.len() {
            self.cut(at);
        }
        let best = |mut query: Query| {
            query.candidates.sort_unstable_by(|a, b| self.metric.order(*a, *b));
            let (ids, scores) = query.candidates.into_iter().unzip();
            Matches { ids, scores }
        };
        TopKReply { matches: self.queries.into_iter().map(best).collect() }
    }
}

impl Query {
    #[inline(always)]
    fn score(&self, metric: Metric, row: &[f32]) -> f64 {
        match metric {
            Metric::Dot => dot::<f64>(row, &self.vector),
            Metric::Cosine => {
                let norms = self.norm * dot::<f64>(row, row).sqrt();
                dot::<f64>(row, &self.vector) / norms.max(f64::MIN_POSITIVE)
            }
            Metric::L2 => sum(row, &self.vector, |a: f64, b| (a - b) * (a - b)).sqrt(),
        }
    }
}

/// Sums in eight lanes and a fixed order, which gives the same bits with any vector instructions.
#[inline(always)]
fn sum<T: Copy + From<f32> + Add<Output = T>>(a: &[f32], b: &[f32], term: impl Fn(T, T) -> T) -> T {
    let (whole_a, rest_a) = a.as_chunks::<8>();
    let (whole_b, rest_b) = b.as_chunks::<8>();
    let mut lanes = [T::from(0.0); 8];
    for (a, b) in whole_a.iter().zip(whole_b) {
        for lane in 0..8 {
            lanes[lane] = lanes[lane] + term(a[lane].into(), b[lane].into());
        }
    }
    let total = lanes.into_iter().fold(T::from(0.0), T::add);
    rest_a.iter().zip(rest_b).fold(total, |total, (a, b)| total + term(T::from(*a), T::from(*b)))
}

#[inline(always)]
fn dot<T: Copy + From<f32> + Add<Output = T> + Mul<Output = T>>(a: &[f32], b: &[f32]) -> T {
    sum(a, b, T::mul)
}

#[multiversion::multiversion(targets("x86_64+avx2"))]
fn filter_one(ranking: &mut Ranking, id: u64, row: &[f32]) {
    let count = ranking.queries.len();
    let directions = ranking.directions.as_slice().expect("row-major");
    let mut products = [0.0; FEW_QUERIES];
    for at in 0..count {
        products[at] = dot(row, &directions[at * row.len()..][..row.len()]);
    }
    ranking.offer_within_bound(id, row, &products[..count]);
}

#[multiversion::multiversion(targets("x86_64+avx2"))]
fn filter(ranking: &mut Ranking, ids: &[u64], rows: &[f32], products: &[f32]) {
    let (count, dim) = ranking.directions.dim();
    for ((id, row), products) in ids.iter().zip(rows.chunks_exact(dim)).zip(products.chunks(count.max(1))) {
        ranking.offer_within_bound(*id, row, products);
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    /// Near-equal vectors are told apart only in f64, and extreme ones overflow or underflow f32.
    #[test]
    fn the_bound_never_drops_one_of_the_best_rows() {
        for seed in 0..600 {
            let mut random = StdRng::seed_from_u64(seed);
            let (dim, k) = (random.random_range(1..40), random.random_range(1..6));
            let spread = *[1.0, 1e-3, 2e-7].choose(&mut random).unwrap();
            let scales = [1.0, 0.0, 1e-42, 1e-23, 1e-14, 1e14, 1e37];
            let centre: Vec<f32> = (0..dim).map(|_| random.random_range(-1.0..1.0)).collect();
            let mut draw = |count: usize| -> Vec<f32> {
                let mut values = Vec::new();
                for _ in 0..count {
                    let scale = if seed % 2 == 0 { 1.0 } else { *scales.choose(&mut random).unwrap() };
                    values.extend(
                        centre.iter().map(|at| (at + spread * random.random_range(-1.0..1.0)) * scale),
                    );
                }
                values
            };
            let (ids, rows) = (Vec::from_iter((0..200).rev()), draw(200));
            let vectors = draw(1 + seed as usize / 6 % 8);
            let query = TopKQuery { vectors, k, metric: (seed % 3) as i32, exclude: Vec::new() };
            let mut ranking = Ranking::new(&query, dim);
            let best_of_all = |one: &Query| {
                let scores = rows.chunks(dim).map(|row| one.score(query.metric(), row));
                let mut all: Vec<_> = ids.iter().copied().zip(scores).collect();
                all.sort_by(|a, b| query.metric().order(*a, *b));
                let (ids, scores) = all.into_iter().take(k as usize).unzip();
                Matches { ids, scores }
            };
            let expected: Vec<_> = ranking.queries.iter().map(best_of_all).collect();
            for _ in 0..2 {
                ranking.settle();
                ids.iter().zip(rows.chunks(dim)).for_each(|(id, row)| ranking.add(*id, row));
            }
            assert_eq!(ranking.finish().matches, expected, "seed {seed}");
        }
    }
}
