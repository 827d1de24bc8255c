//! The table that the input holds.

use std::path::{Path, PathBuf};

use evershard_proto::limits::DIM_MAX;
use evershard_proto::v1::{IdType, TableDefinition};

use super::cell::Convert;
use super::choose_vectors::{describe, find, is_unnamed_index};
use super::chunks::{self, Chunks, Reader};
use super::error::{listed, malformed};
use super::field::Field;
use super::parts::{self, Assembly, Part};
use super::rows::State;
use super::spill::Distinct;
use super::{ImportError, ImportOptions, ImportRows, cell, files, flattened, spill};
use evershard_proto::slots::slots_of;

/// What was found for a table, before its rows are read.
#[derive(Debug)]
pub struct Import {
    parts: Vec<Part>,
    shape: Vec<u64>,
    options: ImportOptions,
    notes: Vec<String>,
    if_overlapping: Option<String>,
    /// Why they cannot make a new table of width 1.
    if_new: Option<String>,
}

impl Import {
    /// [`Import::open_with`] for table `name`, which the files may call `array`.
    ///
    /// # Errors
    /// As [`Import::open_with`].
    pub fn open(files: &[PathBuf], name: &str, array: Option<&str>) -> Result<Self, ImportError> {
        Self::open_with(
            files,
            ImportOptions { table: name.into(), array: array.map(Into::into), ..ImportOptions::default() },
        )
    }

    /// Finds one table in files and directories.
    ///
    /// # Errors
    /// A file is damaged or of an unknown format, or the input is ambiguous.
    pub fn open_with(paths: &[PathBuf], mut options: ImportOptions) -> Result<Self, ImportError> {
        let (mut notes, mut unread) = (Vec::new(), Vec::new());
        let mut files = files::open_all(paths, &options, &mut notes, &mut unread)?;
        let fields: Vec<&Field> = files.iter().flat_map(|file| &file.fields).collect();
        if let Some(ids) =
            options.ids.as_ref().filter(|ids| Path::new(ids).is_file() && find(&fields, ids).is_none())
        {
            let path = PathBuf::from(ids);
            files.retain(|file| file.path.canonicalize().ok() != path.canonicalize().ok());
            unread.retain(|entry| Path::new(&entry.name).canonicalize().ok() != path.canonicalize().ok());
            let detected = ImportOptions { separator: None, skip_lines: None, ..options.clone() };
            for mut file in
                files::open_all(std::slice::from_ref(&path), &detected, &mut notes, &mut Vec::new())?
            {
                file.fields.retain(|field| !is_unnamed_index(field));
                let [only] = &mut file.fields[..] else {
                    return Err(malformed(
                        &path,
                        "it has several fields: list it with the other files, and name the field with --ids",
                    ));
                };
                only.name.clone_from(ids);
                files.push(file);
            }
        }
        let Assembly { parts, if_overlapping } = parts::assemble(files, &unread, options.clone())?;
        let mut shape = parts[0].shape();
        if parts.len() > 1 {
            let rows = parts.iter().fold(0_u64, |rows, part| rows.saturating_add(part.vectors[0].rows()));
            shape.splice(..shape.len().min(1), [rows]);
        }
        if shape.iter().try_fold(4_u64, |bytes, size| bytes.checked_mul(*size.max(&1))).is_none() {
            return Err(ImportError::Input(format!("the input declares the impossible shape {shape:?}")));
        }
        let if_new = flattened::doubt(&parts, paths, &options);
        notes.extend(flattened::note(&parts, &options));
        match &parts[0].ids {
            None if options.hash_ids => {
                return Err(ImportError::Input(
                    "--hash-ids needs a field of keys: name it with --ids".into(),
                ));
            }
            // These names leave no doubt, as if the user had given them.
            Some(ids) if ids.name == "id" || (ids.name.ends_with(".ids") && parts.len() == 1) => {
                options.ids = Some(ids.name.clone())
            }
            _ => {}
        }
        Ok(Import { parts, shape, options, notes, if_overlapping, if_new })
    }

    /// The sizes of the values.
    #[must_use]
    pub fn shape(&self) -> &[u64] {
        &self.shape
    }

    /// The row width, for a sparse table.
    ///
    /// # Errors
    /// The values are no rows, or rows that no table can have.
    pub fn dim(&self) -> Result<u32, ImportError> {
        match self.shape[..] {
            [_] => Ok(1),
            [_, dim] if (1..=DIM_MAX.into()).contains(&dim) => Ok(dim as u32),
            _ => Err(ImportError::Shape {
                name: self.vector_source(),
                shape: self.shape.clone(),
                wanted: format!("rows of 1 to {DIM_MAX} values"),
            }),
        }
    }

