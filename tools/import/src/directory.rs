//! Decides which files of a directory or an archive are input.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};

use super::blob::Blob;
use super::error::{listed, malformed};
use super::format::Format;
use super::names::{has_extension, name_of, prefix};
use super::unread::Unread;
use super::{ImportError, ImportOptions, sidecar};

/// Formats in which even a table without rows has a header.
pub(crate) const BINARY: &[&str] = &["parquet", "parq", "pq", "safetensors", "npy", "npz"];
pub(crate) const TEXT: &[&str] = &["csv", "tsv", "txt", "vec", "gz"];
const TORCH: &[&str] = &["bin", "pt", "pth", "ckpt"];
const DOCUMENTS: &[&str] = &["readme", "license", "licence", "notice", "copying", "changelog"];

/// Whether the `datasets` library cached the result of a transformation in it.
fn is_cache(path: &Path) -> bool {
    name_of(path).starts_with("cache-") && has_extension(path, &["arrow"])
}

/// Whether it is the configuration of a Transformers model, whose rows are numbered by its tokenizer.
fn is_transformer(blob: &Blob) -> bool {
    let has = |text: &[u8], key: &str| memchr::memmem::find(text, key.as_bytes()).is_some();
    blob.path.ends_with("config.json")
        && blob
            .head(1 << 20)
            .is_ok_and(|text| has(&text, "\"model_type\"") || has(&text, "\"architectures\""))
}

/// Whether it has an object on each line, and a list of decimals in the first.
fn has_vector_lines(blob: &Blob) -> bool {
    let head = blob.head(1 << 20).unwrap_or_default();
    let mut lines = head.split(|byte| *byte == b'\n');
    let is_vector = |list: &[u8]| matches!(list, [b'-' | b'0'..=b'9', ..]) && list.contains(&b'.');
    lines.next().is_some_and(|first| first.split(|byte| b"[]".contains(byte)).any(is_vector))
        && lines.next().is_some_and(|second| second.starts_with(b"{"))
}

/// Keeps the data files. The others go to `notes`, and to `unread` if they could hold a part of the table.
pub(crate) fn select(
    blobs: Vec<Blob>,
    options: &ImportOptions,
    notes: &mut Vec<String>,
    unread: &mut Vec<Unread>,
) -> Result<Vec<Blob>, ImportError> {
    let is_saved =
        |cache: &Blob| blobs.iter().any(|blob| blob.path == cache.path.with_file_name("state.json"));
    if blobs.iter().any(|blob| is_cache(&blob.path) && !is_saved(blob))
        && !blobs.iter().all(|blob| is_cache(&blob.path))
    {
        let arrows = blobs.iter().filter(|blob| has_extension(&blob.path, &["arrow"]));
        return Err(ImportError::Input(format!(
            "cache files are alternatives to the data, not parts of it: import one of {}",
            listed(arrows.map(|blob| blob.path.display().to_string()).collect())
        )));
    }
    let has = |extensions: &[&str]| blobs.iter().any(|blob| has_extension(&blob.path, extensions));
    let has_safetensors = has(&["safetensors"]);
    let is_model =
        (has_safetensors || has(TORCH)) && blobs.iter().any(|blob| blob.path.ends_with("config.json"));
    let is_transformer = is_model && blobs.iter().any(is_transformer);
    let is_irrelevant = |blob: &Blob| {
        let name = name_of(&blob.path).to_lowercase();
        let wants_keys = options.hash_ids || options.ids.is_some();
        (DOCUMENTS.contains(&&*blob.stem().to_lowercase()) && (!name.contains('.') || name.ends_with(".txt")))
            || (is_model && (name == "merges.txt" || (name == "vocab.txt" && !wants_keys)))
            || (is_model
                && (name.starts_with("tokenizer") || name == "vocab.json")
                && !has_extension(&blob.path, TEXT))
            || (is_cache(&blob.path) && is_saved(blob))
    };
    // Models are published with the same weights in both formats.
    let is_aside = |blob: &Blob| is_irrelevant(blob) || (has_safetensors && has_extension(&blob.path, TORCH));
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
                        Format::JsonLines => {
                            has_extension(&blob.path, &["jsonl", "ndjson"])
                                || (has_extension(&blob.path, &["json"]) && has_vector_lines(blob))
                        }
                        Format::Zip => !has_extension(&blob.path, &["xlsx", "docx", "ods"]),
                        Format::Empty | Format::Text | Format::Foreign(_) => false,
                        _ => true,
                    }),
        );
    }
    let known: HashSet<_> =
        blobs.iter().zip(&is_data).filter(|(_, is)| **is).map(|(blob, _)| prefix(&blob.path)).collect();
    let mut kept = HashSet::new();
    for (blob, is_data) in blobs.iter().zip(is_data) {
        let own = prefix(&blob.path);
        let is_numbered = own.is_some()
            && (known.is_empty() || known.contains(&own))
            && !name_of(&blob.path).ends_with(".index.json");
        if is_data || (is_numbered && !is_aside(blob) && !is_copy(blob)) {
            kept.insert(&blob.path);
        }
    }
    // The first part may have no number, as with `items.json` and `items_2.json`.
    let firsts: HashSet<_> = kept.iter().filter_map(|path| without_number(path)).collect();
    let twins: HashSet<_> = kept.iter().map(|path| path.with_extension("")).collect();
    let is_kept =
        |blob: &&Blob| kept.contains(&blob.path) || (firsts.contains(&blob.path) && !is_aside(blob));
    let (kept, skipped): (Vec<&Blob>, Vec<_>) = blobs.iter().partition(is_kept);
    for blob in skipped {
        notes.push(format!("skipped {}", blob.path.display()));
        let is_twin = is_aside(blob) && twins.contains(&blob.path.with_extension(""));
        if !is_transformer && !is_irrelevant(blob) && !is_twin {
            unread.extend(sidecar::inspect(blob)?);
        }
    }
    let kept: Vec<Blob> = kept.into_iter().cloned().collect();
    check_declared_parts(&kept).map(|()| kept)
}

/// `items.json` for `items_2.json`.
fn without_number(path: &Path) -> Option<PathBuf> {
    let stem = prefix(path)?;
    Some(path.with_file_name(format!(
        "{}.{}",
        stem.trim_end_matches(['-', '_', '.', ' ']),
        path.extension()?.display()
    )))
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
