//! Arrays of safetensors, NumPy and PyTorch files: their location, element types and decoding.

use std::io::Read;
use std::sync::Arc;

use half::{bf16, f16};

use super::blob::{Blob, read_bytes};
use super::cell::{self, Cell, Convert};
use super::chunks::{self, CHUNK, Chunks};
use super::error::{failed, malformed};
use super::field::{Field, Kind, Source};
use super::{ImportError, spill};

/// The type of an element. Sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dtype {
    F16,
    Bf16,
    F32,
    F64,
    Signed(usize),
    Unsigned(usize),
    /// Padded with zeros, as is `Utf32`.
    Bytes(usize),
    Utf32(usize),
    Uuid,
    /// Not supported.
    Other,
}

impl Dtype {
    pub(crate) fn kind(self) -> Kind {
        match self {
            Dtype::F16 | Dtype::Bf16 | Dtype::F32 | Dtype::F64 => Kind::Float,
            Dtype::Signed(_) | Dtype::Unsigned(_) => Kind::Int,
            Dtype::Bytes(_) | Dtype::Utf32(_) | Dtype::Uuid => Kind::Text,
            Dtype::Other => Kind::Other,
        }
    }

    pub(crate) fn bytes(self) -> usize {
        match self {
            Dtype::F16 | Dtype::Bf16 => 2,
            Dtype::F32 => 4,
            Dtype::F64 => 8,
            Dtype::Uuid => 16,
            Dtype::Signed(bytes) | Dtype::Unsigned(bytes) | Dtype::Bytes(bytes) | Dtype::Utf32(bytes) => {
                bytes
            }
            Dtype::Other => 0,
        }
    }

    pub(crate) fn convert<T>(
        self,
        raw: &[u8],
        is_big_endian: bool,
        convert: Convert<T>,
    ) -> Result<T, String> {
        let word = |raw: &[u8]| {
            let shift_in = |word: u64, byte: &u8| word << 8 | u64::from(*byte);
            if is_big_endian { raw.iter().fold(0, shift_in) } else { raw.iter().rfold(0, shift_in) }
        };
        let text: String;
        convert(match self {
            Dtype::F16 => Cell::Float(f16::from_bits(word(raw) as u16).into(), f16::MANTISSA_DIGITS),
            Dtype::Bf16 => Cell::Float(bf16::from_bits(word(raw) as u16).into(), bf16::MANTISSA_DIGITS),
            Dtype::F32 => Cell::Float(f32::from_bits(word(raw) as u32).into(), f32::MANTISSA_DIGITS),
            Dtype::F64 => Cell::Float(f64::from_bits(word(raw)), f64::MANTISSA_DIGITS),
            Dtype::Signed(16) | Dtype::Unsigned(16) => {
                let value = raw.iter().rfold(0_i128, |value, byte| value << 8 | i128::from(*byte));
                if value < 0 && self == Dtype::Unsigned(16) {
                    return Err("an integer has more than 127 bits".into());
                }
                Cell::Int(value)
            }
            Dtype::Uuid => {
                text = cell::uuid(raw);
                Cell::Text(text.as_bytes())
            }
            Dtype::Signed(bytes) => {
                Cell::Int(i128::from(word(raw)) << (128 - 8 * bytes) >> (128 - 8 * bytes))
            }
            Dtype::Unsigned(_) => Cell::Int(word(raw).into()),
            Dtype::Bytes(_) | Dtype::Other => {
                Cell::Text(&raw[..raw.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)])
            }
            Dtype::Utf32(_) => {
                let characters = raw.chunks(4).map(|unit| char::from_u32(word(unit) as u32));
                text = characters.collect::<Option<_>>().ok_or("a string is not valid Unicode")?;
                Cell::Text(text.trim_end_matches('\0').as_bytes())
            }
        })
    }
}

/// An array of a file.
#[derive(Debug, Clone)]
pub(crate) struct Array {
    pub(crate) name: String,
    pub(crate) dtype: Dtype,
    /// What the file calls its elements.
    pub(crate) said: String,
    pub(crate) shape: Vec<u64>,
    /// Else the first dimension is the fastest.
    pub(crate) is_row_major: bool,
    pub(crate) blob: Blob,
    /// Decompressed bytes before the elements.
    pub(crate) head: u64,
    /// Of a slice of a row-major array, in elements. Empty if the elements are adjacent.
    pub(crate) strides: Vec<u64>,
}

