//! How a table's weights are stored, and the conversions to and from f32.
//!
//! A stored row is a sequence of 32-bit words, which all storage code passes on as the bits of floats. A word holds one
//! f32 weight or two 16-bit ones, the first in its low half. An odd row is padded with zero.
//!
//! Rounding is part of the format: every replica must compute the same bits.

use crate::encoding::{bf16_to_f32, f16_to_f32};
use crate::v1::{TableDefinition, TensorDtype};

/// The type of a table's weights.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Precision {
    /// IEEE 754 binary32.
    #[default]
    F32,
    /// The upper half of an f32.
    Bf16,
    /// IEEE 754 binary16.
    F16,
}

impl Precision {
    /// `None` for a [`TensorDtype`] that this build does not know.
    #[must_use]
    pub fn from_dtype(dtype: i32) -> Option<Self> {
        Some(match TensorDtype::try_from(dtype).ok()? {
            TensorDtype::F32 => Self::F32,
            TensorDtype::Bf16 => Self::Bf16,
            TensorDtype::F16 => Self::F16,
        })
    }

    /// Of a definition that a server has accepted.
    #[must_use]
    pub fn of(definition: &TableDefinition) -> Self {
        Self::from_dtype(definition.dtype).unwrap_or_default()
    }

    /// The value for a definition.
    #[must_use]
    pub fn dtype(self) -> TensorDtype {
        match self {
            Self::F32 => TensorDtype::F32,
            Self::Bf16 => TensorDtype::Bf16,
            Self::F16 => TensorDtype::F16,
        }
    }

    /// The name that users give.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::F32 => "f32",
            Self::Bf16 => "bf16",
            Self::F16 => "f16",
        }
    }

    /// Whether a word holds two weights.
    #[must_use]
    pub fn is_half(self) -> bool {
        self != Self::F32
    }

    /// The words that `dim` weights take.
    #[must_use]
    pub fn words(self, dim: usize) -> usize {
        if self.is_half() { dim.div_ceil(2) } else { dim }
    }

    /// The largest finite weight.
    #[must_use]
    pub fn largest(self) -> f32 {
        match self {
            Self::F32 => f32::MAX,
            Self::Bf16 => bf16_to_f32(0x7f7f),
            Self::F16 => f16_to_f32(0x7bff),
        }
    }

    /// Fills `weights` from a stored row. Exact.
    #[inline]
    pub fn widen(self, words: &[f32], weights: &mut [f32]) {
        match self {
            Self::F32 => weights.iter_mut().zip(words).for_each(|(weight, word)| *weight = *word),
            Self::Bf16 => unpack(words.iter().map(|word| word.to_bits()), weights, bf16_to_f32),
            Self::F16 => unpack(words.iter().map(|word| word.to_bits()), weights, f16_to_f32),
        }
    }

    /// The `dim` weights of a stored row.
    #[must_use]
    pub fn widened(self, words: &[f32], dim: usize) -> Vec<f32> {
        let mut weights = vec![0.0; dim];
        self.widen(words, &mut weights);
        weights
    }

    /// Converts stored rows of `dim` weights to rows of f32. Both are little-endian.
    #[must_use]
    pub fn widen_rows(self, rows: &[u8], dim: usize) -> Vec<u8> {
        let rows = rows.chunks_exact(4 * self.words(dim).max(1));
        let mut wide = vec![[0; 4]; rows.len() * dim];
        for (row, wide) in rows.zip(wide.chunks_exact_mut(dim.max(1))) {
            let words = row.as_chunks().0.iter().map(|word| u32::from_le_bytes(*word));
            match self {
                Self::F32 => wide.copy_from_slice(row.as_chunks().0),
                Self::Bf16 => unpack(words, wide, |bits| bf16_to_f32(bits).to_le_bytes()),
                Self::F16 => unpack(words, wide, |bits| f16_to_f32(bits).to_le_bytes()),
            }
        }
        wide.into_flattened()
    }

    /// Stores the nearest values, with ties to even.
    pub fn narrow(self, weights: &[f32], words: &mut [f32]) {
        let nearest =
            |round: fn(f32) -> u16, nan| move |_, value: f32| if value.is_nan() { nan } else { round(value) };
        match self {
            Self::F32 => self.widen(weights, words),
            Self::Bf16 => {
                pack(weights, words, nearest(|value| half::bf16::from_f32(value).to_bits(), BF16_NAN))
            }
            Self::F16 => pack(weights, words, nearest(|value| half::f16::from_f32(value).to_bits(), F16_NAN)),
        }
    }

    /// Stores one of each weight's two neighbors, such that the expected value is the weight. Updates that are smaller
    /// than the gap then add up instead of being lost. The choice depends on `seed`, the column and the weight.
    #[inline]
    pub fn narrow_stochastically(self, weights: &[f32], seed: u32, words: &mut [f32]) {
        match self {
            Self::F32 => self.widen(weights, words),
            Self::Bf16 => {
                pack(weights, words, |column, value| dither_bf16(value, noise(seed, column, value)))
            }
            Self::F16 => pack(weights, words, |column, value| dither_f16(value, noise(seed, column, value))),
        }
    }
}

const BF16_NAN: u16 = 0x7fc0;
const F16_NAN: u16 = 0x7e00;

#[inline]
fn unpack<T>(mut words: impl Iterator<Item = u32>, weights: &mut [T], widen: impl Fn(u16) -> T) {
    let (pairs, odd) = weights.as_chunks_mut::<2>();
    for (pair, word) in pairs.iter_mut().zip(&mut words) {
        *pair = [widen(word as u16), widen((word >> 16) as u16)];
    }
    for (weight, word) in odd.iter_mut().zip(words) {
        *weight = widen(word as u16);
    }
}

