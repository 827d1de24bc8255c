//! Decides which field holds the ids. Row numbers are the answer only if no field could.

use std::collections::HashSet;

use super::choose_vectors::{find, is_unnamed_index};
use super::error::listed;
use super::field::{Field, Kind, is_id_name};
use super::{ImportError, ImportOptions, cell};

fn ambiguous(problem: &str, candidates: &[&Field]) -> ImportError {
    let names = listed(candidates.iter().map(|field| field.name.clone()).collect());
    ImportError::Input(format!("{problem}: pass --row-numbers, or --ids with one of: {names}"))
}

/// Whether a field is 0, 1, 2 and so on, from any start.
fn counts_up(field: &Field) -> bool {
    let mut last: Option<u64> = None;
    let mut follows = |id: u64| last.replace(id).is_none_or(|last| last.wrapping_add(1) == id);
    field
        .source
        .ids(cell::id)
        .is_ok_and(|mut chunks| chunks.all(|chunk| chunk.is_ok_and(|ids| ids.into_iter().all(&mut follows))))
}

/// Whether a field is the index that pandas gives to a new frame.
pub(crate) fn is_default_index(field: &Field) -> bool {
    let first = || field.source.ids(cell::id).ok()?.next()?.ok()?.first().copied();
    is_unnamed_index(field) && first() == Some(0) && counts_up(field)
}

/// Chooses among `others`, the fields beside `vectors`.
pub(crate) fn choose<'a>(
    vectors: &[Field],
    others: &[&'a Field],
    options: &ImportOptions,
) -> Result<Option<&'a Field>, ImportError> {
    let (name, rows) = (&vectors[0].name, vectors[0].rows());
    // Without a header, pandas writes its index before the id column.
    if let [first, rest @ ..] = vectors
        && options.array.is_none()
        && ["c1", "c2"].contains(&&*first.name)
        && first.kind == Kind::Int
        && !others.is_empty()
        && rest.iter().any(|field| field.kind == Kind::Float)
        && first.has_id_values()
        && (name == "c1" || counts_up(others[0]))
    {
        return Err(ImportError::Input(format!(
            "column {name} could be ids or a dimension: pass --ids and --array, such as --ids c2 --array c3..c66"
        )));
    }
    let select = |keep: &dyn Fn(&Field) -> bool| -> Vec<&'a Field> {
        others.iter().copied().filter(|field| keep(field)).collect()
    };
    let tables: HashSet<&str> =
        others.iter().filter_map(|field| field.name.strip_suffix(".vectors")).collect();
    // An export's other arrays belong to their own tables.
    let is_exported = |field: &Field| {
        field.name.contains(".slots.")
            || field
                .name
                .rsplit_once('.')
                .is_some_and(|(table, part)| ["steps", "removed"].contains(&part) || tables.contains(table))
    };
    let fits = |field: &Field| field.is_scalar() && field.rows() == rows && !is_exported(field);
    let possible = || {
        select(&|field| {
            fits(field)
                && (field.is_named_id()
                    || matches!(field.kind, Kind::Int | Kind::Text)
                    || (field.kind == Kind::Float && field.has_id_values()))
        })
    };
    if let Some(wanted) = &options.ids {
        return find(others, wanted).map(Some).ok_or_else(|| {
            ambiguous(&format!("no field or file {wanted} is beside the vectors"), &possible())
        });
    }
    let exported = name.strip_suffix(".vectors").map(|table| format!("{table}.ids"));
    if let Some(ids) = others.iter().find(|field| field.name == exported.as_deref().unwrap_or("id")) {
        return Ok(Some(ids));
    }
    let mut candidates = select(&|field| fits(field) && field.is_named_id());
    if candidates.is_empty() {
        if let Some(index) =
            others.iter().find(|field| field.is_key && field.is_scalar() && field.rows() != rows)
        {
            return Err(ImportError::Input(format!(
                "the index '{}' has {} ids for {rows} rows: store the ids as a column beside the vectors, in pandas with reset_index()",
                index.name,
                index.rows()
            )));
        }
        candidates = possible();
        if candidates.len() > 1 {
            candidates.retain(|field| !is_default_index(field));
        }
    }
    match candidates[..] {
        [only] if name.ends_with(".weight") && !only.is_named_id() => {
            return Err(ambiguous("a buffer of the model could be the ids", &candidates));
        }
        // Distinct numbers may as well be counts.
        [only] if only.kind != Kind::Text && !only.is_named_id() && !is_unnamed_index(only) => {
            return Err(ambiguous(
                "a numeric field could be the ids, but is not named like an id",
                &candidates,
            ));
        }
        [only] if !is_unnamed_index(only) => return Ok(Some(only)),
        [] | [_] => {}
        _ => return Err(ambiguous("several fields could be the ids", &candidates)),
    }
    if let Some(ids) = exported {
        return Err(ImportError::Input(format!(
            "the input has {name} without {ids}: name all files of the export"
        )));
    }
    // Dotted names are a model's, such as BERT's `embeddings.position_ids`.
    let misfit = |field: &Field| {
        let could_be = field.is_named_id()
            || (field.kind == Kind::Text && field.rows() > 1)
            || (field.kind != Kind::Float
                && (is_id_name(&field.name) || (others.len() == 1 && field.is_scalar() && field.rows() > 1)));
        let is_beside = field.name.rsplit_once('.').is_none_or(|(module, last)| {
            ["id", "ids", "keys"].contains(&last) && name.starts_with(&format!("{module}."))
        });
        could_be && is_beside && !is_unnamed_index(field)
    };
    if let Some(ids) = select(&misfit).first() {
        // The caller reports its shape.
        return Ok(Some(ids));
    }
    let inside: Vec<&Field> = vectors
        .iter()
        .filter(|field| vectors.len() > 1 && options.array.is_none() && field.has_id_values())
        .collect();
    if inside.is_empty() {
        Ok(candidates.pop())
    } else {
        Err(ambiguous("a column could be ids or a dimension", &inside))
    }
}
