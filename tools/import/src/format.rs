//! Recognizes a format by a file's first bytes.

use super::ImportError;
use super::blob::{Blob, Codec};
use super::error::failed;
use super::{torch, word2vec};

const HEAD_BYTES: u64 = 4096;

pub(crate) const JSON_DOCUMENT: &str = "it is one JSON document: write JSON Lines, with one object for each row, as pandas does with to_json(orient='records', lines=True)";
pub(crate) const PICKLE: &str = "it is a Python pickle, which import does not execute: load it in Python, and write it with numpy.savez or gensim's save_word2vec_format";
pub(crate) const SPREADSHEET: &str = "it is an Excel or other office document: save the sheet as CSV";
pub(crate) const SPARSE: &str = "it is a SciPy sparse matrix: read it with scipy.sparse.load_npz, and write its toarray() with numpy.save";
const HTML: &str = "it is an HTML page, perhaps of a failed download: download the data again";
const R_DATA: &str = "it is an R data file: load it in R, and write it with write.csv";
const FOREIGN: [(&[u8], &str); 19] = [
    (b"version https://git-lfs", "it is a Git LFS pointer, not the data: run `git lfs pull`"),
    (b"\x89HDF\r\n", "it is an HDF5 file: read it with h5py, and write it with numpy.savez"),
    (b"\xd0\xcf\x11\xe0", SPREADSHEET),
    (b"\xba\x16\x4f\x2f", "it is a binary fastText model: import its .vec file"),
    (b"SQLite format 3\0", "it is an SQLite database: export the table as CSV"),
    (b"Obj\x01", "it is an Avro file: write it as Parquet"),
    (b"GGUF\x03\0", "it is a GGUF model: convert it to safetensors"),
    (b"FEA1\0", "it is a Feather 1 file: write it with version=2"),
    (b"7z\xbc\xaf", "it is a 7-Zip archive: unpack it first"),
    (
        b"%%MatrixMarket",
        "it is a Matrix Market file: read it with scipy.io.mmread, and write a dense array with numpy.save",
    ),
    (b"MATLAB 5.0 MAT", "it is a MATLAB file: read it with scipy.io.loadmat, and write it with numpy.savez"),
    (b"MATLAB 7.3 MAT", "it is a MATLAB file in HDF5: read it with h5py, and write it with numpy.savez"),
    (b"X\n\0\0\0", R_DATA),
    (b"RDX2\nX\n", R_DATA),
    (b"RDX3\nX\n", R_DATA),
    (b"(dp0\n", PICKLE),
    (b"(lp0\n", PICKLE),
    (b"<!DOCTYPE ", HTML),
    (b"<!doctype ", HTML),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Empty,
    Compressed(Codec),
    Zip,
    Npy,
    Safetensors,
    Parquet,
    Arrow,
    LegacyTorch,
    Word2vec,
    JsonLines,
    Text,
    /// What it is, and how to convert it.
    Foreign(&'static str),
}

impl Format {
    pub(crate) fn of(blob: &Blob) -> Result<Self, ImportError> {
        let head = blob.head(HEAD_BYTES).map_err(failed(&blob.path, "read"))?;
        if let Some((_, advice)) = FOREIGN.iter().find(|(magic, _)| head.starts_with(magic)) {
            return Ok(Format::Foreign(advice));
        }
        let text = head.trim_prefix(b"\xef\xbb\xbf").trim_ascii_start();
        Ok(match &head[..] {
            [0x93, b'N', b'U', b'M', b'P', b'Y', ..] => Format::Npy,
            [b'P', b'K', 3 | 5, 4 | 6, ..] => Format::Zip,
            [b'P', b'A', b'R', b'1', ..] => Format::Parquet,
            [b'A', b'R', b'R', b'O', b'W', b'1', 0, ..] | [0xff, 0xff, 0xff, 0xff, ..] => Format::Arrow,
            [_, _, _, _, _, _, 0, 0, b'{', ..] => Format::Safetensors,
            [0x1f, 0x8b, ..] => Format::Compressed(Codec::Gzip),
            [b'B', b'Z', b'h', b'1'..=b'9', 0x31 | 0x17, 0x41 | 0x72, ..] => Format::Compressed(Codec::Bzip2),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Format::Compressed(Codec::Xz),
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Format::Compressed(Codec::Zstd),
            [0x80, 2..=5, ..] if torch::is_legacy(&head) => Format::LegacyTorch,
            [0x80, 2..=5, ..] => Format::Foreign(PICKLE),
            _ if head.get(256..262) == Some(b"\0ustar") => {
                Format::Foreign("it is a tar archive: unpack it first")
            }
            _ if word2vec::is_binary(&head) => Format::Word2vec,
            _ if text.is_empty() && head.len() < HEAD_BYTES as usize => Format::Empty,
            _ => match (text, text.get(1..).unwrap_or_default().trim_ascii_start()) {
                ([b'{', ..], [b'"', ..]) => Format::JsonLines,
                ([b'[', ..], [b'[' | b'{' | b'"', ..]) => Format::Foreign(JSON_DOCUMENT),
                _ => Format::Text,
            },
        })
    }
}
