//! Decides which array or columns hold the vectors.

use std::collections::{BTreeMap, HashMap};

use super::error::listed;
use super::field::{Field, InputFile, Kind, numbered};
use super::unread::{Unread, is_vector_name};
use super::{ImportError, ImportOptions, list};

/// An index that pandas wrote without a name.
pub(crate) fn is_unnamed_index(field: &Field) -> bool {
    field.name.starts_with("__index_level_") || field.name == "Unnamed: 0"
}

/// The exact name, or else the only match in another letter case.
pub(crate) fn find<'a>(fields: &[&'a Field], name: &str) -> Option<&'a Field> {
    let similar: Vec<_> =
        fields.iter().copied().filter(|field| field.name.eq_ignore_ascii_case(name)).collect();
    similar.iter().copied().find(|field| field.name == name || similar.len() == 1)
}

/// Columns as `--array` accepts them: `a,b,c`, or `d0..d63` for consecutive numbers.
pub(crate) fn describe(names: &[String]) -> String {
    let follows = |pair: &[String]| matches!((numbered(&pair[0]), numbered(&pair[1])), (Some((a, m)), Some((b, n))) if a == b && m.checked_add(1) == Some(n));
    match names {
        [first, .., last] if names.windows(2).all(follows) => format!("{first}..{last}"),
        _ => names.join(","),
    }
}

fn names(fields: &[&Field]) -> Vec<String> {
    fields.iter().map(|field| field.name.clone()).collect()
}

/// Columns named by a prefix and a number, by prefix, in numeric order.
fn families<'a>(fields: &[&'a Field]) -> BTreeMap<&'a str, Vec<&'a Field>> {
    let mut sorted: Vec<_> =
        fields.iter().filter_map(|field| Some((numbered(&field.name)?, *field))).collect();
    sorted.sort_by_key(|(key, _)| *key);
    let families = sorted.chunk_by(|a, b| a.0.0 == b.0.0).filter(|family| family.len() > 1);
    families.map(|family| (family[0].0.0, family.iter().map(|(_, field)| *field).collect())).collect()
}

fn parse<'a>(fields: &[&'a Field], text: &str) -> Option<Vec<&'a Field>> {
    if let Some(field) = find(fields, &format!("{text}.vectors")).or_else(|| find(fields, text)) {
        return Some(vec![field]);
    }
    if text.contains(',') {
        let exact: HashMap<&str, &Field> = fields.iter().map(|field| (&*field.name, *field)).collect();
        return text
            .split(',')
            .map(|item| exact.get(item).map(|field| vec![*field]).or_else(|| parse(fields, item.trim())))
            .collect::<Option<Vec<_>>>()
            .map(|items| items.concat());
    }
    let (first, last) = text.split_once("..")?;
    let family = families(fields).remove(numbered(first)?.0)?;
    let place = |name| family.iter().position(|field| field.name == name);
    family.get(place(first)?..=place(last)?).filter(|range| !range.is_empty()).map(<[_]>::to_vec)
}

