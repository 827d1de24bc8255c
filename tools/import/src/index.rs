//! Expands the index of a sharded safetensors or PyTorch model into the files that it lists.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::ImportError;
use super::error::{failed, malformed};

/// What its name ends with.
const ENDING: &str = ".index.json";
/// A line for each of a hundred thousand tensors is a tenth of that.
const INDEX_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug, Deserialize)]
struct Index {
    /// By tensor, the name of its file.
    weight_map: BTreeMap<String, String>,
}

/// The files that are no index, and those that an index among them has beside.
pub(crate) fn with_indexed(files: &[PathBuf]) -> Result<Vec<PathBuf>, ImportError> {
    let is_index = |path: &PathBuf| path.to_string_lossy().ends_with(ENDING);
    let (indexes, mut all): (Vec<PathBuf>, Vec<PathBuf>) = files.iter().cloned().partition(is_index);
    for index in &indexes {
        let named = files_of(index)?;
        all.extend(named.into_iter().filter(|file| !files.contains(file)));
    }
    Ok(all)
}

fn files_of(index: &Path) -> Result<BTreeSet<PathBuf>, ImportError> {
    let mut text = Vec::new();
    let file = File::open(index).map_err(failed(index, "open"))?;
    file.take(INDEX_BYTES_MAX).read_to_end(&mut text).map_err(failed(index, "read"))?;
    let parsed: Index = serde_json::from_slice(&text).map_err(|error| malformed(index, error.to_string()))?;
    let beside = |name: String| {
        if Path::new(&name).file_name().is_some_and(|last| last == name.as_str()) {
            return Ok(index.with_file_name(name));
        }
        Err(malformed(index, format!("it names {name:?}, which is no file beside it")))
    };
    parsed.weight_map.into_values().map(beside).collect()
}
