//! Arrays of safetensors, npy and npz files: their location, element types and decoding.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::sync::Arc;

use flate2::CrcReader;
use flate2::read::DeflateDecoder;
use half::{bf16, f16};

use super::cell::{self, Cell, Convert};
use super::chunks::{self, CHUNK, Chunks};
use super::error::{failed, malformed};
use super::field::{Field, Kind, Source};
use super::{ImportError, spill};

/// The type of an element. Sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dtype {
    F16,
    Bf16,
    F32,
    F64,
    Signed(usize),
    Unsigned(usize),
    /// Padded with zeros, as is `Utf32`.
    Bytes(usize),
    Utf32(usize),
    /// Not supported.
    Other,
}

impl Dtype {
    fn bytes(self) -> usize {
        match self {
            Dtype::F16 | Dtype::Bf16 => 2,
            Dtype::F32 => 4,
            Dtype::F64 => 8,
            Dtype::Signed(bytes) | Dtype::Unsigned(bytes) | Dtype::Bytes(bytes) | Dtype::Utf32(bytes) => {
                bytes
            }
            Dtype::Other => 0,
        }
    }

    fn convert<T>(self, raw: &[u8], is_big_endian: bool, convert: Convert<T>) -> Result<T, String> {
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
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Array {
    pub(super) name: String,
    pub(super) dtype: Dtype,
    /// What the file calls its elements.
    pub(super) said: String,
    pub(super) shape: Vec<u64>,
    /// Else the first dimension is the fastest.
    pub(super) is_row_major: bool,
    pub(super) place: Place,
}

/// Bytes of a file, and what they become.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) path: PathBuf,
    pub(super) start: u64,
    /// In the file.
    pub(super) bytes: u64,
    pub(super) is_packed: bool,
    /// What stands before the elements, of what was unpacked.
    pub(super) head: u64,
    /// Of all that was unpacked.
    pub(super) crc32: Option<u32>,
}

impl Array {
    /// Bytes of its elements; `None`: more than can be.
    pub(super) fn element_bytes(&self) -> Option<u64> {
        let sizes = self.shape.iter().copied().chain([self.dtype.bytes() as u64]);
        sizes.into_iter().try_fold(1_u64, u64::checked_mul)
    }

    pub(super) fn into_field(self) -> Field {
        let kind = match self.dtype {
            Dtype::F16 | Dtype::Bf16 | Dtype::F32 | Dtype::F64 => Kind::Float,
            Dtype::Signed(_) | Dtype::Unsigned(_) => Kind::Int,
            // Pickled objects cannot be read, but may well be keys.
            Dtype::Other if self.said != "|O" => Kind::Other,
            Dtype::Bytes(_) | Dtype::Utf32(_) | Dtype::Other => Kind::Text,
        };
        Field {
            name: self.name.clone(),
            kind,
            shape: self.shape.clone(),
            is_key: false,
            source: Arc::new(self),
        }
    }

    /// The elements in the file's order. The checksum is verified before the last chunk is returned.
    fn read<T: 'static>(&self, convert: Convert<T>) -> Result<Chunks<T>, ImportError> {
        let Array { name, dtype, said, place, .. } = self.clone();
        let path = place.path.clone();
        let wrong = move |reason: &str| malformed(&path, format!("array {name}: {reason}"));
        if dtype == Dtype::Other {
            return Err(wrong(&format!(
                "type {said} is not supported: convert it to floats, integers or strings"
            )));
        }
        let mut input = CrcReader::new(unpack(&place)?);
        std::io::copy(&mut (&mut input).take(place.head), &mut std::io::sink())
            .map_err(failed(&place.path, "read"))?;
        let (size, is_big_endian) = (dtype.bytes(), said.starts_with('>'));
        let (mut left, mut buffer) = (self.element_bytes().unwrap_or(0), Vec::new());
        Ok(chunks::from_fn(move || {
            let bytes = left.min(CHUNK.next_multiple_of(size) as u64);
            buffer.clear();
            (&mut input).take(bytes).read_to_end(&mut buffer).map_err(failed(&place.path, "read"))?;
            left -= bytes;
            if buffer.len() as u64 != bytes {
                return Err(wrong("the file is truncated"));
            }
            if left == 0 && place.crc32.is_some_and(|expected| expected != input.crc().sum()) {
                return Err(wrong("checksum mismatch"));
            }
            let elements = buffer.chunks_exact(size).map(|raw| dtype.convert(raw, is_big_endian, convert));
            elements.collect::<Result<_, _>>().map_err(|reason| wrong(&reason))
        }))
    }
}

impl Source for Array {
    fn weights(&self) -> Result<Chunks<f32>, ImportError> {
        let stored = self.read(cell::weight)?;
        if self.is_row_major { Ok(stored) } else { spill::transpose(stored, &self.shape) }
    }

    fn ids(&self, convert: Convert<u64>) -> Result<Chunks<u64>, ImportError> {
        self.read(convert)
    }
}

/// The decompressed bytes of a place.
pub(super) fn unpack(place: &Place) -> Result<Box<dyn Read + Send>, ImportError> {
    let mut file = File::open(&place.path).map_err(failed(&place.path, "open"))?;
    file.seek(SeekFrom::Start(place.start)).map_err(failed(&place.path, "read"))?;
    let bytes = file.take(place.bytes);
    Ok(if place.is_packed { Box::new(DeflateDecoder::new(bytes)) } else { Box::new(bytes) })
}