/// The names of the fields that form a row, from left to right.
pub(crate) fn choose(
    files: &[InputFile],
    unread: &[Unread],
    options: &ImportOptions,
) -> Result<Vec<String>, ImportError> {
    let mut seen = std::collections::HashSet::new();
    // The types of an empty part say nothing.
    let mut all: Vec<&Field> = files.iter().flat_map(|file| &file.fields).collect();
    if all.iter().any(|field| field.rows() > 0) {
        let has_rows =
            |file: &&InputFile| !file.is_tabular || file.fields.iter().any(|field| field.rows() > 0);
        all = files.iter().filter(has_rows).flat_map(|file| &file.fields).collect();
    }
    all.sort_by_key(|field| field.rows() == 0);
    all.retain(|field| seen.insert(&field.name));
    let is_tabular = files.iter().all(|file| file.is_tabular);
    let ids = options.ids.as_ref().and_then(|name| find(&all, name)).map(|field| &field.name);
    let is_free = |field: &&Field| {
        Some(&field.name) != ids
            && !is_unnamed_index(field)
            && !field.name.contains(".slots.")
            && !field.is_named_id()
    };
    let free: Vec<&Field> = all.iter().copied().filter(is_free).collect();
    let has_columns = files.iter().any(|file| file.is_tabular && !file.fields.is_empty());
    let mut candidates = candidates(&free, has_columns);
    // Strings are only read if no list of numbers is there, so that a huge text column costs nothing.
    let mut encoded = None;
    if options.array.is_none() && !free.iter().any(|field| field.kind == Kind::Float && !field.is_scalar()) {
        let has_keys = !options.hash_ids
            || options.ids.is_some()
            || all.iter().any(|field| field.is_named_id())
            || free.iter().filter(|field| field.kind == Kind::Text).count() > 1;
        let is_family = |fields: &Vec<&Field>| !families(fields).is_empty();
        let is_list = |field: &&Field| has_keys && list::decoded(field, Default::default()).is_some();
        let lists: Vec<_> = free.iter().copied().filter(is_list).map(|field| vec![field]).collect();
        if lists.is_empty() {
            let by_content = has_keys && !candidates.iter().any(is_family);
            if candidates.iter().all(|fields| fields[0].shape.len() < 2) {
                encoded = free.iter().find(|field| may_be_vectors(field, by_content));
            }
        } else {
            candidates.retain(|fields| {
                is_family(fields)
                    || fields[0].shape.len() > 1
                    || fields.iter().all(|field| field.kind == Kind::Float)
            });
            candidates.extend(lists);
        }
    }
    let is_clear = candidates.len() == 1 && encoded.is_none();
    let chosen = match &options.array {
        Some(text) => parse(&all, text),
        None => {
            let usual = if is_tabular {
                ["vector".into(), "value".into()]
            } else {
                [format!("{}.vectors", options.table), options.table.clone()]
            };
            let is_exported = files.iter().any(|file| file.table.is_some());
            let fits = |field: &&Field| {
                field.kind == Kind::Float && (field.shape.len() > 1 || !is_tabular || is_exported)
            };
            let usual = usual.iter().filter_map(|name| find(&all, name)).find(fits);
            usual.map(|field| vec![field]).or_else(|| is_clear.then(|| candidates[0].clone()))
        }
    };
    let name = options.array.as_ref().unwrap_or(&options.table);
    if let Some([only]) = chosen.as_deref().filter(|_| options.array.is_none())
        && !only.name.eq_ignore_ascii_case(name)
    {
        check_rivals(only, &free)?;
    }
    if find(&all, &format!("{name}.ids")).is_some()
        && chosen.as_ref().is_none_or(|chosen| chosen[0].name.ends_with(".vectors"))
        && find(&all, &format!("{name}.vectors")).is_none()
    {
        return Err(ImportError::Input(format!(
            "the input has {name}.ids without {name}.vectors: name all files of the export"
        )));
    }
    if chosen.is_none() {
        check_quotes(if candidates.is_empty() {
            &free[..]
        } else {
            encoded.map(std::slice::from_ref).unwrap_or_default()
        })?;
    }
    if let (None, Some(field)) = (&chosen, encoded) {
        return Err(ImportError::Input(format!(
            "'{}' may hold the vectors in a form that import does not read, such as bytes, base64, or sparse or nested lists: store them as flat lists of numbers. If other fields are the vectors, name them with --array",
            field.name
        )));
    }
    match chosen {
        Some(chosen) => Ok(names(&chosen)),
        None if candidates.is_empty() => Err(ImportError::Input(format!(
            "the input has no numeric vectors; its fields are: {}{}",
            listed(names(&all)),
            unread.first().map_or(String::new(), |entry| format!("; {}", entry.describe()))
        ))),
        None => Err(undecided(name, &candidates, options)),
    }
}

/// Lists the candidates. A column without values has no type, which may be why there are several.
fn undecided(name: &str, candidates: &[Vec<&Field>], options: &ImportOptions) -> ImportError {
    let existing = listed(candidates.iter().map(|fields| describe(&names(fields))).collect());
    let error = ImportError::NoArray { name: name.into(), existing };
    let blank = candidates.iter().flatten().find(|field| options.array.is_none() && field.source.is_blank());
    match blank {
        Some(field) if field.rows() == 0 => {
            ImportError::Input(format!("the input has a header but no rows, so import {error}"))
        }
        Some(field) => ImportError::Input(format!("column '{}' is empty, so import {error}", field.name)),
        None => error,
    }
}

