//! The containers of `torch.save`: a pickle that describes tensors, and the storages that hold their elements.

mod pickle;
mod tensors;
pub(crate) mod unread;

use std::collections::HashMap;
use std::io::{self, BufReader, Seek};

use self::pickle::{Id, Pickle, Value, corrupt};
use crate::ImportOptions;
use crate::archive::Member;
use crate::array::Dtype;
use crate::blob::{Blob, read_array};
use crate::field::InputFile;

/// The first pickle of a file from before PyTorch 1.6.
const LEGACY_SIGNATURE: i128 = 0x1950_a86a_20f9_469c_fc6c;

/// Each storage by its key, with its decompressed size.
type Storages = HashMap<String, (Blob, u64)>;

/// The element type and size of a storage class or a `torch.dtype`.
fn element(name: &str) -> Option<(Dtype, usize)> {
    let dtype = match name.rsplit('.').next()?.trim_end_matches("Storage") {
        "Half" => Dtype::F16,
        "BFloat16" => Dtype::Bf16,
        "Float" => Dtype::F32,
        "Double" => Dtype::F64,
        "Char" => Dtype::Signed(1),
        "Short" => Dtype::Signed(2),
        "Int" => Dtype::Signed(4),
        "Long" => Dtype::Signed(8),
        "Byte" => Dtype::Unsigned(1),
        "uint16" => Dtype::Unsigned(2),
        "uint32" => Dtype::Unsigned(4),
        "uint64" => Dtype::Unsigned(8),
        "Bool" | "Untyped" => return Some((Dtype::Other, 1)),
        _ => return None,
    };
    Some((dtype, dtype.bytes()))
}

/// The class and the key of a storage. A view of another storage, which only very old files have, is not one.
fn storage(pickle: &Pickle, id: Id) -> Option<(&str, &str)> {
    let Value::Persistent(reference) = pickle.values[id] else { return None };
    let [_, class, key, rest @ ..] = pickle.list(reference) else { return None };
    pickle
        .text(*class)
        .zip(pickle.text(*key))
        .filter(|_| rest.get(2).is_none_or(|view| pickle.list(*view).is_empty()))
}

pub(crate) fn is_legacy(mut head: &[u8]) -> bool {
    Pickle::read(&mut head).is_ok_and(|pickle| matches!(pickle.values[..], [Value::Int(LEGACY_SIGNATURE)]))
}

pub(crate) fn open_zip(
    blob: &Blob,
    pickle: &Member,
    members: &[Member],
    options: &ImportOptions,
) -> io::Result<InputFile> {
    // Checksums are 0 if the writer turned them off.
    let content = |member: &Member| {
        let mut blob = member.blob.clone();
        blob.crc32.take_if(|crc32| *crc32 == 0);
        blob
    };
    let (prefix, mut storages) = (format!("{}/", pickle.name.trim_end_matches(".pkl")), Storages::new());
    for member in members {
        if let Some(key) = member.name.strip_prefix(&prefix) {
            storages.insert(key.into(), (content(member), member.bytes));
        } else if member.name.ends_with("/byteorder") && content(member).head(6)? != b"little" {
            return Err(io::Error::other("it is big-endian: save it as safetensors"));
        }
    }
    let mut input = BufReader::new(content(pickle).stream()?);
    let pickle = Pickle::read(&mut input)?;
    io::copy(&mut input, &mut io::sink())?;
    tensors::find(blob, pickle, &storages, options)
}

pub(crate) fn open_legacy(blob: &Blob, options: &ImportOptions) -> io::Result<InputFile> {
    let mut input = BufReader::new(blob.section()?);
    // The magic number, the format's version and a description of the writer.
    for _ in 0..3 {
        Pickle::read(&mut input)?;
    }
    let (pickle, keys) = (Pickle::read(&mut input)?, Pickle::read(&mut input)?);
    let classes: HashMap<_, _> = (0..pickle.values.len())
        .filter_map(|id| storage(&pickle, id))
        .map(|(class, key)| (key, class))
        .collect();
    let (mut at, mut storages) = (input.stream_position()?, Storages::new());
    for key in keys.list(keys.root) {
        let key = keys.text(*key).ok_or_else(corrupt)?;
        let class = classes.get(key).ok_or_else(corrupt)?;
        let (_, size) = element(class).ok_or_else(|| {
            io::Error::other(format!("{class} is not supported: save it again with a current PyTorch"))
        })?;
        let bytes =
            u64::from_le_bytes(read_array(&mut blob.slice(at, 8)?.section()?)?).saturating_mul(size as u64);
        storages.insert(key.into(), (blob.slice(at + 8, bytes)?, bytes));
        at += 8 + bytes;
    }
    if at != blob.bytes {
        return Err(io::Error::other("data follows its last tensor: save one object in each file"));
    }
    tensors::find(blob, pickle, &storages, options)
}
