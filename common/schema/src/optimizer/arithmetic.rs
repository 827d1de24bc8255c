//! What keeps an update correct and fast after billions of steps. It changes stored bits, so a log entry turns it on.

use evershard_proto::key::mix64;

/// From this update on, a typical term is at most 16 units in the last place of its f32 sum. At 2^24 it would be lost.
const LONG_SUM_STEPS: u32 = 1 << 20;
/// The mantissa bits that f64 has beyond f32.
const EXTRA_BITS: u64 = (1 << 29) - 1;
/// A smaller decaying weight becomes 0, because its products with the decay and the rate would be subnormal.
pub(super) const DECAYED_WEIGHT_MIN: f32 = 1e-30;
/// With a smaller `eps`, the root of a subnormal moment affects the update, and 0 in its place could divide by zero.
pub(super) const EPS_MIN: f32 = 1e-16;

/// The version of a shard's arithmetic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Arithmetic {
    /// Plain f32, and update counts that saturate.
    #[default]
    Plain,
    /// Update counts keep changing, long sums round stochastically, and subnormal moments become 0.
    LongRun,
    /// Also, a finite 16-bit weight stops at the largest value of its type, instead of becoming infinite. Rows
    /// that have outlived `steps_to_live` count as absent.
    Saturating,
}

impl Arithmetic {
    /// The update count after `steps`. It seeds rounding, so it must keep changing, and bias corrections need it to
    /// stay large: 2^32 - 1 is followed by 2^31.
    #[must_use]
    pub fn next_step(self, steps: u32) -> u32 {
        steps.checked_add(1).unwrap_or(if self >= Arithmetic::LongRun { 1 << 31 } else { u32::MAX })
    }

    /// An addition that is unbiased however small its term is, if a row's sums need that at update `steps`.
    pub(super) fn long_addition(self, steps: u32) -> Option<impl Fn(f32, f32) -> f32 + use<>> {
        (self >= Arithmetic::LongRun && steps >= LONG_SUM_STEPS).then(|| {
            let noise = mix64(steps.into()) & EXTRA_BITS;
            move |sum: f32, term: f32| {
                let exact = f64::from(sum) + f64::from(term);
                f64::from_bits(exact.to_bits().wrapping_add(noise) & !EXTRA_BITS) as f32
            }
        })
    }
}

/// Replaces values of a smaller magnitude than `least` with 0.
#[multiversion::multiversion(targets("x86_64+avx2"))]
pub(super) fn zero_below(values: &mut [f32], least: f32) {
    for value in values {
        *value = if value.abs() < least { 0.0 } else { *value };
    }
}
