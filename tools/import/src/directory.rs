//! Decides which files of a directory or an archive are input.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;

use super::blob::Blob;
use super::error::malformed;
use super::format::Format;
use super::{ImportError, ImportOptions};

/// Formats in which even a table without rows has a header.
pub(crate) const BINARY: &[&str] = &["parquet", "parq", "pq", "safetensors", "npy", "npz"];
pub(crate) const TEXT: &[&str] = &["csv", "tsv", "txt", "vec", "gz"];
const TORCH: &[&str] = &["bin", "pt", "pth", "ckpt"];
const DOCUMENTS: &[&str] = &["readme", "license", "licence", "notice", "copying", "changelog"];

pub(crate) fn has_extension(path: &Path, among: &[&str]) -> bool {
    path.extension().is_some_and(|own| among.iter().any(|known| own.eq_ignore_ascii_case(known)))
}

pub(crate) fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Sorts `part-2` before `part-10`.
pub(crate) fn natural_order(path: &Path) -> Vec<(usize, Vec<u8>)> {
    let runs = path.as_os_str().as_encoded_bytes().chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit());
    runs.map(|run| (run.len(), run.to_vec())).collect()
}

/// What precedes the number in a name such as `part-3.c000`.
fn series(path: &Path) -> Option<String> {
    let name = name_of(path);
    name.split_once(|c: char| c.is_ascii_digit()).map(|(prefix, _)| prefix.to_owned())
}

/// Keeps the data files, and notes the others.
pub(crate) fn select(
    blobs: Vec<Blob>,
    options: &ImportOptions,
    notes: &mut Vec<String>,
) -> Result<Vec<Blob>, ImportError> {
    let has = |extensions: &[&str]| blobs.iter().any(|blob| has_extension(&blob.path, extensions));
    let has_safetensors = has(&["safetensors"]);
    let is_model =
        (has_safetensors || has(TORCH)) && blobs.iter().any(|blob| blob.path.ends_with("config.json"));
    let is_aside = |blob: &Blob| {
        let name = name_of(&blob.path).to_lowercase();
        let wants_keys = options.hash_ids || options.ids.is_some();
        (DOCUMENTS.contains(&&*blob.stem().to_lowercase()) && (!name.contains('.') || name.ends_with(".txt")))
            || (is_model && (name == "merges.txt" || (name == "vocab.txt" && !wants_keys)))
            // Models are published with the same weights in both formats.
            || (has_safetensors && has_extension(&blob.path, TORCH))
    };
    let is_named_as_data =
        |path: &Path| path.extension().is_none() || has_extension(path, BINARY) || has_extension(path, TEXT);
    let named = || blobs.iter().filter(|blob| is_named_as_data(&blob.path) && !is_aside(blob));
    let mut originals: HashSet<_> = blobs.iter().map(|blob| blob.path.clone()).collect();
    originals.extend(named().map(|blob| blob.path.with_extension("")));
    let mut is_data = Vec::new();
    let is_copy =
        |blob: &Blob| !is_named_as_data(&blob.path) && originals.contains(&blob.path.with_extension(""));
    for blob in &blobs {
        is_data.push(
            !is_aside(blob)
                && !is_copy(blob)
                && (is_named_as_data(&blob.path)
                    || match Format::of(blob)? {
                        Format::JsonLines => has_extension(&blob.path, &["jsonl", "ndjson"]),
                        Format::Zip => !has_extension(&blob.path, &["xlsx", "docx", "ods"]),
                        Format::Empty | Format::Text | Format::Foreign(_) => false,
                        _ => true,
                    }),
        );
    }
    let known: HashSet<_> =
        blobs.iter().zip(&is_data).filter(|(_, is)| **is).map(|(blob, _)| series(&blob.path)).collect();
    let mut kept = Vec::new();
    for (blob, is_data) in blobs.iter().zip(is_data) {
        let own = series(&blob.path);
        let is_numbered = own.is_some()
            && (known.is_empty() || known.contains(&own))
            && !name_of(&blob.path).ends_with(".index.json");
        if is_data || (is_numbered && !is_aside(blob) && !is_copy(blob)) {
            kept.push(blob.clone());
        } else {
            notes.push(format!("skipped {}", blob.path.display()));
        }
    }
    check_declared_parts(&kept).map(|()| kept)
}

/// `train-00001-of-00003` declares three parts. A model's files hold whole tensors, so one of them can be enough.
fn check_declared_parts(blobs: &[Blob]) -> Result<(), ImportError> {
    let mut groups: BTreeMap<_, Vec<&Path>> = BTreeMap::new();
    for Blob { path, .. } in blobs {
        if let Some((before, after)) = name_of(path).split_once("-of-")
            && let Some((prefix, _)) = super::field::numbered(before)
            && let Some(Ok(count)) = after.split(['.', '-']).next().map(str::parse::<usize>)
            && !prefix.ends_with("model-")
        {
            groups.entry((path.with_file_name(prefix), count)).or_default().push(path);
        }
    }
    match groups.iter().find(|((_, count), found)| found.len() < *count) {
        Some(((_, count), found)) => Err(malformed(
            found[0],
            format!(
                "its name declares {count} parts, and the directory has {}: add the others, or list the files to import",
                found.len()
            ),
        )),
        None => Ok(()),
    }
}
