//! Norms, distances and counts of the rows of a table or a layer.

use std::cmp::Reverse;

use super::histogram::Histogram;
use super::top::Top;
use crate::reader::BatchRow;

/// Independent sums, which the compiler turns into vector instructions.
const LANES: usize = 4;

/// The rows of one version.
#[derive(Debug, Clone)]
pub struct Summary {
    /// Live rows.
    pub rows: u64,
    /// The sum of the squares of all weights.
    pub squares: f64,
    /// The norms of the rows.
    pub norms: Histogram,
    /// Weights that are not finite.
    pub non_finite: u64,
    /// Floats of optimizer state that are not finite.
    pub non_finite_state: u64,
    /// The rows that have either.
    pub non_finite_ids: Top<u64>,
}

/// What differs between the rows of two versions.
#[derive(Debug, Clone)]
pub struct RowsDiff {
    /// The first version.
    pub a: Summary,
    /// The second version.
    pub b: Summary,
    /// Rows of the second that the first does not have.
    pub added: u64,
    /// The lowest of their ids.
    pub added_ids: Top<u64>,
    /// Rows of the first that the second does not have.
    pub removed: u64,
    /// The lowest of their ids.
    pub removed_ids: Top<u64>,
    /// Rows of both that are not the same.
    pub changed: u64,
    /// Counting records, which are no rows yet, that are only in one or not the same.
    pub counting: u64,
    /// How far two weights are apart at most; `None`: no weight changed from one finite number to another.
    pub weights: Option<Farthest>,
    /// The same of optimizer state, in rows of equal shape.
    pub state: Option<Farthest>,
    /// Pairs of floats that differ, and are not both finite: they are no distance.
    pub non_finite: u64,
    /// How far each row of both versions has moved.
    pub distances: Histogram,
    /// In each version, the sum of the squares of the weights that both have.
    shared: [f64; 2],
    /// The sum of the squares of their differences.
    apart: f64,
    /// The squares of a row's distance and norms, as bits, which are ordered as the numbers are.
    moved: Top<(Reverse<u64>, u64, [u64; 2])>,
}

/// Two floats that are farther apart than any others.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Farthest {
    /// The absolute difference.
    pub difference: f64,
    /// The row's id.
    pub id: u64,
    /// Which of the row's weights, or of the floats of its state.
    pub column: usize,
}

/// A row whose weights have changed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Moved {
    /// Its id.
    pub id: u64,
    /// Euclidean, over the columns that both versions have.
    pub distance: f64,
    /// Its norm in each version.
    pub norms: [f64; 2],
}

/// The measures of one row.
#[derive(Clone, Copy)]
struct Length {
    squares: f64,
    non_finite: u64,
    non_finite_state: u64,
}

impl Length {
    fn of(row: &BatchRow<'_>) -> Self {
        let (weights, state) = row.values.split_at(row.weights);
        let non_finite_state = count_non_finite(state);
        let squares = squares_of(weights);
        // The square of an f32 cannot overflow an f64.
        if squares.is_finite() {
            return Length { squares, non_finite: 0, non_finite_state };
        }
        let finite = weights.iter().filter(|weight| weight.is_finite());
        let squares = finite.fold(0.0, |sum, weight| sum + square(*weight));
        Length { squares, non_finite: count_non_finite(weights), non_finite_state }
    }
}

impl Summary {
    fn new(top: usize) -> Self {
        Summary {
            rows: 0,
            squares: 0.0,
            norms: Histogram::default(),
            non_finite: 0,
            non_finite_state: 0,
            non_finite_ids: Top::new(top),
        }
    }

    fn add(&mut self, id: u64, length: Length) {
        self.rows += 1;
        self.squares += length.squares;
        self.norms.add(length.squares);
        if length.non_finite + length.non_finite_state > 0 {
            self.non_finite += length.non_finite;
            self.non_finite_state += length.non_finite_state;
            self.non_finite_ids.offer(id);
        }
    }
}

