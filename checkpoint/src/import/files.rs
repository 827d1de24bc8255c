//! Turns the paths that the user gave into input files.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::array::Array;
use super::error::{failed, malformed};
use super::field::InputFile;
use super::{ImportError, index, npy, npz, safetensors, text};

/// In a directory, files of other types are skipped.
const EXTENSIONS: [&str; 11] =
    ["parquet", "parq", "pq", "safetensors", "npy", "npz", "csv", "tsv", "txt", "vec", "gz"];

/// Sorts `part-2` before `part-10`.
pub(super) fn natural_order(path: &Path) -> Vec<(usize, Vec<u8>)> {
    let runs = path.as_os_str().as_encoded_bytes().chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit());
    runs.map(|run| (run.len(), run.to_vec())).collect()
}

/// Adds the data files at `path`. Markers such as Spark's `_SUCCESS` are left out.
fn collect(
    path: &Path,
    is_given: bool,
    found: &mut Vec<PathBuf>,
    notes: &mut Vec<String>,
) -> Result<(), ImportError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if name == "_delta_log" {
        return Err(malformed(
            path,
            "a Delta table keeps deleted rows in its files: write it as plain Parquet",
        ));
    }
    if ["_SUCCESS", "_metadata", "_common_metadata"].contains(&&*name)
        || (!is_given && name.starts_with(['.', '_']))
    {
        return Ok(());
    }
    let metadata = path.metadata().map_err(failed(path, "open"))?;
    let is_data =
        || path.extension().is_none_or(|own| EXTENSIONS.iter().any(|known| own.eq_ignore_ascii_case(known)));
    if metadata.is_dir() {
        let entries = path.read_dir().and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        let mut entries: Vec<PathBuf> = entries.map_err(failed(path, "list"))?;
        entries.sort_by_cached_key(|path| natural_order(path));
        entries.iter().try_for_each(|entry| collect(entry, false, found, notes))?;
    } else if !metadata.is_file() {
        return Err(malformed(path, "import reads its input twice, so it needs a regular file"));
    } else if is_given || (metadata.len() > 0 && is_data()) {
        found.push(path.into());
    } else {
        notes.push(format!("skipped {}", path.display()));
    }
    Ok(())
}

pub(super) fn open_all(
    paths: &[PathBuf],
    header: Option<bool>,
    notes: &mut Vec<String>,
) -> Result<Vec<InputFile>, ImportError> {
    let mut found = Vec::new();
    for path in index::with_indexed(paths)? {
        collect(&path, true, &mut found, notes)?;
    }
    let files = found.iter().map(|path| open(path, header)).collect::<Result<Vec<_>, _>>()?;
    for file in &files {
        let mut names = BTreeSet::new();
        if let Some(field) = file.fields.iter().find(|field| !names.insert(&field.name)) {
            return Err(malformed(&file.path, format!("two columns are named {}", field.name)));
        }
        notes.extend(file.notes.iter().map(|note| format!("{}: {note}", file.path.display())));
    }
    Ok(files)
}

/// Recognizes the format by the first bytes.
fn open(path: &Path, header: Option<bool>) -> Result<InputFile, ImportError> {
    let mut start = Vec::new();
    let file = File::open(path).map_err(failed(path, "open"))?;
    file.take(9).read_to_end(&mut start).map_err(failed(path, "read"))?;
    let arrays = match start.as_slice() {
        [0x93, b'N', b'U', b'M', b'P', b'Y', ..] => vec![npy::array(path)?],
        [b'P', b'K', 3 | 5, 4 | 6, ..] => npz::arrays(path)?,
        #[cfg(feature = "parquet")]
        [b'P', b'A', b'R', b'1', ..] => return super::parquet_file::open(path),
        #[cfg(not(feature = "parquet"))]
        [b'P', b'A', b'R', b'1', ..] => return Err(ImportError::NoParquet),
        [_, _, _, _, _, _, 0, 0, b'{'] => safetensors::arrays(path)?,
        _ => return text::open(path, header),
    };
    if arrays.is_empty() && start.starts_with(b"PK") {
        return Err(ImportError::NotKnown { path: path.into() });
    }
    Ok(InputFile {
        path: path.into(),
        fields: arrays.into_iter().map(Array::into_field).collect(),
        ..InputFile::default()
    })
}
