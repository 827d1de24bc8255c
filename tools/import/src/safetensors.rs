//! Safetensors: what a file says of itself. A length, so many bytes of JSON, and the tensors' elements without a gap between them.

use std::collections::{BTreeMap, HashMap};
use std::io::Read;

use serde::Deserialize;
use serde_json::Value;

use super::ImportError;
use super::array::{Array, Dtype};
use super::blob::Blob;
use super::error::{failed, malformed};

/// As the format has it.
const HEAD_BYTES_MAX: u64 = 100_000_000;
const LENGTH_BYTES: u64 = 8;

#[derive(Debug, Deserialize)]
struct Entry {
    dtype: String,
    shape: Vec<u64>,
    data_offsets: (u64, u64),
}

fn dtype_of(text: &str) -> Dtype {
    match text {
        "F16" => Dtype::F16,
        "BF16" => Dtype::Bf16,
        "F32" => Dtype::F32,
        "F64" => Dtype::F64,
        "I8" => Dtype::Signed(1),
        "I16" => Dtype::Signed(2),
        "I32" => Dtype::Signed(4),
        "I64" => Dtype::Signed(8),
        "U8" => Dtype::Unsigned(1),
        "U16" => Dtype::Unsigned(2),
        "U32" => Dtype::Unsigned(4),
        "U64" => Dtype::Unsigned(8),
        _ => Dtype::Other,
    }
}

/// By tensor, where it starts within a larger one.
type Offsets = HashMap<String, Vec<u64>>;

/// What PyTorch's distributed checkpoints record in each shard.
fn offsets(metadata: &Value) -> Option<Offsets> {
    let shards: HashMap<String, Value> =
        serde_json::from_str(metadata["DCP_SHARDING_INFO"].as_str()?).ok()?;
    shards
        .into_iter()
        .map(|(name, shard)| Some((name, Vec::deserialize(&shard["saved_offsets"]).ok()?)))
        .collect()
}

pub(crate) fn read(blob: &Blob) -> Result<(Vec<Array>, Offsets), ImportError> {
    let (mut file, bytes, path) = (blob.open()?, blob.bytes, &blob.path);
    let wrong = |reason: String| malformed(path, reason);
    let mut length = [0; LENGTH_BYTES as usize];
    file.read_exact(&mut length).map_err(failed(path, "read"))?;
    let length = u64::from_le_bytes(length);
    let left = bytes.saturating_sub(LENGTH_BYTES);
    if length > left.min(HEAD_BYTES_MAX) {
        return Err(wrong(format!("it is truncated or corrupt: its header needs {length} of {left} bytes")));
    }
    let mut text = Vec::new();
    file.take(length).read_to_end(&mut text).map_err(failed(path, "read"))?;
    let fields: BTreeMap<String, Value> = serde_json::from_slice(&text)
        .map_err(|error| wrong(format!("its header is not a JSON object: {error}")))?;
    let (data, offsets) = (left - length, fields.get("__metadata__").and_then(offsets).unwrap_or_default());
    let (mut arrays, mut ranges) = (Vec::new(), Vec::new());
    for (name, field) in fields.into_iter().filter(|(name, _)| name != "__metadata__") {
        let entry = Entry::deserialize(field).map_err(|error| wrong(format!("tensor {name}: {error}")))?;
        let (start, end) = entry.data_offsets;
        if start > end || end > data {
            return Err(wrong(format!(
                "it is truncated or corrupt: tensor {name} is at {start} to {end} of {data} bytes"
            )));
        }
        ranges.push((start, end));
        let blob = blob.slice(LENGTH_BYTES + length + start, end - start).map_err(failed(path, "read"))?;
        let dtype = dtype_of(&entry.dtype);
        let array = Array {
            name,
            dtype,
            said: entry.dtype,
            shape: entry.shape,
            is_row_major: true,
            blob,
            head: 0,
            strides: Vec::new(),
        };
        if array.dtype != Dtype::Other && array.element_bytes() != Some(end - start) {
            let Array { name, shape, .. } = array;
            return Err(wrong(format!("tensor {name} of shape {shape:?} cannot have {} bytes", end - start)));
        }
        arrays.push(array);
    }
    ranges.sort_unstable();
    let mut at = 0;
    for (start, end) in ranges {
        if start != at {
            return Err(wrong(format!("its tensors overlap or leave a gap at byte {}", start.min(at))));
        }
        at = end;
    }
    if at != data {
        return Err(wrong(format!("its tensors have {at} bytes, and there are {data}")));
    }
    Ok((arrays, offsets))
}
