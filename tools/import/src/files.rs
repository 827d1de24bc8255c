//! Turns the paths that the user gave into input files.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use super::array::Array;
use super::blob::{Blob, Codec, Scratch};
use super::cell::quoted;
use super::directory::{self, BINARY, TEXT};
use super::error::{failed, malformed};
use super::field::InputFile;
use super::format::{Format, SPARSE, SPREADSHEET};
use super::names::{has_extension, name_of, natural_order};
use super::unread::Unread;
use super::{ImportError, ImportOptions, archive, arrow, index, npy, safetensors, text, torch, word2vec};

/// Layers of archives and compression around a file.
const NESTING_MAX: usize = 3;

/// Adds the files below a directory, without hidden ones and markers such as Spark's `_SUCCESS`.
fn list(directory: &Path, found: &mut Vec<Blob>) -> Result<(), ImportError> {
    let entries = directory.read_dir().and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut entries: Vec<PathBuf> = entries.map_err(failed(directory, "list"))?;
    entries.sort_by_cached_key(|path| natural_order(path));
    for path in entries {
        refuse_layout(&path)?;
        let is_export = || {
            Blob::of_file(&path).and_then(|blob| open_parquet(&blob)).is_ok_and(|file| file.table.is_some())
        };
        if name_of(&path).starts_with(['.', '_']) && !(has_extension(&path, &["parquet"]) && is_export()) {
            continue;
        }
        if path.is_dir() {
            list(&path, found)?;
        } else {
            found.push(Blob::of_file(&path)?);
        }
    }
    Ok(())
}

/// Refuses the files of directories in which an index that import does not read says what they hold.
fn refuse_layout(path: &Path) -> Result<(), ImportError> {
    if has_extension(path, &["distcp"]) {
        return Err(malformed(
            path,
            "it is part of a PyTorch distributed checkpoint: convert the directory with torch.distributed.checkpoint.format_utils.dcp_to_torch_save",
        ));
    }
    if path.iter().any(|name| name == "_delta_log") {
        return Err(malformed(
            path,
            "a Delta table keeps deleted rows in its files: write it as plain Parquet",
        ));
    }
    Ok(())
}

#[cfg(feature = "parquet")]
use super::parquet_file::open as open_parquet;

#[cfg(not(feature = "parquet"))]
fn open_parquet(_: &Blob) -> Result<InputFile, ImportError> {
    Err(ImportError::NoParquet)
}

pub(crate) fn open_all(
    paths: &[PathBuf],
    options: &ImportOptions,
    notes: &mut Vec<String>,
    unread: &mut Vec<Unread>,
) -> Result<Vec<InputFile>, ImportError> {
    let mut opener =
        Opener { options, notes, scratch: Scratch::default(), files: Vec::new(), skipped: Vec::new() };
    for (argument, path) in index::with_indexed(paths)?.into_iter().enumerate() {
        let known = opener.files.len();
        refuse_layout(&path)?;
        if path.is_dir() {
            let mut found = Vec::new();
            list(&path, &mut found)?;
            opener.open_data(found, 0)?;
        } else if !["_SUCCESS", "_metadata", "_common_metadata"].contains(&&*name_of(&path)) {
            opener.open(Blob::of_file(&path)?, 0)?;
        }
        opener.files[known..].iter_mut().for_each(|file| file.argument = argument);
    }
    let Opener { files, skipped, .. } = opener;
    unread.extend(skipped.into_iter().chain(files.iter().flat_map(|file| file.unread.clone())));
    for file in &files {
        let mut names = HashSet::new();
        if let Some(field) = file.fields.iter().find(|field| !names.insert(&field.name)) {
            let hint = file.titles.last().map_or(String::new(), |title| {
                format!(
                    ": the line below {} was read as the header. Remove it if it is a row of units",
                    quoted(title.as_bytes())
                )
            });
            return Err(malformed(&file.path, format!("two columns are named {}{hint}", field.name)));
        }
        let titles =
            file.titles.iter().map(|title| format!("skipped the title line {}", quoted(title.as_bytes())));
        notes.extend(
            file.notes.iter().cloned().chain(titles).map(|note| format!("{}: {note}", file.path.display())),
        );
    }
    if files.iter().all(|file| file.fields.is_empty()) {
        let cause = unread.first().map(Unread::describe);
        let reasons: Vec<&str> = cause.iter().chain(notes.iter().take(5)).map(String::as_str).collect();
        return Err(ImportError::Input([&["the input has no data"], &reasons[..]].concat().join("; ")));
    }
    Ok(files)
}

struct Opener<'a> {
    options: &'a ImportOptions,
    notes: &'a mut Vec<String>,
    scratch: Scratch,
    files: Vec<InputFile>,
    skipped: Vec<Unread>,
}