impl RowsDiff {
    pub(super) fn new(top: usize) -> Self {
        RowsDiff {
            a: Summary::new(top),
            b: Summary::new(top),
            added: 0,
            added_ids: Top::new(top),
            removed: 0,
            removed_ids: Top::new(top),
            changed: 0,
            counting: 0,
            weights: None,
            state: None,
            non_finite: 0,
            distances: Histogram::default(),
            shared: [0.0; 2],
            apart: 0.0,
            moved: Top::new(top),
        }
    }

    /// Whether all rows, and counting records, are the same.
    #[must_use]
    pub fn is_same(&self) -> bool {
        (self.added, self.removed, self.changed, self.counting) == (0, 0, 0, 0)
    }

    /// The Euclidean distance between the weights that both versions have.
    #[must_use]
    pub fn distance(&self) -> f64 {
        self.apart.sqrt()
    }

    /// That distance, over the norm of those weights in the first version. `None` if that is zero.
    #[must_use]
    pub fn drift(&self) -> Option<f64> {
        (self.shared[0] > 0.0).then(|| (self.apart / self.shared[0]).sqrt())
    }

    /// Their norm in the second version, over that in the first. So new rows and columns are no growth.
    #[must_use]
    pub fn growth(&self) -> Option<f64> {
        (self.shared[0] > 0.0).then(|| (self.shared[1] / self.shared[0]).sqrt())
    }

    /// The rows that have moved most, the farthest first.
    #[must_use]
    pub fn moved(&self) -> Vec<Moved> {
        let root = |bits: u64| f64::from_bits(bits).sqrt();
        let moved = self.moved.sorted().into_iter();
        moved
            .map(|(Reverse(apart), id, norms)| Moved { id, distance: root(apart), norms: norms.map(root) })
            .collect()
    }

    pub(super) fn only_in_first(&mut self, id: u64, row: &BatchRow<'_>) {
        if !row.head.is_live() {
            self.counting += 1;
            return;
        }
        self.a.add(id, Length::of(row));
        self.removed += 1;
        self.removed_ids.offer(id);
    }

    pub(super) fn only_in_second(&mut self, id: u64, row: &BatchRow<'_>) {
        if !row.head.is_live() {
            self.counting += 1;
            return;
        }
        self.b.add(id, Length::of(row));
        self.added += 1;
        self.added_ids.offer(id);
    }

    pub(super) fn in_both(&mut self, id: u64, a: &BatchRow<'_>, b: &BatchRow<'_>) {
        if a.head.is_live() != b.head.is_live() {
            self.only_in_first(id, a);
            self.only_in_second(id, b);
            return;
        }
        let is_same = a.head.steps == b.head.steps
            && a.weights == b.weights
            && same_floats(a.values, b.values)
            && same_floats(a.notes, b.notes);
        if !a.head.is_live() {
            self.counting += u64::from(!is_same);
        } else if is_same {
            self.unchanged(id, a);
        } else {
            self.changed(id, a, b);
        }
    }

    pub(super) fn unchanged(&mut self, id: u64, row: &BatchRow<'_>) {
        let length = Length::of(row);
        self.a.add(id, length);
        self.b.add(id, length);
        self.shared[0] += length.squares;
        self.shared[1] += length.squares;
        self.distances.zeros += 1;
    }

    fn changed(&mut self, id: u64, a: &BatchRow<'_>, b: &BatchRow<'_>) {
        let first = Length::of(a);
        let second = Length::of(b);
        self.a.add(id, first);
        self.b.add(id, second);
        self.changed += 1;
        let width = a.weights.min(b.weights);
        let weights = [&a.values[..width], &b.values[..width]];
        let apart = compare(id, weights, &mut self.weights, &mut self.non_finite);
        if a.weights == b.weights && a.values.len() == b.values.len() {
            compare(id, [&a.values[width..], &b.values[width..]], &mut self.state, &mut self.non_finite);
        }
        let shared = match first.non_finite + second.non_finite {
            0 if a.weights == b.weights => [first.squares, second.squares],
            0 => weights.map(squares_of),
            _ => finite_pairs(weights).fold([0.0; 2], |[a, b], (_, x, y)| [a + square(x), b + square(y)]),
        };
        self.shared[0] += shared[0];
        self.shared[1] += shared[1];
        self.apart += apart;
        self.distances.add(apart);
        if apart > 0.0 {
            self.moved.offer((
                Reverse(apart.to_bits()),
                id,
                [first.squares.to_bits(), second.squares.to_bits()],
            ));
        }
    }
}

