//! Groups the input into parts. A part's ids come from the file of its vectors, or from a file paired with it by name.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};

use super::choose_ids::is_default_index;
use super::chunks::{self, Chunks};
use super::error::{listed, malformed};
use super::field::{Field, InputFile, Kind, is_id_name};
use super::names::natural_order;
use super::unread::{self, Unread};
use super::{ImportError, ImportOptions, choose_ids, choose_vectors, joining, list, spill};

/// Consecutive rows of the table.
#[derive(Debug, Clone)]
pub(crate) struct Part {
    /// The file of its vectors.
    pub(crate) path: PathBuf,
    pub(crate) ids: Option<Field>,
    /// One array, or one column per dimension.
    pub(crate) vectors: Vec<Field>,
    /// The remaining fields, which may hold optimizer state.
    pub(crate) others: Vec<Field>,
    is_parquet_export: bool,
}

impl Part {
    pub(crate) fn shape(&self) -> Vec<u64> {
        match &self.vectors[..] {
            [only] => only.shape.clone(),
            columns => vec![columns[0].rows(), columns.len() as u64],
        }
    }

    pub(crate) fn weights(self) -> Result<Chunks<f32>, ImportError> {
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
    pub(crate) fn slot_count(&self) -> usize {
        let is_slot = |field: &&Field| match field.name.rsplit_once(".slots.") {
            Some((_, slot)) => {
                self.exported(&format!("slots.{slot}"), "").is_some_and(|own| own.name == field.name)
            }
            None => self.is_parquet_export && field.kind == Kind::Float,
        };
        self.others.iter().filter(is_slot).count()
    }

    /// What an export of this table calls `array`, or in Parquet `column`.
    pub(crate) fn exported(&self, array: &str, column: &str) -> Option<&Field> {
        let name = &self.vectors[0].name;
        let array = format!("{}.{array}", name.trim_suffix(".vectors"));

        self.others
            .iter()
            .find(|field| field.name == array || (self.is_parquet_export && field.name == column))
    }
}

fn stem(path: &Path) -> String {
    path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

/// What `ids_3.npy` and `vectors_3.npy` have in common.
pub(crate) fn pair_key(path: &Path) -> (Option<&Path>, Vec<u64>) {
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

#[derive(Debug)]
pub(crate) struct Assembly {
    /// At least one, all of the same width and with ids from the same source.
    pub(crate) parts: Vec<Part>,
    /// Why they are refused if two of them share an id.
    pub(crate) if_overlapping: Option<String>,
}

pub(crate) fn assemble(
    mut files: Vec<InputFile>,
    unread: &[Unread],
    mut options: ImportOptions,
) -> Result<Assembly, ImportError> {
    select_exported(&mut files, &mut options)?;
    merge_numbered(&mut files, &options);
    let has_rows = |file: &&InputFile| file.fields.iter().any(|field| field.rows() > 0);
    // A lone line is a header only if a part with rows has the same names, or the same title.
    let headers: HashSet<&String> = files
        .iter()
        .filter(has_rows)
        .flat_map(|file| file.fields.iter().map(|field| &field.name).chain(&file.titles))
        .collect();
    if let Some(file) = files
        .iter()
        .find(|file| file.is_header_only && !file.fields.iter().all(|field| headers.contains(&field.name)))
    {
        return Err(malformed(
            &file.path,
            "it has text but no rows of numbers: pass --header true if it is a header alone, or see --separator",
        ));
    }
    let names = choose_vectors::choose(&files, unread, &options)?;
    let (mut owners, rest): (Vec<&InputFile>, Vec<_>) =
        files.iter().partition(|file| file.fields.iter().any(|field| field.name == names[0]));
    let is_single = owners.len() == 1;
    // A single part pairs with every other file.
    let mut pairs: HashMap<_, (usize, Vec<&InputFile>)> = HashMap::new();
    let key = |path| (!is_single).then(|| pair_key(path));
    owners.iter().for_each(|owner| pairs.entry(key(&owner.path)).or_default().0 += 1);
    for other in rest.into_iter().filter(|other| has_rows(other) || !other.is_tabular) {
        let (count, paired) = pairs.entry(key(&other.path)).or_default();
        paired.push(other);
        if *count != 1 && has_rows(&other) {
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
        let part = part_of(owner, &pairs[&key(&owner.path)].1, &names, &options)?;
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
    if parts[0].ids.is_none()
        && let Some((file, line)) = files.iter().find_map(|file| Some((file, file.empty_row?)))
    {
        return Err(malformed(
            &file.path,
            format!(
                "line {line} has only empty cells, and ids are row numbers: fill in its values, or pass --skip-empty-rows if it is not a row"
            ),
        ));
    }
    if options.ids.is_none() && parts.iter().all(|part| part.ids.as_ref().is_some_and(is_default_index)) {
        parts.iter_mut().for_each(|part| part.ids = None);
    }
    check_unread(&parts, unread, &options)?;
    let vectors: Vec<_> = owners.iter().zip(&parts).map(|(file, part)| (*file, &part.vectors[0])).collect();
    let if_overlapping = joining::check(&vectors, parts[0].ids.is_some(), &options)?;
    if parts[0].ids.is_none() && !options.row_numbers && !is_single {
        if let Some(number) = missing_part(&files) {
            return Err(ImportError::Input(format!(
                "part {number} is missing, and ids are row numbers: add it, or pass --row-numbers if it had no rows"
            )));
        }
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
    Ok(Assembly { parts, if_overlapping })
}

/// Refuses what the user did not name, if the real thing may be among the `unread`.
fn check_unread(parts: &[Part], unread: &[Unread], options: &ImportOptions) -> Result<(), ImportError> {
    let mut rows: Vec<u64> = parts.iter().map(|part| part.vectors[0].rows()).collect();
    rows.push(rows.iter().copied().fold(0, u64::saturating_add));
    if let [only] = &parts[0].vectors[..]
        && options.array.is_none()
        && !only.name.eq_ignore_ascii_case(&options.table)
    {
        unread::check_vectors(unread, only, &rows)?;
    }
    // A tensor has no ids.
    if options.ids.is_some() || options.row_numbers || options.dense {
        return Ok(());
    }
    unread::check_ids(unread, parts[0].ids.as_ref(), &rows)
}

/// A hole in file numbers that otherwise count up by one, as in 0, 1, 3 or in 0, 2.
fn missing_part(files: &[InputFile]) -> Option<u64> {
    let keys: Vec<Vec<u64>> =
        files.iter().map(|file| pair_key(&file.path).1).filter(|key| !key.is_empty()).collect();
    let varying =
        (0..keys.first()?.len()).find(|at| keys.iter().any(|key| key.get(*at) != keys[0].get(*at)))?;
    let numbers: BTreeSet<u64> = keys.iter().filter_map(|key| key.get(varying).copied()).collect();
    let (first, last) = (*numbers.first()?, *numbers.last()?);
    (last - first < 2 * numbers.len() as u64)
        .then(|| (first..last).find(|number| !numbers.contains(number)))?
}

fn part_of(
    owner: &InputFile,
    paired: &[&InputFile],
    names: &[String],
    options: &ImportOptions,
) -> Result<Part, ImportError> {
    let by_name: HashMap<&String, &Field> = owner.fields.iter().map(|field| (&field.name, field)).collect();
    let chosen: HashSet<&String> = names.iter().collect();
    let column = |name: &String| {
        let field =
            *by_name.get(name).ok_or_else(|| malformed(&owner.path, format!("it has no column {name}")))?;
        Ok::<_, ImportError>(list::decoded(field, owner.path.clone()).unwrap_or_else(|| field.clone()))
    };
    let vectors = names.iter().map(column).collect::<Result<Vec<_>, _>>()?;
    let rows = vectors[0].rows();
    let others: Vec<&Field> = [owner]
        .iter()
        .chain(paired)
        .flat_map(|file| &file.fields)
        .filter(|field| !chosen.contains(&field.name))
        .collect();
    let is_exported_tensor = owner.table.is_some() && names[0] == "value";
    let is_lone_array = others.is_empty() && options.ids.is_none() && names == [stem(&owner.path)];
    let ids = if options.row_numbers || is_lone_array || is_exported_tensor {
        None
    } else {
        choose_ids::choose(&vectors, &others, options)?
    };
    // Hive moves a partition column out of the files and into their paths.
    let mut partitions =
        owner.path.parent().into_iter().flatten().filter_map(|name| Some(name.to_str()?.split_once('=')?.0));
    if ids.is_some_and(|ids| !ids.is_named_id())
        && options.ids.is_none()
        && let Some(name) = partitions.find(|name| is_id_name(name))
    {
        return Err(malformed(
            &owner.path,
            format!(
                "the ids may be the partition column {name}, which import does not read: store it in the files, or name another field with --ids"
            ),
        ));
    }
    let has_ids =
        |file: &InputFile| file.fields.iter().any(|field| ids.is_some_and(|ids| ids.name == field.name));
    if ids.is_some_and(|ids| ids.rows() < rows)
        && let Some((file, line)) =
            paired.iter().filter(|file| has_ids(file)).find_map(|file| Some((file, file.empty_row?)))
    {
        return Err(malformed(
            &file.path,
            format!("line {line} is blank, and a key cannot be empty: give that row a name"),
        ));
    }
    if let Some(field) = vectors
        .iter()
        .filter(|_| names.len() > 1)
        .chain(ids)
        .find(|field| !field.is_scalar() || field.rows() != rows)
    {
        return Err(ImportError::Shape {
            name: field.name.clone(),
            shape: field.shape.clone(),
            wanted: format!("one value for each of {rows} rows: see --ids, --header and --row-numbers"),
        });
    }
    let sources = [owner].iter().chain(paired).filter(|file| has_ids(file)).count();
    for other in paired {
        let has_vectors = other.fields.iter().any(|field| field.kind == Kind::Float && !field.is_scalar());
        if has_ids(other) && has_vectors && options.ids.is_none() && !names[0].ends_with(".vectors") {
            return Err(malformed(
                &other.path,
                "its ids may belong to its own vectors: pass --ids or --row-numbers",
            ));
        }
        let may_be_part = other.is_tabular && other.fields.iter().any(|field| field.kind == Kind::Float);
        let is_unused = (owner.is_tabular || other.is_tabular)
            && !has_ids(other)
            && (!options.row_numbers || may_be_part);
        if is_unused || (has_ids(other) && sources > 1) {
            return Err(malformed(
                &other.path,
                format!("it has no {}, and is not the only source of the ids: leave it out", names[0]),
            ));
        }
    }
    let part = Part {
        path: owner.path.clone(),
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