impl Opener<'_> {
    fn open_data(&mut self, blobs: Vec<Blob>, depth: usize) -> Result<(), ImportError> {
        directory::select(blobs, self.options, self.notes, &mut self.skipped)?
            .into_iter()
            .try_for_each(|blob| self.open(blob, depth))
    }

    fn open(&mut self, mut blob: Blob, depth: usize) -> Result<(), ImportError> {
        if depth > NESTING_MAX {
            return Err(malformed(&blob.path, "its archives are nested too deeply: unpack it first"));
        }
        if depth == 0 {
            self.scratch.input_bytes += blob.bytes;
        }
        let format = Format::of(&blob)?;
        let is_streamed = match format {
            Format::Empty | Format::Foreign(_) => true,
            // Text is read several times, which these codecs are too slow for.
            Format::Text | Format::JsonLines | Format::Word2vec => {
                !matches!(blob.codec, Some(Codec::Bzip2 | Codec::Xz))
            }
            _ => false,
        };
        if !is_streamed {
            blob = self.scratch.unpack(blob)?;
        }
        let file = match format {
            Format::Compressed(codec) => {
                blob.codec = Some(codec);
                return self.open(blob, depth + 1);
            }
            Format::Zip => return self.open_zip(&blob, depth + 1),
            Format::Foreign(advice) => return Err(malformed(&blob.path, advice)),
            Format::Empty => empty(&blob)?,
            Format::Npy => of_arrays(&blob, vec![npy::array(&blob, blob.stem(), blob.bytes)?]),
            Format::Safetensors => {
                let (arrays, offsets) = safetensors::read(&blob)?;
                InputFile { offsets, ..of_arrays(&blob, arrays) }
            }
            Format::Parquet => open_parquet(&blob)?,
            Format::Arrow => arrow::open(&blob).map_err(failed(&blob.path, "read the Arrow file"))?,
            Format::LegacyTorch => torch::open_legacy(&blob, self.options)
                .map_err(failed(&blob.path, "read the PyTorch file"))?,
            Format::Word2vec => {
                word2vec::open(&blob).map_err(failed(&blob.path, "read the binary word2vec file"))?
            }
            Format::JsonLines => text::open_json(&blob, 0, self.options)?,
            Format::Text => text::open(&blob, self.options)?,
        };
        self.files.push(file);
        Ok(())
    }

    fn open_zip(&mut self, blob: &Blob, depth: usize) -> Result<(), ImportError> {
        let mut members = archive::members(blob)?;
        if members.iter().any(|member| ["[Content_Types].xml", "mimetype"].contains(&&*member.name)) {
            return Err(malformed(&blob.path, SPREADSHEET));
        }
        let has = |name: &str| members.iter().any(|member| member.name.strip_suffix(".npy") == Some(name));
        if ["data", "shape"].into_iter().all(has)
            && ["format", "indptr"].into_iter().any(has)
            && ["indptr", "row", "coords", "offsets"].into_iter().any(has)
        {
            return Err(malformed(&blob.path, SPARSE));
        }
        if let Some(pickle) = members.iter().find(|member| member.name.ends_with("/data.pkl")) {
            let file = torch::open_zip(blob, pickle, &members, self.options);
            self.files.push(file.map_err(failed(&blob.path, "read the PyTorch file"))?);
        } else if has_extension(&blob.path, &["npz"])
            || members.iter().all(|member| member.name.ends_with(".npy"))
        {
            let arrays = members.iter().filter_map(|member| {
                Some(npy::array(&member.blob, member.name.strip_suffix(".npy")?.into(), member.bytes))
            });
            self.files.push(of_arrays(blob, arrays.collect::<Result<_, _>>()?));
        } else {
            members.iter().try_for_each(|member| refuse_layout(&member.blob.path))?;
            members.retain(|member| {
                !member.name.split('/').any(|name| name != "." && name.starts_with(['.', '_']))
            });
            members.sort_by_cached_key(|member| natural_order(&member.blob.path));
            match &members[..] {
                [only] => self.open(only.blob.clone(), depth)?,
                _ => self.open_data(members.into_iter().map(|member| member.blob).collect(), depth)?,
            }
        }
        Ok(())
    }
}

fn of_arrays(blob: &Blob, arrays: Vec<Array>) -> InputFile {
    InputFile {
        path: blob.path.clone(),
        unread: arrays.iter().flat_map(npy::unread).collect(),
        fields: arrays.into_iter().map(Array::into_field).collect(),
        ..InputFile::default()
    }
}

/// Only text can be empty and intact.
fn empty(blob: &Blob) -> Result<InputFile, ImportError> {
    let path = &blob.path;
    let is_text = path.extension().is_none()
        || blob.codec.is_some()
        || has_extension(path, TEXT)
        || has_extension(path, &["json", "jsonl", "ndjson"]);
    if !is_text || has_extension(&path.with_extension(""), BINARY) {
        return Err(malformed(
            path,
            "the file is empty, so its rows may be lost: write it again, or remove it",
        ));
    }
    Ok(InputFile {
        path: path.clone(),
        is_tabular: true,
        notes: vec!["the file is empty".into()],
        ..InputFile::default()
    })
}
