//! The columns of a CSV, TSV or word vector file. One pass over the file finds their types and the row count.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use csv::ByteRecord;

use super::ImportError;
use super::cell::{self, Cell, Convert, integer, may_be_grouped, number};
use super::chunks::{self, CHUNK, Chunks};
use super::error::malformed;
use super::field::{Field, InputFile, Kind, Source};
use super::text_header::{Preamble, list_items};
use super::text_records::{Records, detect, used};

/// What the cells of a column look like.
#[derive(Debug, Clone, Default)]
struct Profile {
    integers: u64,
    floats: u64,
    words: u64,
    /// The length of the first list.
    list: Option<usize>,
    has_small_negative: bool,
    has_point: bool,
    has_comma: bool,
    /// A point or comma that cannot be a thousands separator.
    has_decimal_mark: bool,
}

impl Profile {
    fn add(&mut self, cell: &[u8]) {
        if let Some(value) = integer(cell) {
            self.integers += 1;
            self.has_small_negative |= (-1000..0).contains(&value);
        } else if number(cell).is_some() {
            self.floats += 1;
            self.has_point |= cell.contains(&b'.');
            self.has_comma |= cell.contains(&b',');
            self.has_decimal_mark |= cell.iter().any(|byte| b".,".contains(byte)) && !may_be_grouped(cell);
        } else if let Some(items) = list_items(cell) {
            self.floats += 1;
            self.list.get_or_insert(items.len());
        } else if !cell.trim_ascii().is_empty() {
            self.words += 1;
        }
    }

    /// A numeric column with a few bad cells stays numeric, so that they are reported.
    fn kind(&self) -> Kind {
        match (self.integers, self.floats) {
            (integers, floats) if self.words > integers + floats => Kind::Text,
            (1.., 0) => Kind::Int,
            _ => Kind::Float,
        }
    }

    fn is_empty(&self) -> bool {
        self.integers + self.floats + self.words == 0
    }
}

#[derive(Debug)]
struct Table {
    path: PathBuf,
    separator: u8,
    /// Records before the data.
    skipped: usize,
    names: Vec<String>,
    profiles: Vec<Profile>,
}

pub(super) fn open(path: &Path, header: Option<bool>) -> Result<InputFile, ImportError> {
    let (separator, sample) = detect(path)?;
    let preamble = Preamble::find(&sample, separator, header).map_err(|reason| malformed(path, reason))?;
    let width = preamble.names.as_ref().map(Vec::len).or(sample.get(preamble.records).map(used));
    let width = width.ok_or_else(|| malformed(path, "the file is empty"))?;
    let name = |at: usize| match &preamble.names {
        Some(names) if names[at].is_empty() => format!("Unnamed: {at}"),
        Some(names) => names[at].clone(),
        None if width == 1 => path.file_stem().unwrap_or_default().to_string_lossy().into_owned(),
        None => format!("c{}", at + 1),
    };
    let names = (0..width).map(name).collect();
    let mut table = Table {
        path: path.into(),
        separator,
        skipped: preamble.records,
        names,
        profiles: vec![Profile::default(); width],
    };
    let rows = table.scan()?;
    if let Some(declared) = preamble.rows.filter(|declared| *declared != i128::from(rows)) {
        return Err(malformed(path, format!("the first line declares {declared} rows, and {rows} follow")));
    }
    let table = Arc::new(table);
    let mut fields = Vec::new();
    for (at, (name, profile)) in table.names.iter().zip(&table.profiles).enumerate() {
        if profile.is_empty() && preamble.names.as_ref().is_none_or(|names| names[at].is_empty()) {
            continue;
        }
        let kind = profile.kind();
        let leads_floats = || table.profiles[at + 1..].iter().any(|other| other.floats > 0);
        let is_key = preamble.names.is_none()
            && fields.is_empty()
            && (profile.words > 0 || (kind == Kind::Int && !profile.has_small_negative && leads_floats()));
        let list = profile.list.filter(|_| kind != Kind::Text);
        let shape = [rows].into_iter().chain(list.map(|length| length as u64)).collect();
        fields.push(Field {
            name: name.clone(),
            kind,
            shape,
            is_key,
            source: Arc::new(Column(table.clone(), at)),
        });
    }
    Ok(InputFile { path: path.into(), fields, is_tabular: true, table: None, notes: preamble.notes })
}

