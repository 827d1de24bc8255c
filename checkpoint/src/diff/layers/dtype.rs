//! PyTorch's types of elements, as floats.

use evershard_proto::encoding::{bf16_to_f32, f16_to_f32};

/// How the values of a tensor are stored. All are little-endian.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    F64,
    F32,
    F16,
    Bf16,
    E5m2,
    E4m3,
    /// With its bytes.
    Signed(usize),
    Unsigned(usize),
}

impl Kind {
    /// With the values of an element, which are two for a complex number.
    pub(super) fn of(dtype: &str) -> Option<(Kind, u64)> {
        let kind = match dtype {
            "float64" | "complex128" => Kind::F64,
            "float32" | "complex64" => Kind::F32,
            "float16" | "complex32" => Kind::F16,
            "bfloat16" => Kind::Bf16,
            "float8_e5m2" => Kind::E5m2,
            "float8_e4m3fn" => Kind::E4m3,
            "int8" => Kind::Signed(1),
            "int16" => Kind::Signed(2),
            "int32" => Kind::Signed(4),
            "int64" => Kind::Signed(8),
            "uint8" | "bool" => Kind::Unsigned(1),
            "uint16" => Kind::Unsigned(2),
            "uint32" => Kind::Unsigned(4),
            "uint64" => Kind::Unsigned(8),
            _ => return None,
        };
        Some((kind, if dtype.starts_with("complex") { 2 } else { 1 }))
    }

    pub(super) fn bytes(self) -> u64 {
        match self {
            Kind::F64 => 8,
            Kind::F32 => 4,
            Kind::F16 | Kind::Bf16 => 2,
            Kind::E5m2 | Kind::E4m3 => 1,
            Kind::Signed(bytes) | Kind::Unsigned(bytes) => bytes as u64,
        }
    }

    /// Replaces `values`. Wider types are rounded, and finite values stay finite.
    pub(super) fn decode(self, bytes: &[u8], values: &mut Vec<f32>) {
        let halves = || bytes.as_chunks().0.iter().map(|raw| u16::from_le_bytes(*raw));
        let integer =
            |raw: &[u8]| raw.iter().rev().fold(0_u64, |number, byte| number << 8 | u64::from(*byte));
        values.clear();
        match self {
            Kind::F64 => {
                values.extend(bytes.as_chunks().0.iter().map(|raw| narrow(f64::from_le_bytes(*raw))))
            }
            Kind::F32 => values.extend(bytes.as_chunks().0.iter().map(|raw| f32::from_le_bytes(*raw))),
            Kind::F16 => values.extend(halves().map(f16_to_f32)),
            Kind::Bf16 => values.extend(halves().map(bf16_to_f32)),
            Kind::E5m2 => values.extend(bytes.iter().map(|byte| f16_to_f32(u16::from(*byte) << 8))),
            Kind::E4m3 => values.extend(bytes.iter().map(|byte| e4m3(*byte))),
            Kind::Unsigned(size) => values.extend(bytes.chunks(size).map(|raw| integer(raw) as f32)),
            Kind::Signed(size) => {
                let unused = 64 - 8 * size;
                values
                    .extend(bytes.chunks(size).map(|raw| ((integer(raw) << unused) as i64 >> unused) as f32));
            }
        }
    }
}

fn narrow(value: f64) -> f32 {
    if value.is_finite() { (value as f32).clamp(f32::MIN, f32::MAX) } else { value as f32 }
}

/// Its bits are those of an f16 whose exponent is 8 lower. It has no infinity.
fn e4m3(byte: u8) -> f32 {
    let magnitude = u16::from(byte & 0x7f);
    if magnitude == 0x7f {
        f32::NAN
    } else {
        256.0 * f16_to_f32(u16::from(byte & 0x80) << 8 | magnitude << 7)
    }
}
