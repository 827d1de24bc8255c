//! The array of a NumPy file.

use std::io::{BufReader, Read};
use std::num::NonZeroUsize;
use std::path::Path;

use npyz::{DType, NpyHeader, Order, TypeChar, TypeStr};

use crate::ImportError;
use crate::array::{Array, Dtype};
use crate::blob::Blob;
use crate::error::malformed;
use crate::torch::unread::of_stream;
use crate::unread::{Holds, Unread};

const BEGINNING: [u8; 6] = *b"\x93NUMPY";
/// NumPy itself takes no more than 10 000 unless it is told to.
const HEAD_BYTES_MAX: u64 = 1 << 16;
/// For the parser of a header, whose time would otherwise double with each nested bracket.
const PARSER_CALLS_MAX: usize = 1 << 22;
const RECORD: &str = "a record";

/// What stands before the elements.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) dtype: Dtype,
    /// What it calls that itself.
    pub(crate) said: String,
    pub(crate) shape: Vec<u64>,
    pub(crate) is_row_major: bool,
    /// Its own length.
    pub(crate) bytes: u64,
}

fn dtype_of(stored: &TypeStr) -> Dtype {
    match (stored.type_char(), u16::try_from(stored.size_field()).map_or(0, usize::from)) {
        (TypeChar::Float, 2) => Dtype::F16,
        (TypeChar::Float, 4) => Dtype::F32,
        (TypeChar::Float, 8) => Dtype::F64,
        (TypeChar::Int, size @ (1 | 2 | 4 | 8)) => Dtype::Signed(size),
        (TypeChar::Uint, size @ (1 | 2 | 4 | 8)) => Dtype::Unsigned(size),
        (TypeChar::ByteStr, size @ 1..) => Dtype::Bytes(size),
        (TypeChar::UnicodeStr, size @ 1..) => Dtype::Utf32(4 * size),
        _ => Dtype::Other,
    }
}

pub(crate) fn read_head(file: impl Read, path: &Path) -> Result<Head, ImportError> {
    pest::set_call_limit(NonZeroUsize::new(PARSER_CALLS_MAX));
    let mut file = file.take(HEAD_BYTES_MAX);
    let header = NpyHeader::from_reader(&mut file)
        .map_err(|_| malformed(path, "the NumPy header is truncated or corrupt: save the array again"))?;
    let (dtype, said) = match header.dtype() {
        DType::Plain(stored) => (dtype_of(&stored), stored.to_string()),
        _ => (Dtype::Other, RECORD.to_owned()),
    };
    let shape = header.shape().to_vec();
    // With one dimension, both orders are the same.
    let is_row_major = header.order() == Order::C || shape.len() < 2;
    Ok(Head { dtype, said, shape, is_row_major, bytes: HEAD_BYTES_MAX - file.limit() })
}

/// An npy file, or a member of an npz archive, with `bytes` decompressed bytes.
pub(crate) fn array(blob: &Blob, name: String, bytes: u64) -> Result<Array, ImportError> {
    let Head { dtype, said, shape, is_row_major, bytes: head } = read_head(blob.open()?, &blob.path)?;
    let array =
        Array { name, dtype, said, shape, is_row_major, blob: blob.clone(), head, strides: Vec::new() };
    let found = bytes.saturating_sub(head);
    if dtype == Dtype::Other || array.element_bytes() == Some(found) {
        return Ok(array);
    }
    let next = array.element_bytes().and_then(|own| blob.slice(head.checked_add(own)?, 6).ok()?.head(6).ok());
    if blob.codec.is_none() && next.is_some_and(|next| next == BEGINNING) {
        return Err(malformed(
            &blob.path,
            "several arrays were saved to it: save one in each file, or use numpy.savez",
        ));
    }
    let Array { name, shape, .. } = array;
    Err(malformed(&blob.path, format!("array {name} of shape {shape:?} cannot have {found} bytes")))
}

/// What an array of records or of pickled objects could hold.
pub(crate) fn unread(array: &Array) -> Vec<Unread> {
    let name = array.name.clone();
    match (&*array.said, &array.shape[..]) {
        (RECORD, [rows, ..]) => {
            vec![Unread { name, what: "a NumPy record array", rows: *rows..=*rows, holds: Holds::Either }]
        }
        ("|O", [] | [1]) => {
            let what = "a pickled Python object";
            let content = array.blob.stream().map(BufReader::new).and_then(|mut input| {
                std::io::copy(&mut input.by_ref().take(array.head), &mut std::io::sink())?;
                Ok(of_stream(&mut input, &name, what))
            });
            content.unwrap_or_else(|_| vec![Unread::opaque(name, what)])
        }
        ("|O", [rows, ..]) => {
            let holds = if array.shape.len() > 1 { Holds::Either } else { Holds::Ids };
            vec![Unread { name, what: "an array of pickled Python objects", rows: *rows..=*rows, holds }]
        }
        _ => Vec::new(),
    }
}
