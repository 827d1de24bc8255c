//! NumPy's npy: what an array says of itself. A magic, a length, and a literal of Python; then the elements.

use std::io::{BufReader, Read};
use std::path::Path;

use crate::ImportError;
use crate::array::{Array, Dtype};
use crate::blob::Blob;
use crate::error::{failed, malformed};
use crate::torch::unread::of_stream;
use crate::unread::{Holds, Unread};

const BEGINNING: [u8; 6] = *b"\x93NUMPY";
/// NumPy itself takes no more than 10 000 unless it is told to.
const HEAD_BYTES_MAX: u32 = 1 << 16;
/// Types of one number have three or four.
const SAID_CHARACTERS_MAX: usize = 20;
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

fn dtype_of(text: &str) -> Dtype {
    let Some((code, size)) = text.strip_prefix(['<', '>', '|']).and_then(|rest| rest.split_at_checked(1))
    else {
        return Dtype::Other;
    };
    match (code, size.parse::<u16>().map_or(0, usize::from)) {
        ("f", 2) => Dtype::F16,
        ("f", 4) => Dtype::F32,
        ("f", 8) => Dtype::F64,
        ("i", size @ (1 | 2 | 4 | 8)) => Dtype::Signed(size),
        ("u", size @ (1 | 2 | 4 | 8)) => Dtype::Unsigned(size),
        ("S", size @ 1..) => Dtype::Bytes(size),
        ("U", size @ 1..) => Dtype::Utf32(4 * size),
        _ => Dtype::Other,
    }
}

/// What stands for the elements' type in the literal, for people.
fn said(text: &str) -> String {
    let said = text.split_once("'descr':").map_or("", |(_, rest)| rest.trim_start());
    match said.strip_prefix('\'').and_then(|rest| rest.split('\'').next()) {
        Some(said) => said.chars().take(SAID_CHARACTERS_MAX).collect(),
        None => RECORD.to_owned(),
    }
}

/// Reads the literal: `{'descr': '<f4', 'fortran_order': False, 'shape': (3, 2), }`.
fn read_literal(text: &str) -> Option<(Dtype, bool, Vec<u64>)> {
    let value = |key: &str| text.split_once(&format!("'{key}':")).map(|(_, rest)| rest.trim_start());
    // A record of several fields has a list here.
    let dtype = value("descr")?.strip_prefix('\'').and_then(|rest| rest.split('\'').next());
    let order = value("fortran_order")?;
    let is_fortran = order.starts_with("True");
    if !is_fortran && !order.starts_with("False") {
        return None;
    }
    let (sizes, _) = value("shape")?.strip_prefix('(')?.split_once(')')?;
    let sizes = sizes.split(',').map(str::trim).filter(|size| !size.is_empty());
    let shape = sizes.map(|size| size.parse().ok()).collect::<Option<Vec<u64>>>()?;
    // Of one dimension both orders are the same.
    Some((dtype.map_or(Dtype::Other, dtype_of), !is_fortran || shape.len() < 2, shape))
}

pub(crate) fn read_head(mut file: impl Read, path: &Path) -> Result<Head, ImportError> {
    let mut start = [0; 8];
    file.read_exact(&mut start).map_err(failed(path, "read"))?;
    let (length, before) = match (start[..6] == BEGINNING, start[6]) {
        (true, 1) => {
            let mut length = [0; 2];
            file.read_exact(&mut length).map_err(failed(path, "read"))?;
            (u32::from(u16::from_le_bytes(length)), 10)
        }
        (true, 2 | 3) => {
            let mut length = [0; 4];
            file.read_exact(&mut length).map_err(failed(path, "read"))?;
            (u32::from_le_bytes(length), 12)
        }
        _ => return Err(malformed(path, "it is not a NumPy array of format 1 to 3: save it again")),
    };
    if length > HEAD_BYTES_MAX {
        return Err(malformed(path, format!("the NumPy header is corrupt: it declares {length} bytes")));
    }
    let mut text = Vec::new();
    file.take(length.into()).read_to_end(&mut text).map_err(failed(path, "read"))?;
    let text = std::str::from_utf8(&text).unwrap_or_default();
    let literal = read_literal(text);
    let Some((dtype, is_row_major, shape)) = literal.filter(|_| text.len() == length as usize) else {
        return Err(malformed(path, "the NumPy header is corrupt: save the array again"));
    };
    Ok(Head { dtype, said: said(text), shape, is_row_major, bytes: before + u64::from(length) })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literals_are_read_as_numpy_writes_them() {
        let read = |text| read_literal(text);
        assert_eq!(
            read("{'descr': '<f4', 'fortran_order': False, 'shape': (3, 2), }  \n"),
            Some((Dtype::F32, true, vec![3, 2]))
        );
        assert_eq!(
            read("{'descr': '<u8', 'fortran_order': True, 'shape': (7,), }"),
            Some((Dtype::Unsigned(8), true, vec![7]))
        );
        assert_eq!(
            read("{'descr': '<f8', 'fortran_order': True, 'shape': (3, 2), }"),
            Some((Dtype::F64, false, vec![3, 2]))
        );
        let record = "{'descr': [('a', '<f4'), ('b', '<f4')], 'fortran_order': False, 'shape': (), }";
        assert_eq!(read(record), Some((Dtype::Other, true, vec![])));
        for wrong in [
            "",
            "{}",
            "{'descr': '<f4', 'fortran_order': 0, 'shape': ()}",
            "{'descr': '<f4', 'fortran_order': False, 'shape': (-1,)}",
        ] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }
}
