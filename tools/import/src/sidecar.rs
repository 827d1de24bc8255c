//! What a file that import skips could hold for the table beside it.

use std::io::BufReader;
use std::ops::RangeInclusive;

use serde_json::Value;

use crate::ImportError;
use crate::blob::Blob;
use crate::error::failed;
use crate::format::{Format, JSON_DOCUMENT, PICKLE};
use crate::names::{has_extension, name_of};
use crate::torch::unread::of_stream;
use crate::unread::{Holds, Unread, rows_of_keys};

/// A larger file is not inspected, and may hold anything.
const INSPECTED_BYTES_MAX: u64 = 4 << 20;
/// Documents, code, pictures, backups and checksums.
const NO_DATA: &[&str] = &[
    "md", "rst", "html", "pdf", "docx", "py", "pyc", "sh", "ipynb", "toml", "ini", "cfg", "pbtxt", "log",
    "lock", "png", "jpg", "jpeg", "gif", "svg", "bak", "old", "orig", "tmp", "crc", "md5", "sha1", "sha256",
];
/// What trainers save beside the weights.
const TRAINING: &[&str] = &[
    "optimizer",
    "scheduler",
    "scaler",
    "rng_state",
    "random_states",
    "training_args",
    "trainer_state",
    "pytorch_model",
    "events.out.tfevents",
];

pub(crate) fn inspect(blob: &Blob) -> Result<Vec<Unread>, ImportError> {
    let (name, file) = (blob.path.display().to_string(), name_of(&blob.path));
    if has_extension(&blob.path, NO_DATA) || TRAINING.iter().any(|start| file.starts_with(start)) {
        return Ok(Vec::new());
    }
    let content = blob.head(INSPECTED_BYTES_MAX).map_err(failed(&blob.path, "read"))?;
    let is_whole = (content.len() as u64) < INSPECTED_BYTES_MAX;
    let (what, sizes) = match Format::of(blob)? {
        Format::Empty => return Ok(Vec::new()),
        Format::Foreign(PICKLE) => {
            return Ok(of_stream(&mut BufReader::new(blob.open()?), &name, "a Python pickle"));
        }
        Format::Text | Format::JsonLines | Format::Foreign(JSON_DOCUMENT)
            if is_whole && !content.contains(&0) =>
        {
            match serde_json::from_slice(&content) {
                Ok(document) => ("a JSON document", json_sizes(&document)),
                Err(_) => ("text without the extension of data", vec![line_sizes(&content)]),
            }
        }
        _ => return Ok(vec![Unread::opaque(name, "a data file of another kind")]),
    };
    let decimals =
        content.windows(3).filter(|three| matches!(three, [b'0'..=b'9', b'.', b'0'..=b'9'])).count();
    let entry = |rows: RangeInclusive<u64>| {
        let holds = if decimals as u64 >= 2 * rows.start() { Holds::Either } else { Holds::Ids };
        Unread { name: name.clone(), what, rows, holds }
    };
    Ok(sizes.into_iter().map(entry).collect())
}

/// The first line may be a header.
fn line_sizes(text: &[u8]) -> RangeInclusive<u64> {
    let is_setting = |line: &[u8]| line.ends_with(b":") || line.starts_with(b"#");
    let lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let count = lines.filter(|line| !line.is_empty() && !is_setting(line)).count() as u64;
    count.saturating_sub(1).max(2)..=count + count / 100
}

/// The sizes of the arrays, and of the objects that look like an index instead of settings.
fn json_sizes(value: &Value) -> Vec<RangeInclusive<u64>> {
    let (children, is_listing): (Vec<&Value>, bool) = match value {
        Value::Array(items) => (items.iter().collect(), items.iter().any(|item| !item.is_f64())),
        Value::Object(members) => {
            let count = members.len() as u64;
            let is_listing = members.keys().all(|key| key.parse::<i128>().is_ok())
                || members.values().all(|value| value.as_u64().is_some_and(|row| row < count + 8))
                || members.values().all(Value::is_array)
                || count > 256;
            (members.values().collect(), is_listing)
        }
        _ => return Vec::new(),
    };
    let own = (is_listing && children.len() > 1).then(|| rows_of_keys(children.len() as u64));
    let mut sizes: Vec<_> = own.into_iter().chain(children.into_iter().flat_map(json_sizes)).collect();
    sizes.dedup();
    sizes
}