    /// [`Import::dim`] for a new table, which has no width of its own to confirm it.
    ///
    /// # Errors
    /// Also if what looks like rows of one value may be vectors.
    pub fn new_dim(&self) -> Result<u32, ImportError> {
        self.if_new.clone().map_or_else(|| self.dim(), |doubt| Err(ImportError::Input(doubt)))
    }

    /// Whether ids come with the rows. Otherwise a row's number is its id.
    #[must_use]
    pub fn has_ids(&self) -> bool {
        self.id_source().is_some()
    }

    /// The name of the field with the ids.
    #[must_use]
    pub fn id_source(&self) -> Option<&str> {
        self.parts[0].ids.as_ref().map(|ids| ids.name.as_str())
    }

    /// The name of the array or columns with the vectors.
    #[must_use]
    pub fn vector_source(&self) -> String {
        describe(&self.parts[0].vectors.iter().map(|field| field.name.clone()).collect::<Vec<_>>())
    }

    /// Checks that the ids are distinct. Returns notes on everything that importing into `table` leaves out.
    ///
    /// # Errors
    /// An id is invalid; or it repeats, in a tensor or in a field that may not be ids at all.
    pub fn review(&self, table: &TableDefinition) -> Result<Vec<String>, ImportError> {
        let mut notes = self.notes.clone();
        let rows = self.shape.first().copied().unwrap_or(1);
        if let Some((ids, name)) = self.ids(self.to_id()).zip(self.id_source())
            && let Distinct { count, repeated: Some(id) } = spill::count_distinct(ids, rows)?
        {
            if let Some(spellings) = self.ids(cell::spelling).filter(|_| !self.options.hash_ids)
                && spill::count_distinct(spellings, rows)?.count > count
            {
                return Err(ImportError::Input(format!(
                    "different keys in '{name}' are the same number, as \"007\" and \"7\" are: pass --hash-ids to keep strings apart, or write each id in one way"
                )));
            }
            let shown = self
                .key_of(id)
                .map_or_else(|| format!("id {id}"), |key| format!("key {}", cell::quoted(&key)));
            let repeats = format!("{shown} occurs more than once in '{name}'");
            if let Some(refusal) = self.if_overlapping.as_ref().filter(|_| self.parts_with(id) > 1) {
                return Err(ImportError::Input(format!("{repeats}: {refusal}")));
            }
            if table.tensor.is_some() {
                return Err(ImportError::Input(format!("{repeats}, and a dense tensor needs each row once")));
            }
            if self.options.ids.is_none() {
                return Err(ImportError::Input(format!(
                    "{repeats}: pass --ids '{name}' to keep the last row of each id, or --row-numbers if these are not ids"
                )));
            }
            notes.push(format!("{repeats}: the last row of each id is kept"));
        }
        if !self.has_state_for(table) {
            let is_unused =
                |field: &&Field| Some(field.name.as_str()) != self.id_source() && !is_unnamed_index(field);
            let unused: Vec<_> =
                self.parts[0].others.iter().filter(is_unused).map(|field| field.name.clone()).collect();
            notes.extend((!unused.is_empty()).then(|| format!("not imported: {}", listed(unused))));
            if !self.options.weights_only && self.parts[0].exported("steps", "steps").is_some() {
                notes.push(
                    "the optimizer state does not match the table's optimizer, and is not imported".into(),
                );
            }
        }
        Ok(notes)
    }

    /// Whether [`ImportRows::check`] could find more than opening the input and [`Import::review`] did.
    #[must_use]
    pub fn needs_check(&self, table: &TableDefinition) -> bool {
        let mut vectors = self.parts.iter().flat_map(|part| &part.vectors);
        table.tensor.is_some()
            || table.dtype != 0
            || self.has_state_for(table)
            || !vectors.all(|field| field.source.is_finite(field.rows()))
    }

    /// How the input writes its ids of 2^63 or more. Hashes are signed, as in `evershard.hash_ids`. May read all ids.
    ///
    /// # Errors
    /// An id is invalid.
    pub fn type_of_large_ids(&self) -> Result<IdType, ImportError> {
        if self.options.hash_ids {
            return Ok(IdType::Signed);
        }
        for chunk in self.ids(cell::is_negative).into_iter().flatten() {
            if chunk?.contains(&1) {
                return Ok(IdType::Signed);
            }
        }
        Ok(IdType::Unsigned)
    }