fn check_quotes(fields: &[&Field]) -> Result<(), ImportError> {
    for field in fields.iter().filter(|field| field.kind == Kind::Text) {
        if field.source.first_text().is_some_and(|text| list::has_quoted_numbers(&text)) {
            return Err(ImportError::Input(format!(
                "'{}' has lists of numbers in quotes: write them without quotes. If other fields are the vectors, name them with --array",
                field.name
            )));
        }
    }
    Ok(())
}

/// Refuses the only float array if it may just accompany vectors that are quantized or encoded.
fn check_rivals(only: &Field, free: &[&Field]) -> Result<(), ImportError> {
    let name = only.name.to_lowercase();
    let is_scale = ["scale", "absmax", "zero"].iter().any(|word| name.contains(word));
    let is_rival = |field: &&&Field| match field.kind {
        Kind::Float => false,
        Kind::Text => {
            !is_vector_name(&only.name)
                && is_vector_name(&field.name)
                && field.is_scalar()
                && field.rows() == only.rows()
                && field.source.first_text().is_none_or(|text| list::may_be_encoded(&text))
        }
        _ => !field.is_scalar() && (is_scale || (only.is_scalar() && field.rows() == only.rows())),
    };
    match free.iter().find(is_rival).filter(|_| only.kind == Kind::Float) {
        Some(rival) => Err(ImportError::Input(format!(
            "'{}' may hold the vectors in a quantized or encoded form: save them as plain floats. To import '{}' as it is, name it with --array",
            rival.name, only.name
        ))),
        None => Ok(()),
    }
}

/// Whether a field that is not a candidate could still be the vectors.
fn may_be_vectors(field: &Field, by_content: bool) -> bool {
    let name = field.name.to_lowercase();
    match field.kind {
        Kind::Text if name.starts_with("emb") || name.starts_with("vec") => true,
        Kind::Text if field.is_scalar() => {
            by_content
                && (name.contains("embed")
                    || name.contains("vector")
                    || field.source.first_text().is_none_or(|text| list::may_be_encoded(&text)))
        }
        _ => by_content && field.shape.len() > 1,
    }
}

/// Every plausible reading. Floats are preferred to integers, and lists to single columns.
fn candidates<'a>(free: &[&'a Field], is_tabular: bool) -> Vec<Vec<&'a Field>> {
    let select = |keep: &dyn Fn(&Field) -> bool| -> Vec<&'a Field> {
        free.iter().copied().filter(|field| keep(field)).collect()
    };
    let each = |fields: Vec<&'a Field>| -> Vec<Vec<&'a Field>> {
        fields.into_iter().map(|field| vec![field]).collect()
    };
    let scalars = select(&|field| field.shape.len() < 2);
    let mut found = if is_tabular { families(&scalars).into_values().collect() } else { Vec::new() };
    found.retain(|family| family.iter().any(|field| field.is_numeric()));
    let matrices = select(&|field| field.shape.len() > 1 && field.kind == Kind::Float);
    if !matrices.is_empty() {
        return [each(matrices), found].concat();
    }
    let floats = select(&|field| field.kind == Kind::Float);
    let other_matrices =
        each(select(&|field| !field.is_scalar() && field.kind != Kind::Float && field.kind != Kind::Text));
    if !is_tabular {
        return [each(floats), other_matrices].concat();
    }
    // A float column beside d0..d63 may be one more dimension, and so may an integer column beside x and y.
    let numeric = select(&|field| field.shape.len() < 2 && field.is_numeric());
    let covered: usize = found.iter().flatten().filter(|field| field.kind == Kind::Float).count();
    if covered < floats.len() {
        let has_family = !found.is_empty();
        found.push(floats.clone());
        if !has_family && numeric.len() > floats.len() {
            found.push(numeric);
        }
    } else if found.is_empty() && other_matrices.is_empty() && !numeric.is_empty() {
        found.push(numeric);
    }
    [found, other_matrices].concat()
}
