//! Vectors that are written as text in one cell.

use std::path::PathBuf;
use std::sync::Arc;

use super::ImportError;
use super::cell::{self, Cell, Convert, number, quoted};
use super::chunks::Chunks;
use super::error::malformed;
use super::field::{Decode, Field, Kind};

/// The argument of `np.float32(0.5)`, or the list in `tensor([0.5], device='cpu')`.
fn argument(text: &[u8]) -> Option<&[u8]> {
    let call = text.strip_suffix(b")")?;
    let (name, rest) = call.split_at(memchr::memchr(b'(', call)?);
    let is_known =
        ["np.", "array", "tensor", "DenseVector"].iter().any(|known| name.starts_with(known.as_bytes()));
    is_known.then(|| &rest[1..memchr::memrchr(b']', rest).map_or(rest.len(), |at| at + 1)])
}

/// What is inside the brackets, if there are any.
pub(crate) fn enclosed(cell: &[u8]) -> Option<&[u8]> {
    let cell = cell.trim_ascii();
    match argument(cell).unwrap_or(cell) {
        // A JSON object or a Python dict.
        [b'{', inner @ ..]
            if inner.contains(&b':') && matches!(inner.trim_ascii_start(), [b'"' | b'\'', ..]) =>
        {
            None
        }
        // A spreadsheet's negative number.
        [b'(', inner @ .., b')'] if number(inner).is_some() => None,
        [b'[', b'[', inner @ .., b']', b']']
        | [b'[', inner @ .., b']']
        | [b'{', inner @ .., b'}']
        | [b'(', inner @ .., b')'] => Some(inner),
        _ => None,
    }
}

/// A list has one kind of separator. A missing value is an empty item.
pub(crate) fn items(cell: &[u8]) -> impl Iterator<Item = &[u8]> {
    let inner = enclosed(cell).unwrap_or(cell);
    let separator = b";|,\x02".iter().copied().find(|separator| inner.contains(separator));
    inner
        .split(move |byte| separator.map_or(b" \r\n".contains(byte), |separator| *byte == separator))
        .filter(move |item| separator.is_some() || !item.is_empty())
        .map(|item| argument(item.trim_ascii()).unwrap_or(item))
}

/// The length of the list, if the cell is clearly one. Without brackets, `1 234.5` and `3|7` are not.
pub(crate) fn length(cell: &[u8]) -> Option<usize> {
    let is_list = if enclosed(cell).is_some() {
        items(cell).any(|item| number(item).is_some())
    } else {
        items(cell).all(|item| number(item).is_some() || cell::is_missing(item))
            && items(cell).filter(|item| item.contains(&b'.')).nth(1).is_some()
    };
    is_list.then(|| items(cell).count() - usize::from(has_trailing_comma(cell)))
}

/// Whether a cell starts like `["0.5", "1"]`.
pub(crate) fn has_quoted_numbers(cell: &[u8]) -> bool {
    let mut pieces = cell.split(|byte| matches!(*byte, b'"' | b'\''));
    pieces.next().is_some_and(|start| start.trim_ascii() == b"[") && pieces.next().and_then(number).is_some()
}

/// Python prints a tuple of one value as `(0.5,)`.
fn has_trailing_comma(cell: &[u8]) -> bool {
    cell.ends_with(b",)")
}

/// Appends plain decimals with one separator, and maybe a space, between them. This is the common case of a row or a list,
/// and it needs no splitting. Unless the text is exactly `width` of them, it appends nothing and returns false.
pub(crate) fn read_plain(mut text: &[u8], separator: u8, width: usize, out: &mut Vec<f32>) -> bool {
    let start = out.len();
    while let Ok((value, length)) = fast_float2::parse_partial::<f64, _>(text) {
        out.push(value as f32);
        match &text[length..] {
            [] if out.len() - start == width => return true,
            [found, b' ', rest @ ..] | [found, rest @ ..] if *found == separator => text = rest,
            _ => break,
        }
    }
    out.truncate(start);
    false
}

/// Appends the `width` values of a cell.
pub(crate) fn read<T>(
    cell: &[u8],
    width: usize,
    convert: Convert<T>,
    out: &mut Vec<T>,
) -> Result<(), String> {
    let start = out.len();
    for item in items(cell).filter(|item| !item.is_empty() || !has_trailing_comma(cell)) {
        if item.contains(&b',') {
            return Err(format!("the list {} has two kinds of separators", quoted(cell)));
        }
        out.push(convert(Cell::Text(item))?);
    }
    if out.len() - start == width {
        Ok(())
    } else {
        Err(format!("{} is not a list of {width} numbers", quoted(cell)))
    }
}

/// Whether a cell could be a vector in any encoding: raw bytes, base64, or mostly numbers.
pub(crate) fn may_be_encoded(cell: &[u8]) -> bool {
    let is_base64 = cell.iter().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(byte))
        && cell.len().is_multiple_of(4)
        && (cell.len() > 64
            || cell.ends_with(b"=")
            || (cell.len() >= 16 && cell.iter().any(|byte| b"+/".contains(byte))));
    let tokens = cell.split(|byte| b" ,;|:[](){}\"'\n".contains(byte));
    let numbers: Vec<_> = tokens.filter(|token| number(token).is_some()).collect();
    let is_timestamp = cell.get(4) == Some(&b'-') && cell.get(7) == Some(&b'-');
    let is_numbers = numbers.len() > 1
        && !is_timestamp
        && 2 * numbers.iter().map(|token| token.len() + 1).sum::<usize>() > cell.len();
    cell::is_binary(cell) || cell.starts_with(b"b'") || is_base64 || is_numbers
}

/// A string column as vectors, if its first cell is a list.
pub(crate) fn decoded(field: &Field, path: PathBuf) -> Option<Field> {
    if field.kind != Kind::Text || !field.is_scalar() {
        return None;
    }
    let width = length(&field.source.first_text()?)?;
    let source = Arc::new(Lists { path, strings: field.clone(), width });
    Some(Field { kind: Kind::Float, shape: vec![field.rows(), width as u64], source, ..field.clone() })
}

#[derive(Debug, Clone)]
struct Lists {
    path: PathBuf,
    strings: Field,
    width: usize,
}

impl Decode for Lists {
    fn decode<T: Clone + Default + Send + 'static>(
        &self,
        convert: Convert<T>,
        _chunk: usize,
    ) -> Result<Chunks<T>, ImportError> {
        let Lists { path, strings, width } = self.clone();
        Ok(Box::new(strings.source.texts()?.zip(1_u64..).map(move |(cells, row)| {
            let mut out = Vec::new();
            for cell in cells? {
                read(&cell, width, convert, &mut out).map_err(|reason| {
                    malformed(&path, format!("row {row}, column {}: {reason}", strings.name))
                })?;
            }
            Ok(out)
        })))
    }
}
