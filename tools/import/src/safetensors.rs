//! The tensors of a safetensors file.

use std::collections::{BTreeMap, HashMap};
use std::io::Read;

use ::safetensors::tensor::{Dtype as Stored, Metadata};
use serde::Deserialize;

use super::ImportError;
use super::array::{Array, Dtype};
use super::blob::{Blob, read_array};
use super::error::{failed, malformed};

/// Enough for about 70,000 tensors. Parsing a header can take 40 times its size in memory.
const HEAD_BYTES_MAX: u64 = 8 << 20;
const LENGTH_BYTES: u64 = 8;

fn dtype_of(stored: Stored) -> Dtype {
    match stored {
        Stored::F16 => Dtype::F16,
        Stored::BF16 => Dtype::Bf16,
        Stored::F32 => Dtype::F32,
        Stored::F64 => Dtype::F64,
        Stored::I8 | Stored::I16 | Stored::I32 | Stored::I64 => Dtype::Signed(stored.bitsize() / 8),
        Stored::U8 | Stored::U16 | Stored::U32 | Stored::U64 => Dtype::Unsigned(stored.bitsize() / 8),
        _ => Dtype::Other,
    }
}

/// By tensor, where it starts within a larger one.
type Offsets = HashMap<String, Vec<u64>>;

/// What PyTorch's distributed checkpoints record in each shard.
fn offsets(metadata: &HashMap<String, String>) -> Option<Offsets> {
    #[derive(Deserialize)]
    struct Shard {
        saved_offsets: Vec<u64>,
    }
    let shards: HashMap<String, Shard> = serde_json::from_str(metadata.get("DCP_SHARDING_INFO")?).ok()?;
    Some(shards.into_iter().map(|(name, shard)| (name, shard.saved_offsets)).collect())
}

pub(crate) fn read(blob: &Blob) -> Result<(Vec<Array>, Offsets), ImportError> {
    let path = &blob.path;
    let wrong = |reason: String| malformed(path, format!("it is truncated or corrupt: {reason}"));
    let mut file = blob.open()?;
    let length = u64::from_le_bytes(read_array(&mut file).map_err(failed(path, "read"))?);
    let left = blob.bytes.saturating_sub(LENGTH_BYTES);
    if length > left {
        return Err(wrong(format!("its header needs {length} of {left} bytes")));
    }
    if length > HEAD_BYTES_MAX {
        return Err(malformed(path, "its header is larger than 8 MiB: save fewer tensors in each file"));
    }
    let header: Metadata = serde_json::from_reader(file.take(length))
        .map_err(|error| wrong(format!("its header is invalid: {error}")))?;
    if header.data_len() as u64 != left - length {
        return Err(wrong(format!(
            "its tensors have {} bytes, and there are {}",
            header.data_len(),
            left - length
        )));
    }
    let mut arrays = Vec::new();
    for (name, tensor) in BTreeMap::from_iter(header.tensors()) {
        let (start, end) = tensor.data_offsets;
        let elements = blob.slice(LENGTH_BYTES + length + start as u64, (end - start) as u64);
        arrays.push(Array {
            name,
            dtype: dtype_of(tensor.dtype),
            said: tensor.dtype.to_string(),
            shape: tensor.shape.iter().map(|size| *size as u64).collect(),
            is_row_major: true,
            blob: elements.map_err(failed(path, "read"))?,
            head: 0,
            strides: Vec::new(),
        });
    }
    Ok((arrays, header.metadata().as_ref().and_then(offsets).unwrap_or_default()))
}
