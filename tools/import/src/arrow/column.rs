//! Streams the rows of one Arrow column from its buffers.

use std::io::{self, BufReader, Read};
use std::sync::Arc;

use super::schema::{Layout, Position, Storage};
use super::{Batch, corrupt, unsigned};
use crate::ImportError;
use crate::array::Dtype;
use crate::blob::{Blob, Stream, read_array, read_bytes};
use crate::cell::{self, Cell, Convert};
use crate::chunks::{self, Chunks};
use crate::dictionary::Dictionary;
use crate::error::malformed;
use crate::field::{Decode, Field, Kind};

const CELL_BYTES_MAX: u64 = 4 << 20;

/// Reads a buffer at increasing offsets, and starts again for an earlier one.
struct Buffer {
    blob: Blob,
    input: BufReader<Stream>,
    at: u64,
    bytes: Vec<u8>,
}

impl Buffer {
    fn open(batch: &Batch, index: usize) -> io::Result<Self> {
        let &(offset, length) = batch.buffers.get(index).ok_or_else(corrupt)?;
        let mut blob = batch.body.slice(unsigned(offset)?, unsigned(length)?)?;
        if batch.codec.is_some() && length > 0 {
            // The decompressed length comes first. It is -1 if the writer left this buffer uncompressed.
            let is_plain = i64::from_le_bytes(read_array(&mut blob.section()?)?) == -1;
            blob = blob.slice(8, blob.bytes - 8)?;
            blob.codec = batch.codec.filter(|_| !is_plain);
        }
        Ok(Buffer { input: BufReader::new(blob.stream()?), blob, at: 0, bytes: Vec::new() })
    }

    /// `count` elements of `size` bytes, from element `first`.
    fn read(&mut self, first: u64, count: u64, size: usize) -> io::Result<&[u8]> {
        let (start, bytes) = (first.saturating_mul(size as u64), count.saturating_mul(size as u64));
        if bytes > CELL_BYTES_MAX {
            return Err(io::Error::other("a cell is larger than 4 MiB"));
        }
        if start != self.at && self.blob.codec.is_none() {
            self.input =
                BufReader::new(self.blob.slice(start, self.blob.bytes.saturating_sub(start))?.stream()?);
        } else if start != self.at {
            if start < self.at {
                (self.input, self.at) = (BufReader::new(self.blob.stream()?), 0);
            }
            io::copy(&mut self.input.by_ref().take(start - self.at), &mut io::sink())?;
        }
        read_bytes(&mut self.input, bytes, &mut self.bytes)?;
        self.at = start + bytes;
        Ok(&self.bytes)
    }
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte))
}

/// A column's position within one batch.
struct Cursor {
    storage: Storage,
    /// The index of the column's first buffer, its validity bitmap.
    first: usize,
    /// The offsets or views; the values of a column that has neither.
    primary: Buffer,
    /// What the offsets or views point into, and its index.
    data: Option<(usize, Buffer)>,
    row: u64,
    /// Where the previous row ended.
    offset: u64,
}

impl Cursor {
    fn open(storage: Storage, position: Position, batch: &Batch) -> io::Result<Self> {
        let (arrays, primary) = match storage {
            Storage::Unread { .. } => {
                return Err(io::Error::other(
                    "its Arrow type is not supported: cast it to plain numbers, strings or a flat list, or write Parquet",
                ));
            }
            Storage::FixedList(..) => (2, 2),
            Storage::List { .. } => (2, 1),
            _ => (1, 1),
        };
        let nodes = batch.nodes.get(position.nodes..position.nodes + arrays).ok_or_else(corrupt)?;
        if unsigned(nodes[0].0)? != batch.rows {
            return Err(corrupt());
        }
        if nodes.iter().any(|(_, nulls)| *nulls != 0) {
            return Err(io::Error::other("it contains a null"));
        }
        let first = position.buffers + batch.view_buffers.get(position.views).ok_or_else(corrupt)?;
        Ok(Cursor {
            storage,
            first,
            primary: Buffer::open(batch, first + primary)?,
            data: None,
            row: 0,
            offset: 0,
        })
    }

    fn data(&mut self, batch: &Batch, index: usize) -> io::Result<&mut Buffer> {
        let open = match self.data.take() {
            Some(open) if open.0 == index => open,
            _ => (index, Buffer::open(batch, self.first + index)?),
        };
        Ok(&mut self.data.insert(open).1)
    }

    /// The first element of a row, and its number of elements.
    fn span(&mut self, row: u64, offset_bytes: usize) -> io::Result<(u64, u64)> {
        let start =
            if row == 0 { little_endian(self.primary.read(0, 1, offset_bytes)?) } else { self.offset };
        self.offset = little_endian(self.primary.read(row + 1, 1, offset_bytes)?);
        Ok((start, self.offset.checked_sub(start).ok_or_else(corrupt)?))
    }