/// Returns the sum of the squared differences, and updates the other results.
fn compare(id: u64, floats: [&[f32]; 2], farthest: &mut Option<Farthest>, non_finite: &mut u64) -> f64 {
    let (sum, largest) = differences(floats);
    if sum.is_finite() && farthest.is_some_and(|known| largest <= known.difference) {
        return sum;
    }
    let is_no_distance = |(a, b): &(&f32, &f32)| !(same_float(**a, **b) || (a.is_finite() && b.is_finite()));
    *non_finite += floats[0].iter().zip(floats[1]).filter(is_no_distance).count() as u64;
    let mut sum = 0.0;
    for (column, a, b) in finite_pairs(floats).filter(|(_, a, b)| !same_float(*a, *b)) {
        let difference = (f64::from(a) - f64::from(b)).abs();
        sum += difference * difference;
        if farthest.is_none_or(|known| difference > known.difference) {
            *farthest = Some(Farthest { difference, id, column });
        }
    }
    sum
}

/// With their columns.
fn finite_pairs([a, b]: [&[f32]; 2]) -> impl Iterator<Item = (usize, f32, f32)> {
    let pairs = a.iter().zip(b).enumerate().map(|(column, (a, b))| (column, *a, *b));
    pairs.filter(|(_, a, b)| a.is_finite() && b.is_finite())
}

fn square(value: f32) -> f64 {
    f64::from(value) * f64::from(value)
}

fn squares_of(values: &[f32]) -> f64 {
    let (chunks, rest) = values.as_chunks::<LANES>();
    let mut sums = [0.0; LANES];
    for chunk in chunks {
        for lane in 0..LANES {
            sums[lane] += square(chunk[lane]);
        }
    }
    rest.iter().fold(sums.iter().sum(), |sum, value| sum + square(*value))
}

/// The sum of the squared differences, and the largest absolute one.
fn differences([a, b]: [&[f32]; 2]) -> (f64, f64) {
    let (chunks_a, rest_a) = a.as_chunks::<LANES>();
    let (chunks_b, rest_b) = b.as_chunks::<LANES>();
    let mut sums = [0.0; LANES];
    let mut largest = [0.0; LANES];
    let mut add = |lane: usize, a: f32, b: f32| {
        let difference = (f64::from(a) - f64::from(b)).abs();
        sums[lane] += difference * difference;
        largest[lane] = if difference > largest[lane] { difference } else { largest[lane] };
    };
    for (a, b) in chunks_a.iter().zip(chunks_b) {
        for lane in 0..LANES {
            add(lane, a[lane], b[lane]);
        }
    }
    for (a, b) in rest_a.iter().zip(rest_b) {
        add(0, *a, *b);
    }
    (sums.iter().sum(), largest.into_iter().fold(0.0, f64::max))
}

fn count_non_finite(values: &[f32]) -> u64 {
    u64::from(values.iter().fold(0_u32, |count, value| count.wrapping_add(u32::from(!value.is_finite()))))
}

fn same_float(a: f32, b: f32) -> bool {
    a.to_bits() == b.to_bits() || (a.is_nan() && b.is_nan())
}

fn same_floats(a: &[f32], b: &[f32]) -> bool {
    let bits = || a.iter().zip(b).fold(0, |bits, (a, b)| bits | (a.to_bits() ^ b.to_bits()));
    a.len() == b.len() && (bits() == 0 || a.iter().zip(b).all(|(a, b)| same_float(*a, *b)))
}
