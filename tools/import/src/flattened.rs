//! Recognizes vectors that are stored as one long column, and would be read as rows of one value.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use evershard_proto::limits::DIM_MAX;

use crate::names::{Series, prefix, series};
use crate::parts::{Part, pair_key};
use crate::{ImportOptions, cell};

const STACK: &str = "stack them into one array, as numpy.stack does, and save their ids beside it";

/// What is doubtful about these parts as rows of width 1, and the remedy.
pub(crate) fn doubt(parts: &[Part], arguments: &[PathBuf], options: &ImportOptions) -> Option<String> {
    let [values] = &parts[0].vectors[..] else { return None };
    if !values.is_scalar() || options.row_numbers || options.ids.is_some() {
        return None;
    }
    let Some(ids) = &parts[0].ids else { return one_per_file(parts, arguments) };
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

/// Says how several files with one value per row and no ids are joined.
pub(crate) fn note(parts: &[Part], options: &ImportOptions) -> Option<String> {
    let [first, .., last] = parts else { return None };
    let [values] = &first.vectors[..] else { return None };
    if !values.is_scalar() || first.ids.is_some() || options.row_numbers || options.dense {
        return None;
    }
    let advice =
        if may_be_vectors(parts) { format!(". If each file is one vector, {STACK}") } else { String::new() };
    Some(format!(
        "joined {} files, from {} to {}, as rows of one value{advice}",
        parts.len(),
        first.path.display(),
        last.path.display()
    ))
}

fn may_be_vectors(parts: &[Part]) -> bool {
    let length = parts[0].vectors[0].rows();
    let paths: Vec<&Path> = parts.iter().map(|part| part.path.as_path()).collect();
    parts.len() > 1
        && (2..=DIM_MAX.into()).contains(&length)
        && parts.iter().all(|part| part.vectors[0].rows() == length)
        && series(&paths) != Series::Declared
}

/// Whether the user listed files whose names count from 0 or 1 after a word. Other numbers may be the ids of items.
fn are_listed_parts(parts: &[Part], arguments: &[PathBuf]) -> bool {
    let arguments: HashSet<&PathBuf> = arguments.iter().collect();
    let mut keys: Vec<Vec<u64>> = parts.iter().map(|part| pair_key(&part.path).1).collect();
    keys.sort();
    let counts = |at: usize, first: u64| keys.iter().zip(first..).all(|(key, n)| key.get(at) == Some(&n));
    parts.iter().all(|part| arguments.contains(&part.path))
        && prefix(&parts[0].path).is_some_and(|word| !word.is_empty())
        && (0..keys[0].len()).any(|at| counts(at, 0) || counts(at, 1))
}

fn one_per_file(parts: &[Part], arguments: &[PathBuf]) -> Option<String> {
    let values = &parts[0].vectors[0];
    let name = values.name.to_lowercase();
    let is_bias = name.split(|c: char| !c.is_alphabetic()).any(|word| matches!(word, "bias" | "biases"));
    (may_be_vectors(parts) && !is_bias && !are_listed_parts(parts, arguments)).then(|| {
        format!(
            "each of the {} files has {} values, which may be one vector: {STACK}. If they are rows of one value, pass --row-numbers",
            parts.len(),
            values.rows()
        )
    })
}
