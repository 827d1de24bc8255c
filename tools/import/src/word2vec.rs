//! Binary word2vec: a line with the row count and the width, then each key, a space and its float32 values.

use std::io::{self, BufRead, BufReader, Read};
use std::sync::Arc;

use super::ImportError;
use super::blob::{Blob, Stream, read_bytes};
use super::cell::{self, Cell, Convert};
use super::chunks::{self, Chunks};
use super::error::failed;
use super::field::{Decode, Field, InputFile, Kind};

const HEADER_BYTES_MAX: u64 = 64;
const KEY_BYTES_MAX: u64 = 1 << 16;
const SPACES: &str = ": a key may have a space, which this format cannot hold, or the file is incomplete";

/// The row count, the width and the bytes after the first line.
fn header(head: &[u8]) -> Option<(u64, u32, &[u8])> {
    let (line, rest) = head.split_at(memchr::memchr(b'\n', head)? + 1);
    let (rows, dim) = std::str::from_utf8(line).ok()?.trim().split_once(' ')?;
    Some((rows.parse().ok()?, dim.parse().ok().filter(|dim| *dim > 0)?, rest))
}

/// The text format has the same first line, but its first row is printed numbers.
pub(crate) fn is_binary(head: &[u8]) -> bool {
    let Some((_, dim, rest)) = header(head) else { return false };
    let line = rest.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let numbers = line.split(u8::is_ascii_whitespace).skip(1).filter_map(cell::number).count();
    numbers < dim.min(8) as usize && cell::is_binary(rest)
}

pub(crate) fn open(blob: &Blob) -> io::Result<InputFile> {
    let head = blob.head(HEADER_BYTES_MAX)?;
    let (rows, dim, _) = header(&head).ok_or_else(|| io::Error::other("its first line is invalid"))?;
    if rows == 0 || dim > evershard_proto::limits::DIM_MAX {
        return Err(io::Error::other(format!(
            "the first line declares {rows} rows of {dim} values, which no table can hold"
        )));
    }
    let field = |name: &str, kind, shape, is_key| Field {
        name: name.into(),
        kind,
        shape,
        is_key,
        source: Arc::new(Column { blob: blob.clone(), rows, dim, is_key }),
    };
    let fields = vec![
        field("key", Kind::Text, vec![rows], true),
        field("vector", Kind::Float, vec![rows, dim.into()], false),
    ];
    Ok(InputFile { path: blob.path.clone(), fields, is_tabular: true, ..InputFile::default() })
}

#[derive(Debug, Clone)]
struct Column {
    blob: Blob,
    rows: u64,
    dim: u32,
    is_key: bool,
}

impl Column {
    fn read_row<T>(
        &self,
        input: &mut BufReader<Stream>,
        row: u64,
        convert: Convert<T>,
        out: &mut Vec<T>,
    ) -> io::Result<()> {
        let mismatch = |what| {
            io::Error::other(format!("the first line declares {} rows, and {what} follow{SPACES}", self.rows))
        };
        let (mut key, mut values) = (Vec::new(), Vec::with_capacity(4 * self.dim as usize));
        input.take(KEY_BYTES_MAX).read_until(b' ', &mut key)?;
        // The original tool ends a row with a line feed, and gensim does not.
        let key = key.trim_prefix(b"\n").strip_suffix(b" ").ok_or_else(|| mismatch("fewer"))?;
        // After a key with a space, the next key starts with the end of the values.
        if key.contains(&0) || (self.is_key && std::str::from_utf8(key).is_err()) {
            return Err(io::Error::other(format!(
                "row {} has the key {}, which is not UTF-8 text{SPACES}",
                row + 1,
                cell::quoted(key)
            )));
        }
        read_bytes(input, 4 * u64::from(self.dim), &mut values)?;
        let mut push = |cell| {
            convert(cell)
                .map(|value| out.push(value))
                .map_err(|reason| io::Error::other(format!("row {}: {reason}", row + 1)))
        };
        if self.is_key {
            push(Cell::Text(key))?;
        } else {
            values.as_chunks().0.iter().try_for_each(|raw| {
                push(Cell::Float(f32::from_le_bytes(*raw).into(), f32::MANTISSA_DIGITS))
            })?;
        }
        if row + 1 == self.rows {
            let mut rest = Vec::new();
            input.take(2).read_to_end(&mut rest)?;
            if !matches!(rest[..], [] | [b'\n']) {
                return Err(mismatch("more"));
            }
        }
        Ok(())
    }
}

impl Decode for Column {
    fn decode<T: Clone + Default + Send + 'static>(
        &self,
        convert: Convert<T>,
        chunk: usize,
    ) -> Result<Chunks<T>, ImportError> {
        let (column, mut input, mut rows) = (self.clone(), BufReader::new(self.blob.open()?), 0..self.rows);
        input.skip_until(b'\n').map_err(failed(&self.blob.path, "read"))?;
        Ok(chunks::from_fn(move || {
            let mut out = Vec::new();
            while out.len() < chunk
                && let Some(row) = rows.next()
            {
                column
                    .read_row(&mut input, row, convert, &mut out)
                    .map_err(failed(&column.blob.path, "read the binary word2vec file"))?;
            }
            Ok(out)
        }))
    }
}