#[inline]
fn pack(weights: &[f32], words: &mut [f32], narrow: impl Fn(u32, f32) -> u16) {
    let (pairs, odd) = weights.as_chunks::<2>();
    for (at, (word, [low, high])) in words.iter_mut().zip(pairs).enumerate() {
        let column = 2 * at as u32;
        *word = f32::from_bits(u32::from(narrow(column, *low)) | u32::from(narrow(column + 1, *high)) << 16);
    }
    if let (Some(word), [low]) = (words.get_mut(pairs.len()), odd) {
        *word = f32::from_bits(narrow(2 * pairs.len() as u32, *low).into());
    }
}

/// A multiply-xorshift hash. Its upper bits are the well-mixed ones.
#[inline]
fn noise(seed: u32, column: u32, value: f32) -> u32 {
    let mixed = seed.wrapping_add(column.wrapping_mul(0x9e37_79b9)) ^ value.to_bits();
    let mixed = (mixed ^ mixed >> 16).wrapping_mul(0x2c1b_3c6d);
    (mixed ^ mixed >> 15).wrapping_mul(0x297a_2d39)
}

#[inline]
fn dither_bf16(value: f32, noise: u32) -> u16 {
    if value.is_nan() { BF16_NAN } else { (value.to_bits().wrapping_add(noise >> 16) >> 16) as u16 }
}

/// Like any overflow, one beyond the largest value gives an infinity.
#[inline]
fn dither_f16(value: f32, noise: u32) -> u16 {
    const SMALLEST_NORMAL: u32 = (127 - 14) << 23;
    const REBIAS: u32 = (127 - 15) << 23;
    /// 2^37: subnormals are multiples of 2^-24, and 13 more bits are rounded away.
    const SUBNORMAL_SCALE: f32 = f32::from_bits((127 + 37) << 23);
    let magnitude = value.to_bits() & 0x7fff_ffff;
    let subnormal = (f32::from_bits(magnitude.min(SMALLEST_NORMAL)) * SUBNORMAL_SCALE) as i32 as u32;
    let fixed = if magnitude < SMALLEST_NORMAL { subnormal } else { magnitude - REBIAS };
    let rounded = ((fixed + (noise >> 19)) >> 13).min(0x7c00) as u16;
    if value.is_nan() { F16_NAN } else { (value.to_bits() >> 16) as u16 & 0x8000 | rounded }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::mix64;

    const HALVES: [Precision; 2] = [Precision::Bf16, Precision::F16];

    fn dithered(precision: Precision, value: f32, seed: u64) -> [f32; 3] {
        let (mut words, mut weights) = ([0.0; 2], [0.0; 3]);
        precision.narrow_stochastically(&[value; 3], mix64(seed) as u32, &mut words);
        precision.widen(&words, &mut weights);
        weights
    }

    #[test]
    fn every_representable_value_survives_both_roundings() {
        for precision in HALVES {
            for bits in 0..=u32::from(u16::MAX) {
                let value = precision.widened(&[f32::from_bits(bits)], 1)[0];
                let mut word = [0.0];
                precision.narrow(&[value], &mut word);
                if value.is_nan() {
                    assert!(precision.widened(&word, 1)[0].is_nan());
                    assert!(dithered(precision, value, 1)[0].is_nan());
                } else {
                    assert_eq!(word[0].to_bits(), bits);
                    assert_eq!(
                        dithered(precision, value, bits.into()).map(f32::to_bits),
                        [value.to_bits(); 3]
                    );
                }
            }
        }
    }

    #[test]
    fn stochastic_rounding_picks_a_neighbor_and_is_unbiased() {
        const DRAWS: u64 = 20_000;
        for precision in HALVES {
            for low_bits in [0, 1, 0x03ff, 0x0400, 0x3bff, 0x3f80, 0x7bfe, 0x8001, 0xbc01] {
                let [low, high] = [0, 1].map(|up| precision.widened(&[f32::from_bits(low_bits + up)], 1)[0]);
                for share in [1.0 / 64.0, 0.25, 0.875] {
                    let value = low + (high - low) * share;
                    let all: Vec<f32> =
                        (0..DRAWS).flat_map(|seed| dithered(precision, value, seed)).collect();
                    assert!(all.iter().all(|weight| [low, high].contains(weight)));
                    let found =
                        all.iter().filter(|weight| **weight == high).count() as f32 / all.len() as f32;
                    assert!((found - share).abs() < 0.006, "{precision:?} {value}: {found}, not {share}");
                }
            }
        }
    }

    #[test]
    fn an_overflow_is_an_infinity_and_not_a_plausible_number() {
        assert_eq!(dithered(Precision::F16, -70_000.0, 1), [f32::NEG_INFINITY; 3]);
        assert_eq!(dithered(Precision::F16, f32::MAX, 1), [f32::INFINITY; 3]);
    }

    #[test]
    fn rows_of_an_odd_width_drop_their_padding() {
        let mut words = [0.0; 4];
        Precision::Bf16.narrow(&[1.0, -2.0, 3.0], &mut words[..2]);
        Precision::Bf16.narrow(&[4.0, 5.0, 0.5], &mut words[2..]);
        assert_eq!(words.map(f32::to_bits), [0xc000_3f80, 0x4040, 0x40a0_4080, 0x3f00]);
        let wide = Precision::Bf16.widen_rows(words.map(f32::to_le_bytes).as_flattened(), 3);
        assert_eq!(wide, [1.0, -2.0, 3.0, 4.0, 5.0, 0.5].map(f32::to_le_bytes).as_flattened());
    }
}
