//! The bytes of an input: a file or a range of one, compressed or not.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flate2::CrcReader;

use super::ImportError;
use super::error::{failed, malformed};
use super::spill::spill_error;

const XZ_MEMORY_KIB: u32 = 256 << 10;
/// Unpacking may write this many times the size of the input. It is deflate's limit, so every gzip and zip file fits.
const UNPACKED_RATIO_MAX: u64 = 1032;
/// Smaller input may still unpack to this size.
const UNPACKED_BYTES_MIN: u64 = 64 << 20;

pub(crate) type Stream = Box<dyn Read + Send>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Codec {
    Deflate,
    Gzip,
    Bzip2,
    Xz,
    Zstd,
    Lz4,
}

#[derive(Debug, Clone)]
enum Store {
    /// Opened for each read, because there can be more parts than file descriptors.
    Named(Arc<Path>),
    Scratch(Arc<File>),
}

#[derive(Debug, Clone)]
pub(crate) struct Blob {
    /// The name in messages. For a member of an archive, no such file exists.
    pub(crate) path: PathBuf,
    store: Store,
    start: u64,
    /// As stored.
    pub(crate) bytes: u64,
    pub(crate) codec: Option<Codec>,
    /// Of the decompressed bytes. A stream verifies it at its end.
    pub(crate) crc32: Option<u32>,
}

impl Blob {
    pub(crate) fn of_file(path: &Path) -> Result<Self, ImportError> {
        let metadata = path.metadata().map_err(failed(path, "open"))?;
        if !metadata.is_file() {
            return Err(malformed(path, "import reads its input twice, so it needs a regular file"));
        }
        let store = Store::Named(path.into());
        Ok(Blob { path: path.into(), store, start: 0, bytes: metadata.len(), codec: None, crc32: None })
    }

    /// A range of the stored bytes.
    pub(crate) fn slice(&self, start: u64, bytes: u64) -> io::Result<Self> {
        if start.checked_add(bytes).is_none_or(|end| end > self.bytes) {
            return Err(io::Error::other("the file is truncated or corrupt: it declares data past its end"));
        }
        Ok(Blob { start: self.start + start, bytes, codec: None, crc32: None, ..self.clone() })
    }

    /// The stored bytes.
    pub(crate) fn section(&self) -> io::Result<Section> {
        let file = match &self.store {
            Store::Named(path) => Arc::new(File::open(path)?),
            Store::Scratch(file) => file.clone(),
        };
        Ok(Section { file, start: self.start, bytes: self.bytes, at: 0 })
    }

    /// The decompressed bytes.
    pub(crate) fn stream(&self) -> io::Result<Stream> {
        let stored = BufReader::new(self.section()?);
        let plain: Stream = match self.codec {
            None => Box::new(stored),
            Some(Codec::Deflate) => Box::new(flate2::bufread::DeflateDecoder::new(stored)),
            Some(Codec::Gzip) => Box::new(flate2::bufread::MultiGzDecoder::new(stored)),
            Some(Codec::Bzip2) => Box::new(bzip2::bufread::MultiBzDecoder::new(stored)),
            Some(Codec::Xz) => Box::new(lzma_rust2::XzReader::new_mem_limit(stored, true, XZ_MEMORY_KIB)),
            Some(Codec::Zstd) => Box::new(zstd::Decoder::with_buffer(stored)?),
            Some(Codec::Lz4) => Box::new(lz4_flex::frame::FrameDecoder::new(stored)),
        };
        Ok(match self.crc32 {
            Some(expected) => Box::new(Checked { input: CrcReader::new(plain), expected }),
            None => plain,
        })
    }

    pub(crate) fn open(&self) -> Result<Stream, ImportError> {
        self.stream().map_err(failed(&self.path, "open"))
    }

    /// The first decompressed bytes, up to `most`.
    pub(crate) fn head(&self, most: u64) -> io::Result<Vec<u8>> {
        let mut head = Vec::new();
        self.stream()?.take(most).read_to_end(&mut head)?;
        Ok(head)
    }

    pub(crate) fn stem(&self) -> String {
        self.path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
    }
}

pub(crate) fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map(|()| bytes)
}

/// Replaces `out` with the next `count` bytes. Memory grows with what is read, not with `count`.
pub(crate) fn read_bytes(input: &mut impl Read, count: u64, out: &mut Vec<u8>) -> io::Result<()> {
    out.clear();
    if input.take(count).read_to_end(out)? as u64 != count {
        return Err(io::Error::other("the data is truncated"));
    }
    Ok(())
}

/// One unnamed file for everything that is unpacked, so that a killed import leaves nothing behind.
#[derive(Default)]
pub(crate) struct Scratch {
    file: Option<Arc<File>>,
    /// Of the user's files so far, as they are stored.
    pub(crate) input_bytes: u64,
}

impl Scratch {
    /// The same content, uncompressed and verified.
    pub(crate) fn unpack(&mut self, blob: Blob) -> Result<Blob, ImportError> {
        if blob.codec.is_none() && blob.crc32.is_none() {
            return Ok(blob);
        }
        let mut file = match &self.file {
            Some(file) => file.clone(),
            None => self.file.insert(Arc::new(tempfile::tempfile().map_err(spill_error)?)).clone(),
        };
        let start = file.stream_position().map_err(spill_error)?;
        let room = self.input_bytes.saturating_mul(UNPACKED_RATIO_MAX).max(UNPACKED_BYTES_MIN) - start;
        let bytes = io::copy(&mut blob.open()?.take(room), &mut file);
        let bytes = bytes.map_err(failed(&blob.path, "unpack to TMPDIR"))?;
        if bytes == room {
            let what = format!(
                "it unpacks to over {UNPACKED_RATIO_MAX} times its size: if it is intact, unpack it first"
            );
            return Err(malformed(&blob.path, what));
        }
        Ok(Blob { path: blob.path, store: Store::Scratch(file), start, bytes, codec: None, crc32: None })
    }
}

pub(crate) struct Section {
    file: Arc<File>,
    start: u64,
    bytes: u64,
    at: u64,
}

impl Read for Section {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let most = self.bytes.saturating_sub(self.at).min(out.len() as u64) as usize;
        let count = self.file.read_at(&mut out[..most], self.start + self.at.min(self.bytes))?;
        self.at += count as u64;
        Ok(count)
    }
}

impl Seek for Section {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(by) => self.bytes.checked_add_signed(by),
            SeekFrom::Current(by) => self.at.checked_add_signed(by),
        };
        self.at = at.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at)
    }
}

struct Checked {
    input: CrcReader<Stream>,
    expected: u32,
}

impl Read for Checked {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self.input.read(out)? {
            0 if !out.is_empty() && self.input.crc().sum() != self.expected => {
                Err(io::Error::other("checksum mismatch"))
            }
            count => Ok(count),
        }
    }
}
