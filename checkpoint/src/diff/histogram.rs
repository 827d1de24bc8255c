//! How the lengths of vectors are distributed.

/// Counts lengths in bins that grow by the square root of two, so a few hundred cover every float.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Histogram {
    /// Lengths of zero, which are in no bin.
    pub zeros: u64,
    /// Bin `n` has the lengths whose square is at least 2^n, and less than twice that.
    first: i32,
    counts: Vec<u64>,
}

impl Histogram {
    /// Takes the square of a length, which is finite.
    pub(super) fn add(&mut self, square: f64) {
        if square == 0.0 {
            self.zeros += 1;
            return;
        }
        let bin = (square.to_bits() >> (f64::MANTISSA_DIGITS - 1)) as i32 - (f64::MAX_EXP - 1);
        match self.counts.get_mut((bin - self.first) as usize) {
            Some(count) => *count += 1,
            None => self.begin(bin),
        }
    }

    #[cold]
    fn begin(&mut self, bin: i32) {
        if self.counts.is_empty() {
            self.first = bin;
        }
        while self.first > bin {
            self.counts.insert(0, 0);
            self.first -= 1;
        }
        let at = (bin - self.first) as usize;
        self.counts.resize(self.counts.len().max(at + 1), 0);
        self.counts[at] = 1;
    }

    /// The lower bound and the count of each bin that is not empty, in ascending order.
    pub fn bins(&self) -> impl Iterator<Item = (f64, u64)> {
        let bins = (self.first..).zip(&self.counts).filter(|(_, count)| **count > 0);
        bins.map(|(bin, count)| ((f64::from(bin) / 2.0).exp2(), *count))
    }

    /// The median of the lengths above zero, to within a fifth.
    #[must_use]
    pub fn median(&self) -> Option<f64> {
        let mut left = self.counts.iter().sum::<u64>().div_ceil(2);
        let (lower, _) = self.bins().find(|(_, count)| {
            left = left.saturating_sub(*count);
            left == 0
        })?;
        Some(lower * 0.25_f64.exp2())
    }
}