    /// Passes the bytes of the next row to `take`.
    fn read_row(&mut self, batch: &Batch, take: impl FnOnce(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let row = self.row;
        self.row += 1;
        let view: [u8; 16];
        take(match self.storage {
            Storage::Scalar(dtype) => self.primary.read(row, 1, dtype.bytes())?,
            Storage::FixedList(dtype, size) => self.primary.read(row * size, size, dtype.bytes())?,
            Storage::List { dtype, offset_bytes } => {
                let (start, count) = self.span(row, offset_bytes)?;
                self.data(batch, 3)?.read(start, count, dtype.bytes())?
            }
            Storage::Strings { offset_bytes } => {
                let (start, count) = self.span(row, offset_bytes)?;
                self.data(batch, 2)?.read(start, count, 1)?
            }
            Storage::StringViews => {
                view = read_array(&mut self.primary.read(row, 1, 16)?)?;
                let [count, index, start] = [0, 8, 12].map(|at| little_endian(&view[at..at + 4]));
                // A string of up to 12 bytes is inside its view.
                match view[4..].get(..count as usize) {
                    Some(inline) => inline,
                    None => self.data(batch, 2 + index as usize)?.read(start, count, 1)?,
                }
            }
            Storage::Unread { .. } => return Err(corrupt()),
        })
    }
}

#[derive(Debug, Clone)]
pub(super) struct Column {
    layout: Layout,
    batches: Arc<[Batch]>,
    width: u64,
}

impl Column {
    pub(super) fn field(layout: Layout, batches: Arc<[Batch]>, rows: u64) -> Field {
        let (kind, width) = match layout.storage {
            Storage::Scalar(dtype) => (dtype.kind(), None),
            Storage::FixedList(dtype, size) => (dtype.kind(), Some(size)),
            Storage::List { dtype, offset_bytes } => {
                // An error shows when the column is chosen and read.
                let first = batches.iter().find(|batch| batch.dictionary.is_none()).and_then(|batch| {
                    Cursor::open(layout.storage, layout.position, batch).ok()?.span(0, offset_bytes).ok()
                });
                (dtype.kind(), Some(first.map_or(1, |(_, count)| count.max(1))))
            }
            Storage::Strings { .. } | Storage::StringViews => (Kind::Text, None),
            Storage::Unread { kind, is_nested, .. } => (kind, is_nested.then_some(1)),
        };
        let (name, shape) = (layout.name.clone(), [rows].into_iter().chain(width).collect());
        Field {
            name,
            kind,
            shape,
            is_key: false,
            source: Arc::new(Column { layout, batches, width: width.unwrap_or(1) }),
        }
    }

    fn append<T>(&self, row: &[u8], convert: Convert<T>, out: &mut Vec<T>) -> Result<(), String> {
        let (Storage::Scalar(dtype) | Storage::FixedList(dtype, _) | Storage::List { dtype, .. }) =
            self.layout.storage
        else {
            return convert(Cell::Text(row)).map(|value| out.push(value));
        };
        let (count, width) = ((row.len() / dtype.bytes()) as u64, self.width.max(1));
        if count != width {
            return Err(format!("a row has {count} values instead of {width}"));
        }
        row.chunks(dtype.bytes())
            .try_for_each(|raw| dtype.convert(raw, false, convert).map(|value| out.push(value)))
    }
}

/// A column's position within the file.
#[derive(Default)]
struct Reader {
    batch: usize,
    cursor: Option<Cursor>,
    dictionary: Option<Dictionary>,
}

impl Reader {
    fn load_dictionary(&mut self, layout: &Layout, batch: &Batch, extends: bool) -> io::Result<()> {
        let dictionary = self.dictionary.take().filter(|_| extends).map_or_else(Dictionary::new, Ok)?;
        let dictionary = self.dictionary.insert(dictionary);
        let mut cursor = Cursor::open(layout.storage, Position::default(), batch)?;
        (0..batch.rows).try_for_each(|_| cursor.read_row(batch, |value| dictionary.push(value)))
    }

    fn look_up(&mut self, index: &[u8], dtype: Dtype) -> io::Result<&[u8]> {
        let index = dtype.convert(index, false, cell::id).map_err(io::Error::other)?;
        self.dictionary.as_mut().ok_or_else(corrupt)?.get(index)
    }

    fn read<T>(&mut self, column: &Column, convert: Convert<T>, chunk: usize) -> io::Result<Vec<T>> {
        let (layout, mut out) = (&column.layout, Vec::new());
        let (own_id, indices) = layout.dictionary.unzip();
        while let Some(batch) = column.batches.get(self.batch).filter(|_| out.len() < chunk) {
            match batch.dictionary {
                Some((id, extends)) if Some(id) == own_id => self.load_dictionary(layout, batch, extends)?,
                Some(_) => {}
                None => {
                    let open = || {
                        Cursor::open(indices.map_or(layout.storage, Storage::Scalar), layout.position, batch)
                    };
                    let mut cursor = self.cursor.take().map_or_else(open, Ok)?;
                    while out.len() < chunk && cursor.row < batch.rows {
                        cursor.read_row(batch, |stored| {
                            let row = indices.map_or(Ok(stored), |dtype| self.look_up(stored, dtype))?;
                            column.append(row, convert, &mut out).map_err(io::Error::other)
                        })?;
                    }
                    self.cursor = (cursor.row < batch.rows).then_some(cursor);
                }
            }
            self.batch += usize::from(self.cursor.is_none());
        }
        Ok(out)
    }
}

impl Decode for Column {
    fn decode<T: Clone + Default + Send + 'static>(
        &self,
        convert: Convert<T>,
        chunk: usize,
    ) -> Result<Chunks<T>, ImportError> {
        let (column, mut reader) = (self.clone(), Reader::default());
        Ok(chunks::from_fn(move || {
            reader.read(&column, convert, chunk).map_err(|error| {
                malformed(&column.batches[0].body.path, format!("column {}: {error}", column.layout.name))
            })
        }))
    }
}
