//! The fields of an Arrow IPC stream or file (Feather 2).
//!
//! A library decodes the metadata, and `column` streams the buffers. Arrow's own readers load a whole record batch, which
//! can be the whole file.

mod column;
mod schema;

use std::io;
use std::sync::Arc;

use polars_arrow_format::ipc::planus::{self, ReadAsRoot};
use polars_arrow_format::ipc::{CompressionType, FooterRef, MessageHeaderRef, MessageRef, RecordBatchRef};

use self::column::Column;
use self::schema::{Layout, Schema, Storage};
use crate::blob::{Blob, Codec, read_array};
use crate::field::InputFile;
use crate::pandas;
use crate::unread::Unread;

const METADATA_BYTES_MAX: u64 = 32 << 20;
const SIGNATURE: &[u8] = b"ARROW1";

fn corrupt() -> io::Error {
    io::Error::other("it is truncated or corrupt")
}

fn valid<T>(read: planus::Result<T>) -> io::Result<T> {
    read.map_err(|_| corrupt())
}

fn required<T>(read: planus::Result<Option<T>>) -> io::Result<T> {
    valid(read)?.ok_or_else(corrupt)
}

fn unsigned(value: impl TryInto<u64>) -> io::Result<u64> {
    value.try_into().map_err(|_| corrupt())
}

#[derive(Debug)]
struct Batch {
    rows: u64,
    body: Blob,
    codec: Option<Codec>,
    /// The length and the null count of each array, in depth-first order.
    nodes: Vec<(i64, i64)>,
    /// Offsets and lengths in the body.
    buffers: Vec<(i64, i64)>,
    /// How many data buffers the first 0, 1, 2 and more view arrays have together.
    view_buffers: Vec<usize>,
    /// If it holds a dictionary and not rows: its id, and whether it extends the previous one with that id.
    dictionary: Option<(i64, bool)>,
}

impl Batch {
    fn new(header: RecordBatchRef<'_>, body: Blob) -> io::Result<Self> {
        let codec = valid(header.compression())?.map(|compression| valid(compression.codec())).transpose()?;
        let mut view_buffers = vec![0];
        for count in valid(header.variadic_buffer_counts())?.into_iter().flatten() {
            view_buffers.push(
                view_buffers[view_buffers.len() - 1] + u32::try_from(count).map_err(|_| corrupt())? as usize,
            );
        }
        Ok(Batch {
            rows: unsigned(valid(header.length())?)?,
            body,
            codec: codec.map(|codec| if codec == CompressionType::Zstd { Codec::Zstd } else { Codec::Lz4 }),
            nodes: required(header.nodes())?.iter().map(|node| (node.length(), node.null_count())).collect(),
            buffers: required(header.buffers())?
                .iter()
                .map(|buffer| (buffer.offset(), buffer.length()))
                .collect(),
            view_buffers,
            dictionary: None,
        })
    }
}

fn word(blob: &Blob, at: u64) -> io::Result<u64> {
    Ok(u32::from_le_bytes(read_array(&mut blob.slice(at, 4)?.section()?)?).into())
}

fn metadata(blob: &Blob, at: u64, bytes: u64) -> io::Result<Vec<u8>> {
    if bytes > METADATA_BYTES_MAX {
        return Err(io::Error::other("it declares more than 32 MiB of metadata"));
    }
    blob.slice(at, bytes)?.head(bytes)
}

#[derive(Default)]
struct Content {
    schema: Option<Schema>,
    batches: Vec<Batch>,
}

impl Content {
    /// Reads the message at `at`, and returns its end.
    fn add_message(&mut self, blob: &Blob, mut at: u64) -> io::Result<u64> {
        if word(blob, at)? == u64::from(u32::MAX) {
            at += 4;
        }
        let (start, bytes) = (at + 4, word(blob, at)?);
        if bytes == 0 {
            return if start == blob.bytes {
                Ok(start)
            } else {
                Err(io::Error::other("data follows the end of its stream"))
            };
        }
        let metadata = metadata(blob, start, bytes)?;
        let message = valid(MessageRef::read_as_root(&metadata))?;
        let body = blob.slice(start + bytes, unsigned(valid(message.body_length())?)?)?;
        let end = start + bytes + body.bytes;
        match required(message.header())? {
            MessageHeaderRef::Schema(schema) if self.schema.is_none() => {
                self.schema = Some(Schema::new(schema, metadata.len())?)
            }
            MessageHeaderRef::RecordBatch(header) => self.batches.push(Batch::new(header, body)?),
            MessageHeaderRef::DictionaryBatch(header) => {
                let dictionary = Some((valid(header.id())?, valid(header.is_delta())?));
                self.batches.push(Batch { dictionary, ..Batch::new(required(header.data())?, body)? });
            }
            _ => return Err(corrupt()),
        }
        Ok(end)
    }

    fn read(blob: &Blob) -> io::Result<Self> {
        let (mut content, mut at) = (Content::default(), 0);
        if blob.head(6)? != SIGNATURE {
            while at < blob.bytes {
                at = content.add_message(blob, at)?;
            }
            return Ok(content);
        }
        let end = blob.bytes.checked_sub(10).ok_or_else(corrupt)?;
        if blob.slice(end + 4, 6)?.head(6)? != SIGNATURE {
            return Err(corrupt());
        }
        let bytes = word(blob, end)?;
        let metadata = metadata(blob, end.checked_sub(bytes).ok_or_else(corrupt)?, bytes)?;
        let footer = valid(FooterRef::read_as_root(&metadata))?;
        content.schema = Some(Schema::new(required(footer.schema())?, metadata.len())?);
        for blocks in [footer.dictionaries(), footer.record_batches()] {
            at = 0;
            for block in valid(blocks)?.into_iter().flatten() {
                let start = unsigned(block.offset())?;
                at = if start < at { return Err(corrupt()) } else { content.add_message(blob, start)? };
            }
        }
        Ok(content)
    }
}

pub(crate) fn open(blob: &Blob) -> io::Result<InputFile> {
    let Content { schema, batches } = Content::read(blob)?;
    let schema = schema.ok_or_else(corrupt)?;
    let batches: Arc<[Batch]> =
        batches.into_iter().filter(|batch| batch.rows > 0 || batch.dictionary.is_some()).collect();
    let rows = batches
        .iter()
        .filter(|batch| batch.dictionary.is_none())
        .try_fold(0_u64, |rows, batch| rows.checked_add(batch.rows))
        .ok_or_else(corrupt)?;
    let nested = |layout: &Layout| {
        let Storage::Unread { holds, .. } = layout.storage else { return None };
        Some(Unread { name: layout.name.clone(), what: "a nested column", rows: rows..=rows, holds: holds? })
    };
    let unread = schema.columns.iter().filter_map(nested).collect();
    let mut fields =
        schema.columns.into_iter().map(|layout| Column::field(layout, batches.clone(), rows)).collect();
    pandas::apply_index(schema.pandas.as_deref(), &mut fields);
    Ok(InputFile { path: blob.path.clone(), fields, is_tabular: true, unread, ..InputFile::default() })
}
