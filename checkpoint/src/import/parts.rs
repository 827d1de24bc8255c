//! Groups the input into parts. A part's ids come from the file of its vectors, or from a file paired with it by name.

use std::collections::BTreeMap;
use std::path::Path;

use super::choose_ids::is_default_index;
use super::chunks::{self, Chunks};
use super::error::{listed, malformed};
use super::field::{Field, InputFile, Kind};
use super::files::natural_order;
use super::{ImportError, ImportOptions, choose_ids, choose_vectors, spill};

/// Consecutive rows of the table.
#[derive(Debug, Clone)]
pub(super) struct Part {
    pub(super) ids: Option<Field>,
    /// One array, or one column per dimension.
    pub(super) vectors: Vec<Field>,
    /// The remaining fields, which may hold optimizer state.
    pub(super) others: Vec<Field>,
    is_parquet_export: bool,
}

impl Part {
    pub(super) fn shape(&self) -> Vec<u64> {
        match &self.vectors[..] {
            [only] => only.shape.clone(),
            columns => vec![columns[0].rows(), columns.len() as u64],
        }
    }

    pub(super) fn weights(self) -> Result<Chunks<f32>, ImportError> {
        if let [only] = &self.vectors[..] {
            return only.source.weights();
        }
        let shape = self.shape();
        // One column at a time, because hundreds of open Parquet columns would hold gigabytes of pages.
        self.vectors[0].source.side_by_side(&self.vectors).unwrap_or_else(|| {
            spill::transpose(
                chunks::concat(self.vectors.into_iter().map(|column| column.source.weights())),
                &shape,
            )
        })
    }

    /// How many parts of optimizer state were exported with it.
    pub(super) fn slot_count(&self) -> usize {
        let is_slot = |field: &&Field| match field.name.rsplit_once(".slots.") {
            Some((_, slot)) => {
                self.exported(&format!("slots.{slot}"), "").is_some_and(|own| own.name == field.name)
            }
            None => self.is_parquet_export && field.kind == Kind::Float,
        };
        self.others.iter().filter(is_slot).count()
    }

    /// What an export of this table calls `array`, or in Parquet `column`.
    pub(super) fn exported(&self, array: &str, column: &str) -> Option<&Field> {
        let name = &self.vectors[0].name;
        let array = format!("{}.{array}", name.strip_suffix(".vectors").unwrap_or(name));

        self.others
            .iter()
            .find(|field| field.name == array || (self.is_parquet_export && field.name == column))
    }
}