impl Table {
    fn data(&self) -> Result<Records, ImportError> {
        let mut records = Records::open(&self.path, self.separator)?;
        for _ in 0..self.skipped {
            records.read(&mut ByteRecord::new())?;
        }
        Ok(records)
    }

    /// Fills in the profiles and counts the rows.
    fn scan(&mut self) -> Result<u64, ImportError> {
        let (mut records, mut record, mut rows, width) =
            (self.data()?, ByteRecord::new(), 0, self.names.len());
        while records.read(&mut record)? {
            rows += 1;
            if self.separator == b'\t'
                && record.iter().any(|cell| cell.contains(&b'\n') && cell.contains(&b'\t'))
            {
                return Err(malformed(
                    &self.path,
                    format!("data row {rows} has a quote that is not closed on its line"),
                ));
            }
            if record.len() < width || used(&record) > width {
                return Err(malformed(
                    &self.path,
                    format!("data row {rows} has {} cells instead of {width}", used(&record)),
                ));
            }
            self.profiles.iter_mut().zip(&record).for_each(|(profile, cell)| profile.add(cell));
        }
        Ok(rows)
    }

    fn weights(self: &Arc<Self>, columns: Vec<usize>) -> Result<Chunks<f32>, ImportError> {
        let any = |has: fn(&Profile) -> bool| columns.iter().any(|at| has(&self.profiles[*at]));
        let (has_point, has_comma) = (any(|p| p.has_point), any(|p| p.has_comma));
        // Spreadsheets separate cells by semicolons in locales where a point groups digits.
        let may_group = has_comma || (has_point && self.separator == b';');
        if (has_point && has_comma) || (may_group && !any(|p| p.has_decimal_mark)) {
            return Err(malformed(
                &self.path,
                "cannot tell decimal marks from thousands separators: save it with decimal points and without digit grouping",
            ));
        }
        self.read(columns, cell::weight)
    }

    fn read<T: 'static>(
        self: &Arc<Self>,
        columns: Vec<usize>,
        convert: Convert<T>,
    ) -> Result<Chunks<T>, ImportError> {
        let (table, mut records, mut record, mut row) =
            (self.clone(), self.data()?, ByteRecord::new(), 0_u64);
        Ok(chunks::from_fn(move || {
            let mut out = Vec::new();
            while out.len() < CHUNK && records.read(&mut record)? {
                row += 1;
                for &at in &columns {
                    let wrong = |reason| {
                        malformed(
                            &table.path,
                            format!("data row {row}, column {}: {reason}", table.names[at]),
                        )
                    };
                    let mut push =
                        |text| convert(Cell::Text(text)).map(|value| out.push(value)).map_err(wrong);
                    let (cell, profile) = (record.get(at).unwrap_or_default(), &table.profiles[at]);
                    match profile
                        .list
                        .filter(|_| profile.kind() != Kind::Text)
                        .map(|length| (length, list_items(cell)))
                    {
                        None => push(cell)?,
                        Some((length, Some(items))) if items.len() == length => {
                            items.into_iter().try_for_each(push)?
                        }
                        Some((length, _)) => {
                            return Err(wrong(format!("it is not a list of {length} numbers")));
                        }
                    }
                }
            }
            Ok(out)
        }))
    }
}

#[derive(Debug)]
struct Column(Arc<Table>, usize);

impl Source for Column {
    fn weights(&self) -> Result<Chunks<f32>, ImportError> {
        self.0.weights(vec![self.1])
    }

    fn ids(&self, convert: Convert<u64>) -> Result<Chunks<u64>, ImportError> {
        self.0.read(vec![self.1], convert)
    }

    fn side_by_side(&self, columns: &[Field]) -> Option<Result<Chunks<f32>, ImportError>> {
        let places = columns.iter().map(|column| self.0.names.iter().position(|name| *name == column.name));
        Some(self.0.weights(places.collect::<Option<_>>()?))
    }
}
