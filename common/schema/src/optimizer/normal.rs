//! Two normal values from 64 random bits, by Box and Muller (1958).
//!
//! The format defines the values by `logf`, `sinf` and `cosf` of the pinned `libm` crate. Those branch on their argument, so
//! they cannot be vectorized. The functions here evaluate the same polynomials without branches, for the arguments that can
//! occur. Tests compare the bits.

use std::f64::consts::FRAC_PI_2;

/// 24 random bits as a float in `[0, 1)`, exact.
#[inline(always)]
pub(super) fn unit(bits: u64) -> f32 {
    const STEP: f32 = 1.0 / (1u32 << 24) as f32;
    (bits >> 40) as i32 as f32 * STEP
}

/// Two independent values of mean 0 and standard deviation 1.
#[inline(always)]
pub(super) fn pair(bits: u64) -> [f32; 2] {
    let radius = radius(radius_unit(bits as u32));
    let [cosine, sine] = direction(angle(bits));
    [radius * cosine, radius * sine]
}

/// Half a step off zero, so that the logarithm is finite.
#[inline(always)]
fn radius_unit(bits: u32) -> f32 {
    ((f64::from(bits) + 0.5) * (1.0 / 4_294_967_296.0)) as f32
}

#[inline(always)]
fn angle(bits: u64) -> f32 {
    unit(bits) * (2.0 * std::f32::consts::PI)
}

#[inline(always)]
fn radius(unit: f32) -> f32 {
    let square = -2.0 * logarithm(unit);
    if square > 0.0 { square.sqrt() } else { 0.0 }
}

/// The natural logarithm of a positive normal number.
#[inline(always)]
fn logarithm(value: f32) -> f32 {
    const SERIES: [f32; 4] = floats([0x3f2a_aaaa, 0x3ecc_ce13, 0x3e91_e9ee, 0x3e78_9e26]);
    const LN_2_PARTS: [f32; 2] = floats([0x3f31_7180, 0x3717_f7d1]);
    const ROOT_OF_HALF: u32 = 0x3f35_04f3;
    // value = 2^exponent x (1 + offset), where 1 + offset is within a factor of sqrt(2) of 1.
    let above_root = value.to_bits().wrapping_sub(ROOT_OF_HALF);
    let exponent = (above_root.cast_signed() >> 23) as f32;
    let offset = f32::from_bits(ROOT_OF_HALF + (above_root & 0x7f_ffff)) - 1.0;
    let ratio = offset / (2.0 + offset);
    let second = ratio * ratio;
    let fourth = second * second;
    let series = second * (SERIES[0] + fourth * SERIES[2]) + fourth * (SERIES[1] + fourth * SERIES[3]);
    let half_square = 0.5 * offset * offset;
    let small_terms = ratio * (half_square + series) + exponent * LN_2_PARTS[1];
    small_terms - half_square + offset + exponent * LN_2_PARTS[0]
}

const fn floats<const N: usize>(bits: [u32; N]) -> [f32; N] {
    let mut values = [0.0; N];
    let mut at = 0;
    while at < N {
        values[at] = f32::from_bits(bits[at]);
        at += 1;
    }
    values
}

/// The cosine and the sine of an angle in `[0, 2 pi]`.
#[inline(always)]
fn direction(angle: f32) -> [f32; 2] {
    const SINE: [f64; 4] = [
        -0.166_666_666_416_265_24,
        0.008_333_329_385_889_463,
        -1.983_933_483_609_663_2e-4,
        2.718_311_493_989_822e-6,
    ];
    const COSINE: [f64; 4] = [
        -0.499_999_997_251_031,
        0.041_666_623_323_739_06,
        -0.001_388_676_377_460_993,
        2.439_044_879_627_741e-5,
    ];
    // The odd multiples of pi / 4, rounded down.
    const EIGHTHS: [f32; 4] = floats([0x3f49_0fda, 0x4016_cbe3, 0x407b_53d1, 0x40af_eddf]);
    let is_past = |eighth: usize| i32::from(angle > EIGHTHS[eighth]);
    let quarters = is_past(0) + is_past(1) + is_past(2) + is_past(3);
    let rest = f64::from(angle) - f64::from(quarters) * FRAC_PI_2;
    let second = rest * rest;
    let third = second * rest;
    let fourth = second * second;
    let sine = rest + third * (SINE[0] + second * SINE[1]) + third * fourth * (SINE[2] + second * SINE[3]);
    let cosine =
        1.0 + second * COSINE[0] + fourth * COSINE[1] + fourth * second * (COSINE[2] + second * COSINE[3]);
    let [x, y] = if quarters & 1 == 0 { [cosine as f32, sine as f32] } else { [-sine as f32, cosine as f32] };
    if quarters & 2 == 0 { [x, y] } else { [-x, -y] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_extremes_are_finite() {
        for bits in [0, 1, u64::MAX, u64::MAX >> 1, 1 << 63, u64::from(u32::MAX), u64::MAX << 32] {
            assert!(pair(bits).iter().all(|v| v.is_finite() && v.abs() < 6.8), "{bits:x}");
        }
    }

    fn compare_with_libm(stride: usize) {
        for angle in (0..1 << 24).step_by(stride).map(|turn| angle(turn << 40)) {
            let expected = [libm::cosf(angle), libm::sinf(angle)];
            assert_eq!(direction(angle).map(f32::to_bits), expected.map(f32::to_bits), "angle {angle}");
        }
        let units = radius_unit(0).to_bits()..=radius_unit(u32::MAX).to_bits();
        for unit in units.rev().step_by(stride).map(f32::from_bits) {
            // The sign of zero is lost when the mean is added.
            let expected = (-2.0 * libm::logf(unit)).sqrt().abs();
            assert_eq!(radius(unit).to_bits(), expected.to_bits(), "unit {unit}");
        }
    }

    #[test]
    fn a_sample_of_arguments_has_the_bits_of_libm() {
        compare_with_libm(97);
    }

    #[test]
    #[ignore = "takes half a minute without optimization"]
    fn every_argument_has_the_bits_of_libm() {
        compare_with_libm(1);
    }
}