    fn parts_with(&self, id: u64) -> usize {
        let has_it = |ids: Chunks<u64>| ids.map_while(Result::ok).any(|chunk| chunk.contains(&id));
        let fields = self.parts.iter().filter_map(|part| part.ids.as_ref());
        fields.filter(|field| field.source.ids(self.to_id()).is_ok_and(has_it)).count()
    }

    fn to_id(&self) -> Convert<u64> {
        if self.options.hash_ids { cell::hashed_id } else { cell::id }
    }

    /// The string that was hashed to `id`.
    fn key_of(&self, id: u64) -> Option<Vec<u8>> {
        let fields = self.parts.iter().filter(|_| self.options.hash_ids).filter_map(|part| part.ids.as_ref());
        let mut keys =
            fields.filter_map(|field| field.source.texts().ok()).flatten().map_while(Result::ok).flatten();
        keys.find(|key| cell::hashed_id(cell::Cell::Text(key)) == Ok(id))
    }

    /// Whether the input has exported state for the table's optimizer.
    #[must_use]
    pub fn has_state_for(&self, table: &TableDefinition) -> bool {
        self.state(table).is_some()
    }

    fn state(&self, table: &TableDefinition) -> Option<State> {
        let is_dense = table.tensor.is_some();
        if self.options.weights_only || (is_dense && (self.has_ids() || self.parts.len() > 1)) {
            return None;
        }
        // The field of each part, if all have the expected shape.
        let fields =
            |array: &str, column: &str, expected: &dyn Fn(&Part) -> Vec<u64>| -> Option<Vec<Field>> {
                self.parts
                    .iter()
                    .map(|part| {
                        part.exported(array, column).filter(|field| field.shape == expected(part)).cloned()
                    })
                    .collect()
            };
        let mut slots = Vec::new();
        for slot in slots_of(table.optimizer.as_ref()?, table.dim as usize)? {
            let shape = |part: &Part| {
                if is_dense { part.shape() } else { vec![part.vectors[0].rows(), slot.count as u64] }
            };
            let found = fields(&format!("slots.{}", slot.name), slot.name, &shape)?;
            slots.push((
                slot,
                Reader::new(chunks::concat(found.into_iter().map(|field| field.source.weights()))),
            ));
        }
        if slots.len() != self.parts[0].slot_count() {
            return None;
        }
        let per_row = fields("steps", "steps", &|part| {
            vec![part.shape().iter().product::<u64>().div_ceil(table.dim.max(1).into())]
        });
        let steps_per_element = per_row.is_none();
        let steps = per_row.or_else(|| fields("steps", "steps", &Part::shape))?;
        let steps = Reader::new(chunks::concat(steps.into_iter().map(|field| field.source.ids(cell::id))));
        Some(State { slots, steps, steps_per_element })
    }

    fn ids(&self, convert: Convert<u64>) -> Option<Chunks<u64>> {
        let fields: Vec<Field> = self.parts.iter().map(|part| part.ids.clone()).collect::<Option<_>>()?;
        Some(chunks::concat(fields.into_iter().map(move |field| field.source.ids(convert))))
    }

    /// Reads the weights from the start, in rows of `width` elements.
    ///
    /// # Errors
    /// As [`Import::rows_for`].
    pub fn rows(&self, width: u32) -> Result<ImportRows, ImportError> {
        self.rows_for(&TableDefinition { dim: width, ..TableDefinition::default() })
    }

    /// Reads from the start, as rows of `table` or blocks of its tensor. If [`Import::has_state_for`] it, rows have the layout of
    /// `Operation::Replace`.
    ///
    /// # Errors
    /// A file cannot be read, or the ids are not the rows of the tensor.
    pub fn rows_for(&self, table: &TableDefinition) -> Result<ImportRows, ImportError> {
        let (mut ids, elements) = (self.ids(self.to_id()), self.shape.iter().product::<u64>());
        let mut values = chunks::concat(self.parts.clone().into_iter().map(Part::weights));
        if let Some(ids) = ids.take_if(|_| table.tensor.is_some()) {
            let rows = self.shape.first().copied().unwrap_or(1);
            values = spill::sort_rows(ids, values, rows, elements / rows.max(1))?;
        }
        Ok(ImportRows::new(ids.map(Reader::new), Reader::new(values), self.state(table), table.dim, elements))
    }
}
