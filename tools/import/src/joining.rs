//! Decides whether the files that have the vectors are parts of one table, or alternatives.

use std::path::Path;

use crate::error::{listed, malformed};
use crate::field::{Field, InputFile};
use crate::names::{Series, series};
use crate::{ImportError, ImportOptions};

/// A file, and its vectors or their first column.
pub(crate) type Owner<'a> = (&'a InputFile, &'a Field);

/// Refuses alternatives without ids. If files with ids may be alternatives, it returns the refusal, which holds if
/// they share an id.
pub(crate) fn check(
    owners: &[Owner<'_>],
    has_ids: bool,
    options: &ImportOptions,
) -> Result<Option<String>, ImportError> {
    if !has_ids && are_placed(owners)? {
        return Ok(None);
    }
    // Each process of a job may have saved a copy or some columns of a model's weight.
    let is_weight = owners[0].1.name.ends_with(".weight");
    let is_series = |owners: &[Owner<'_>]| {
        let paths: Vec<&Path> = owners.iter().map(|(file, _)| file.path.as_path()).collect();
        match series(&paths) {
            _ if paths.len() == 1 => true,
            Series::None => false,
            _ if has_ids || options.row_numbers => true,
            Series::Dated => false,
            Series::Numbered => !is_weight,
            Series::Declared => !is_weight || !begin_alike(owners[0].1, owners[1].1),
        }
    };
    let refusal = |owners: &[Owner<'_>], remedy: &str| {
        format!(
            "several files have '{}', and may be alternatives instead of parts of one table: {}. Import one of them, or {remedy}",
            owners[0].1.name,
            listed(owners.iter().map(|(file, _)| file.path.display().to_string()).collect())
        )
    };
    let flag = if has_ids { "--ids to keep the last row of each id" } else { "--row-numbers" };
    // Files that the user listed are joined, unless they are as large as copies would be.
    let is_confirmed = options.row_numbers || (has_ids && options.ids.is_some());
    let may_be_copies = !is_confirmed && owners.iter().all(|(_, vectors)| vectors.shape == owners[0].1.shape);
    let found =
        match owners.chunk_by(|(a, _), (b, _)| a.argument == b.argument).find(|group| !is_series(group)) {
            Some(group) => Some(refusal(group, &format!("list them in order and pass {flag}"))),
            None => (may_be_copies && !is_series(owners)).then(|| refusal(owners, &format!("pass {flag}"))),
        };
    match found {
        Some(refusal) if !has_ids => Err(ImportError::Input(refusal)),
        found => Ok(found),
    }
}

fn begin_alike(one: &Field, other: &Field) -> bool {
    let first = |field: &Field| field.source.weights().ok()?.next()?.ok();
    one.shape == other.shape && first(one) == first(other)
}

/// Whether the files say where their pieces of the tensor belong. Refuses any layout but rows in order.
fn are_placed(owners: &[Owner<'_>]) -> Result<bool, ImportError> {
    let mut rows = 0_u64;
    for (file, vectors) in owners {
        let Some(offsets) = file.offsets.get(&vectors.name) else { return Ok(false) };
        if offsets.first().is_some_and(|first| *first != rows)
            || offsets.iter().skip(1).any(|offset| *offset > 0)
        {
            return Err(malformed(
                &file.path,
                format!(
                    "its shard of '{}' has the offsets {offsets:?}, so it does not continue the rows before it: consolidate the distributed checkpoint first",
                    vectors.name
                ),
            ));
        }
        rows = rows.saturating_add(vectors.rows());
    }
    Ok(true)
}
