//! Recognizes vectors that are stored as one long column, and would be read as rows of one value.

use std::path::Path;

use evershard_proto::limits::DIM_MAX;

use crate::names::{Series, series};
use crate::parts::Part;
use crate::{ImportOptions, cell};

/// What is doubtful about these parts as rows of width 1, and the remedy.
pub(crate) fn doubt(parts: &[Part], options: &ImportOptions) -> Option<String> {
    let [values] = &parts[0].vectors[..] else { return None };
    if !values.is_scalar() || options.row_numbers || options.ids.is_some() {
        return None;
    }
    let Some(ids) = &parts[0].ids else { return one_per_file(parts) };
    let convert = if options.hash_ids { cell::hashed_id } else { cell::id };
    let first = ids.source.ids(convert).ok()?.next()?.ok()?;
    let runs: Vec<usize> = first.chunk_by(u64::eq).map(<[u64]>::len).collect();
    // The chunk may end inside its last run.
    let (last, whole) = runs.split_last()?;
    let length = *whole.first().unwrap_or(last);
    (length > 1 && whole.iter().all(|run| *run == length) && *last <= length).then(|| {
        format!(
            "each id has {length} values in a row, which may be one vector: store each vector as a list. To keep only the last value of each id, pass --ids '{}'",
            ids.name
        )
    })
}

fn one_per_file(parts: &[Part]) -> Option<String> {
    let (files, length) = (parts.len(), parts[0].vectors[0].rows());
    let paths: Vec<&Path> = parts.iter().map(|part| part.path.as_path()).collect();
    let may_be_vectors = files > 1
        && (2..=DIM_MAX.into()).contains(&length)
        && parts.iter().all(|part| part.vectors[0].rows() == length)
        && series(&paths) != Series::Declared;
    may_be_vectors.then(|| {
        format!(
            "each of the {files} files has {length} values, which may be one vector: stack them into one array, as numpy.stack does, and save their ids beside it. If they are rows of one value, pass --row-numbers"
        )
    })
}
