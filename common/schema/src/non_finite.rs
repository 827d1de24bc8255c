//! A table's policy for values that are NaN or infinite.

const MAGNITUDE: u32 = 0x7fff_ffff;
const INFINITY: u32 = 0x7f80_0000;

/// What to do with a gradient or value that is not finite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NonFinite {
    /// The whole message is refused.
    Reject,
    /// Rows that hold one are left out, the others are applied.
    SkipRow,
    /// NaN becomes 0, an infinity the largest finite value of its sign.
    Clip,
}

impl NonFinite {
    /// The policy for the sum of a step. Under `Reject` each gradient was finite but their sum may not be, and a step cannot be
    /// refused.
    #[must_use]
    pub fn for_sums(self) -> Self {
        if self == NonFinite::Reject { NonFinite::SkipRow } else { self }
    }

    /// Applies the policy to a row that is not finite. Returns false if the row is left out.
    #[must_use]
    pub fn repair(self, values: &mut [f32]) -> bool {
        if self == NonFinite::Clip {
            values.iter_mut().for_each(|value| *value = clipped(*value));
        }
        self == NonFinite::Clip
    }
}

/// Whether all values are finite. Hardly ever one is not, so it is quicker to read them all without a branch.
#[must_use]
#[multiversion::multiversion(targets("x86_64+avx2"))]
pub fn are_finite(values: &[f32]) -> bool {
    values.iter().fold(0, |largest, value| largest.max(value.to_bits() & MAGNITUDE)) < INFINITY
}

/// NaN becomes 0, and an infinity the largest finite value of its sign.
#[inline]
#[must_use]
pub fn clipped(value: f32) -> f32 {
    if value.is_nan() { 0.0 } else { value.clamp(-f32::MAX, f32::MAX) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_value_that_is_not_finite_is_found_wherever_it_is() {
        let finite = [0.0, -0.0, f32::MAX, f32::MIN, f32::MIN_POSITIVE, -1e-45];
        assert!(are_finite(&finite) && are_finite(&[]));
        for bad in [f32::NAN, -f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
            for at in [0, 4095, 4096, 9999] {
                let mut values = vec![1.0; 10_000];
                values[at] = bad;
                assert!(!are_finite(&values), "{bad} at {at}");
            }
        }
    }
}