fn stem(path: &Path) -> String {
    path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

/// What `ids_3.npy` and `vectors_3.npy` have in common.
fn pair_key(path: &Path) -> (Option<&Path>, Vec<u64>) {
    (
        path.parent(),
        stem(path).split(|c: char| !c.is_ascii_digit()).filter_map(|digits| digits.parse().ok()).collect(),
    )
}

/// Gives the arrays of `vectors_0.npy`, `vectors_1.npy` and so on one name, unless the user asked for one of them.
fn merge_numbered(files: &mut [InputFile], options: &ImportOptions) {
    let mut groups: BTreeMap<String, Vec<&mut Field>> = BTreeMap::new();
    for file in files {
        if let [field] = &mut file.fields[..]
            && field.name == stem(&file.path)
        {
            let name = field.name.replace(|c: char| c.is_ascii_digit(), "");
            groups.entry(name.trim_matches(['-', '_', '.']).to_owned()).or_default().push(field);
        }
    }
    let is_asked = |name: &String| {
        name == options.array.as_ref().unwrap_or(&options.table) || Some(name) == options.ids.as_ref()
    };
    for (name, fields) in groups {
        if fields.len() > 1 && !fields.iter().any(|field| is_asked(&field.name)) {
            fields.into_iter().for_each(|field| field.name.clone_from(&name));
        }
    }
}

fn incremental() -> ImportError {
    ImportError::Input("this incremental export also removes ids, which import does not do: name the vectors with --array to import only the changed rows".into())
}

/// A Parquet export has one file per table. Keeps the table that is meant.
fn select_exported(files: &mut Vec<InputFile>, options: &mut ImportOptions) -> Result<(), ImportError> {
    let mut tables: Vec<String> = files.iter().filter_map(|file| file.table.clone()).collect();
    tables.sort();
    tables.dedup();
    let named = options.array.take_if(|name| tables.contains(name));
    let name = named.clone().unwrap_or(options.table.clone());
    let removes = |file: &InputFile| {
        file.table == Some(format!("{name}.removed")) && file.fields.iter().any(|field| field.rows() > 0)
    };
    if named.is_none() && options.array.is_none() && files.iter().any(removes) {
        return Err(incremental());
    }
    if tables.contains(&name) {
        files.retain(|file| file.table.as_ref().is_none_or(|table| *table == name));
    } else if tables.len() > 1 {
        tables.retain(|table| !table.ends_with(".removed"));
        return Err(ImportError::NoArray { name, existing: listed(tables) });
    }
    Ok(())
}

/// Returns at least one part, all of the same width and with ids from the same source.
pub(super) fn assemble(
    mut files: Vec<InputFile>,
    mut options: ImportOptions,
) -> Result<Vec<Part>, ImportError> {
    select_exported(&mut files, &mut options)?;
    merge_numbered(&mut files, &options);
    let names = choose_vectors::choose(&files, &options)?;
    let (mut owners, rest): (Vec<&InputFile>, Vec<_>) =
        files.iter().partition(|file| file.fields.iter().any(|field| field.name == names[0]));
    let has_rows = |file: &&InputFile| file.fields.iter().any(|field| field.rows() > 0);
    let is_paired = |owner: &InputFile, other: &InputFile| pair_key(&owner.path) == pair_key(&other.path);
    let is_single = owners.len() == 1;
    for other in rest.iter().copied().filter(has_rows) {
        if !is_single && owners.iter().filter(|owner| is_paired(owner, other)).count() != 1 {
            return Err(malformed(
                &other.path,
                format!(
                    "it has no {}, and its name pairs it with no single part: import the parts one at a time",
                    names[0]
                ),
            ));
        }
    }
    if owners.iter().any(has_rows) {
        owners.retain(has_rows);
    }
    let mut parts: Vec<Part> = Vec::new();
    for owner in &owners {
        let paired: Vec<_> = rest
            .iter()
            .copied()
            .filter(|other| has_rows(other) || !other.is_tabular)
            .filter(|other| is_single || is_paired(owner, other))
            .collect();
        let part = part_of(owner, &paired, &names, &options)?;
        let layout = |part: &Part| {
            (part.ids.as_ref().map(|ids| ids.name.clone()), part.shape().get(1..).map(<[u64]>::to_vec))
        };
        if parts.first().is_some_and(|first| layout(first) != layout(&part)) {
            return Err(malformed(
                &owner.path,
                format!("its id field or its width differs from that of {}", owners[0].path.display()),
            ));
        }
        parts.push(part);
    }
    if options.ids.is_none() && parts.iter().all(|part| part.ids.as_ref().is_some_and(is_default_index)) {
        parts.iter_mut().for_each(|part| part.ids = None);
    }
    if parts[0].ids.is_none() && !options.row_numbers && !is_single {
        let is_glob_order = owners.is_sorted_by_key(|file| &file.path)
            && !owners.is_sorted_by_key(|file| natural_order(&file.path));
        if is_glob_order
            || owners.iter().any(|file| {
                file.path.parent() != owners[0].path.parent() && file.path.to_string_lossy().contains('=')
            })
        {
            return Err(ImportError::Input("the parts have no ids, and their order is doubtful: list them in the right order and pass --row-numbers".into()));
        }
    }
    Ok(parts)
}

fn part_of(
    owner: &InputFile,
    paired: &[&InputFile],
    names: &[String],
    options: &ImportOptions,
) -> Result<Part, ImportError> {
    let column = |name: &String| {
        let field = owner.fields.iter().find(|field| field.name == *name).cloned();
        field.ok_or_else(|| malformed(&owner.path, format!("it has no column {name}")))
    };
    let vectors = names.iter().map(column).collect::<Result<Vec<_>, _>>()?;
    let rows = vectors[0].rows();
    let others: Vec<&Field> = [owner]
        .iter()
        .chain(paired)
        .flat_map(|file| &file.fields)
        .filter(|field| !names.contains(&field.name))
        .collect();
    let is_exported_tensor = owner.table.is_some() && names[0] == "value";
    let is_lone_array = others.is_empty() && options.ids.is_none() && names == [stem(&owner.path)];
    let ids = if options.row_numbers || is_lone_array || is_exported_tensor {
        None
    } else {
        choose_ids::choose(&vectors, &others, options)?
    };
    if let Some(field) = vectors
        .iter()
        .filter(|_| names.len() > 1)
        .chain(ids)
        .find(|field| !field.is_scalar() || field.rows() != rows)
    {
        return Err(ImportError::Shape {
            name: field.name.clone(),
            shape: field.shape.clone(),
            wanted: format!("one value for each of {rows} rows: see --ids and --row-numbers"),
        });
    }
    let has_ids =
        |file: &InputFile| file.fields.iter().any(|field| ids.is_some_and(|ids| ids.name == field.name));
    let sources = [owner].iter().chain(paired).filter(|file| has_ids(file)).count();
    for other in paired {
        let has_vectors = other.fields.iter().any(|field| field.kind == Kind::Float && !field.is_scalar());
        if has_ids(other) && has_vectors && options.ids.is_none() && !names[0].ends_with(".vectors") {
            return Err(malformed(
                &other.path,
                "its ids may belong to its own vectors: pass --ids or --row-numbers",
            ));
        }
        let is_unused = (owner.is_tabular || other.is_tabular) && !has_ids(other) && !options.row_numbers;
        if is_unused || (has_ids(other) && sources > 1) {
            return Err(malformed(
                &other.path,
                format!("it has no {}, and is not the only source of the ids: leave it out", names[0]),
            ));
        }
    }
    let part = Part {
        ids: ids.cloned(),
        vectors,
        others: others.into_iter().cloned().collect(),
        is_parquet_export: owner.table.is_some(),
    };
    if options.array.is_none() && part.exported("removed", "").is_some_and(|removed| removed.rows() > 0) {
        return Err(incremental());
    }
    Ok(part)
}
