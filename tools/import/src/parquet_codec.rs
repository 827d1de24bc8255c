//! Decompresses a Parquet page into a given buffer. The `parquet` crate allocates its own, without a limit.

use std::io::{self, Read};

use parquet::basic::Compression;

/// Fails unless the result has exactly the length of `out`.
pub(crate) fn decompress(codec: Compression, packed: &[u8], out: &mut [u8]) -> io::Result<()> {
    let length = match codec {
        // A page of nulls has no values.
        _ if out.is_empty() => 0,
        Compression::UNCOMPRESSED => stream(packed, out)?,
        Compression::SNAPPY => snap::raw::Decoder::new().decompress(packed, out)?,
        Compression::GZIP(_) => stream(flate2::bufread::MultiGzDecoder::new(packed), out)?,
        Compression::BROTLI(_) => stream(brotli::Decompressor::new(packed, 4096), out)?,
        Compression::ZSTD(_) => zstd::bulk::decompress_to_buffer(packed, out)?,
        Compression::LZ4_RAW => lz4_block(packed, out)?,
        // Writers disagree on the framing of this codec.
        Compression::LZ4 => match lz4_hadoop(packed, out) {
            Some(length) => length,
            None => {
                stream(lz4_flex::frame::FrameDecoder::new(packed), out).or_else(|_| lz4_block(packed, out))?
            }
        },
        Compression::LZO => {
            return Err(io::Error::other("LZO is not supported: write the file with another codec"));
        }
    };
    if length == out.len() {
        Ok(())
    } else {
        Err(io::Error::other("a page is corrupt: it does not have its declared size"))
    }
}

/// Reads one byte more than fits, which also verifies a trailing checksum.
fn stream(mut decoder: impl Read, out: &mut [u8]) -> io::Result<usize> {
    decoder.read_exact(out)?;
    Ok(out.len() + decoder.read(&mut [0])?)
}

fn lz4_block(packed: &[u8], out: &mut [u8]) -> io::Result<usize> {
    lz4_flex::decompress_into(packed, out).map_err(io::Error::other)
}

/// Blocks that each follow their plain and their compressed size.
fn lz4_hadoop(mut packed: &[u8], out: &mut [u8]) -> Option<usize> {
    let mut length = 0;
    while !packed.is_empty() {
        let mut size = || Some(u32::from_be_bytes(packed.split_off(..4)?.try_into().ok()?) as usize);
        let (plain, stored) = (size()?, size()?);
        length += lz4_block(packed.split_off(..stored)?, &mut out[length..])
            .ok()
            .filter(|found| *found == plain)?;
    }
    Some(length)
}