/// The elements from the first of a slice to its last. `None` unless they are stored once each, in row-major order.
pub(crate) fn span(shape: &[u64], strides: &[u64]) -> Option<u64> {
    shape.iter().zip(strides).try_rfold(1, |inner: u64, (size, stride)| {
        size.checked_sub(1)?
            .checked_mul(*stride)?
            .checked_add(inner)
            .filter(|_| *size == 1 || *stride >= inner)
    })
}

fn is_in_slice(offset: u64, shape: &[u64], strides: &[u64]) -> bool {
    let mut steps = shape.iter().zip(strides).filter(|(size, _)| **size > 1);
    steps.try_fold(offset, |rest, (size, stride)| (rest / stride < *size).then(|| rest % stride)) == Some(0)
}

impl Array {
    /// Bytes of its elements; `None`: more than can be.
    pub(crate) fn element_bytes(&self) -> Option<u64> {
        if !self.strides.is_empty() {
            return span(&self.shape, &self.strides)?.checked_mul(self.dtype.bytes() as u64);
        }
        let sizes = self.shape.iter().copied().chain([self.dtype.bytes() as u64]);
        sizes.into_iter().try_fold(1_u64, u64::checked_mul)
    }

    pub(crate) fn into_field(self) -> Field {
        // Pickled objects cannot be read, but may well be keys.
        let kind = if self.said == "|O" { Kind::Text } else { self.dtype.kind() };
        Field {
            name: self.name.clone(),
            kind,
            shape: self.shape.clone(),
            is_key: false,
            source: Arc::new(self),
        }
    }

    /// The elements in the file's order. The checksum is verified before the last chunk is returned.
    fn read<T: 'static>(&self, convert: Convert<T>, chunk: usize) -> Result<Chunks<T>, ImportError> {
        let Array { name, dtype, said, blob, head, shape, strides, .. } = self.clone();
        let path = blob.path.clone();
        let wrong = move |reason: &str| malformed(&path, format!("array {name}: {reason}"));
        if dtype == Dtype::Other {
            let note = if said == "|O" { " (pickled objects)" } else { "" };
            let other_way = if said == "|O" { ". If it has no ids, pass --row-numbers" } else { "" };
            return Err(wrong(&format!(
                "type {said}{note} is not supported: convert it to floats, integers or strings{other_way}"
            )));
        }
        let mut input = blob.open()?;
        std::io::copy(&mut (&mut input).take(head), &mut std::io::sink())
            .map_err(failed(&blob.path, "read"))?;
        let (size, is_big_endian) = (dtype.bytes(), said.starts_with('>'));
        let (mut left, mut buffer) = (self.element_bytes().unwrap_or(0), Vec::new());
        let mut offsets = 0..;
        Ok(chunks::from_fn(move || {
            loop {
                let bytes = left.min(chunk.next_multiple_of(size) as u64);
                read_bytes(&mut input, bytes, &mut buffer).map_err(|error| wrong(&error.to_string()))?;
                left -= bytes;
                if left == 0 && blob.crc32.is_some() {
                    std::io::copy(&mut input, &mut std::io::sink())
                        .map_err(|error| wrong(&error.to_string()))?;
                }
                let stored = buffer.chunks_exact(size).zip(&mut offsets);
                let elements = stored
                    .filter(|(_, offset)| strides.is_empty() || is_in_slice(*offset, &shape, &strides))
                    .map(|(raw, _)| dtype.convert(raw, is_big_endian, convert));
                let elements: Vec<T> = elements.collect::<Result<_, _>>().map_err(|reason| wrong(&reason))?;
                if left == 0 || !elements.is_empty() {
                    return Ok(elements);
                }
            }
        }))
    }
}

impl Source for Array {
    fn weights(&self) -> Result<Chunks<f32>, ImportError> {
        let stored = self.read(cell::weight, CHUNK)?;
        if self.is_row_major { Ok(stored) } else { spill::transpose(stored, &self.shape) }
    }

    fn ids(&self, convert: Convert<u64>) -> Result<Chunks<u64>, ImportError> {
        self.read(convert, CHUNK)
    }

    fn texts(&self) -> Result<Chunks<Vec<u8>>, ImportError> {
        self.read(cell::text, 1)
    }
}
