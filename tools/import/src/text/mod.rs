//! The columns of a CSV, TSV, word vector or JSON Lines file. One pass over the file finds their types and the row count.

mod comments;
mod header;
mod json;
mod profile;
mod reading;
mod records;

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use evershard_proto::limits::DIM_MAX;

use self::comments::{Comments, is_fence};
use self::header::{Preamble, is_numeric};
use self::profile::Profile;
use self::reading::Reading;
pub use self::reading::separator;
use self::records::{Dialect, NONE, Record, Records, Text, ZERO_BYTE};
use crate::blob::Blob;
use crate::cell::{self, Cell, Convert};
use crate::chunks::{self, CHUNK, Chunks};
use crate::error::{failed, malformed};
use crate::field::{Field, InputFile, Kind, Source, is_id_name, numbered};
use crate::names::has_extension;
use crate::unread::{Holds, Unread};
use crate::{ImportError, ImportOptions, list};

const LINES: Dialect =
    Dialect { separator: NONE, quotes: false, trusts_quotes: false, comments: Comments::NONE };
/// Cells that decide which columns could be ids.
const SAMPLED_CELLS: usize = 1 << 22;

#[derive(Debug)]
struct Table {
    blob: Blob,
    dialect: Dialect,
    json: Option<json::Keys>,
    skipped_lines: u64,
    preamble: Preamble,
    names: Vec<String>,
    profiles: Vec<Profile>,
    hash_ids: bool,
}

struct Scanned {
    rows: u64,
    /// The line of the first.
    empty_row: Option<u64>,
    comments: u64,
}

/// The control character between the numbers of a line, as Hive writes them.
fn control_separator(line: &[u8]) -> Option<u8> {
    let is_control = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    let decimals =
        line.split(is_control).skip(1).filter(|cell| cell.contains(&b'.') && cell::number(cell).is_some());
    line.iter().copied().find(is_control).filter(|_| decimals.count() > 0)
}

pub(crate) fn open(blob: &Blob, options: &ImportOptions) -> Result<InputFile, ImportError> {
    let (path, skipped_lines) = (&blob.path, options.skip_lines.unwrap_or(0));
    let (text, is_cut) = records::sample(blob, skipped_lines).map_err(failed(path, "read"))?;
    if let Some(at) = memchr::memchr(0, &text) {
        // A few letters may be the signature of a binary format.
        if at <= 4 || cell::is_binary(&text[..at]) {
            return Err(ImportError::NotKnown { path: path.clone() });
        }
        let ends = |end: u8| memchr::memchr_iter(end, &text[..at]).count() as u64;
        let line = skipped_lines + 1 + ends(b'\n').max(ends(b'\r'));
        return Err(malformed(path, format!("line {line} {ZERO_BYTE}")));
    }
    if options.separator.is_none() && json::starts_with_object(&text).map_err(failed(path, "read"))? {
        return open_json(blob, skipped_lines, options);
    }
    let Reading { dialect, preamble, first, .. } =
        Reading::choose(&text, is_cut, has_extension(path, &["csv"]), options)
            .map_err(failed(path, "read"))?;
    if let Some(doubt) = &preamble.doubt {
        return Err(malformed(path, doubt));
    }
    if let Some(byte) =
        first.as_ref().filter(|row| row.used() == 1).and_then(|row| control_separator(row.get(0)))
    {
        return Err(malformed(
            path,
            format!("a control character separates its cells: pass --separator $'\\x{byte:02x}'"),
        ));
    }
    let mut width = preamble.names.as_ref().map(Vec::len).or(first.as_ref().map(Record::used));
    if let Some((_, dim)) = preamble.declared {
        if let Some(width) = width.filter(|width| *width as u64 - 1 != dim) {
            return Err(malformed(
                path,
                format!(
                    "the first line declares a key and {dim} values, and the first row has {width} cells separated by spaces"
                ),
            ));
        }
        width.get_or_insert(0);
    }
    let width = width.ok_or_else(|| malformed(path, "the file has only empty rows"))?;
    let name = |at: usize| match &preamble.names {
        Some(names) if names[at].is_empty() => format!("Unnamed: {at}"),
        Some(names) => names[at].clone(),
        None if width == 1 => blob.stem(),
        None => format!("c{}", at + 1),
    };
    let names = (0..width).map(name).collect();
    Table {
        blob: blob.clone(),
        dialect,
        json: None,
        skipped_lines,
        preamble,
        names,
        profiles: Vec::new(),
        hash_ids: options.hash_ids,
    }
    .into_file(options)
}

pub(crate) fn open_json(
    blob: &Blob,
    skipped_lines: u64,
    options: &ImportOptions,
) -> Result<InputFile, ImportError> {
    let keys = json::Keys::scan(blob, skipped_lines).map_err(failed(&blob.path, "read"))?;
    let (names, preamble) =
        (keys.names.clone(), Preamble { names: Some(keys.names.clone()), ..Preamble::default() });
    Table {
        blob: blob.clone(),
        dialect: LINES,
        json: Some(keys),
        skipped_lines,
        preamble,
        names,
        profiles: Vec::new(),
        hash_ids: options.hash_ids,
    }
    .into_file(options)
}

/// Whether a line cannot be a misread row, as with `id,d0,d1`.
fn are_column_names(names: &[String]) -> bool {
    let is_plain = |name: &String| {
        name.chars().all(|c| c.is_alphanumeric() || c == '_') && !cell::is_missing(name.as_bytes())
    };
    names.len() > 1
        && names.iter().all(is_plain)
        && names.iter().any(|name| is_id_name(name) || numbered(name).is_some())
}

impl Table {
    fn into_file(mut self, options: &ImportOptions) -> Result<InputFile, ImportError> {
        let path = self.blob.path.clone();
        let Scanned { rows, empty_row, comments } = self.scan(options).map_err(failed(&path, "read"))?;
        if let Some((declared, _)) = self.preamble.declared.filter(|(declared, _)| *declared != rows) {
            return Err(malformed(
                &path,
                format!("the first line declares {declared} rows, and {rows} follow"),
            ));
        }
        let table = Arc::new(self);
        let (header, mut fields) = (table.preamble.names.as_ref(), Vec::new());
        for (at, (name, profile)) in table.names.iter().zip(&table.profiles).enumerate() {
            // Without a header, only a margin is left out: an empty column between others may be a dimension of NaN.
            if profile.is_empty()
                && header.map_or(fields.is_empty() && rows > 1, |names| names[at].is_empty())
            {
                continue;
            }
            let kind = profile.kind();
            let leads_floats = || table.profiles[at + 1..].iter().any(|other| other.floats > 0);
            let is_key = header.is_none()
                && fields.is_empty()
                && (table.preamble.declared.is_some()
                    || profile.has_words()
                    || (kind == Kind::Int && !profile.has_small_negative && leads_floats()));
            let shape = [rows].into_iter().chain(profile.list().map(|length| length as u64)).collect();
            fields.push(Field {
                name: name.clone(),
                kind,
                shape,
                is_key,
                source: Arc::new(Column(table.clone(), at)),
            });
        }
        let nested = |(name, _): (&String, _)| Unread {
            name: name.clone(),
            what: "a nested object",
            rows: rows..=rows,
            holds: Holds::Vectors,
        };
        Ok(InputFile {
            path,
            fields,
            is_tabular: true,
            notes: Vec::from_iter((comments > 0).then(|| format!("skipped {comments} comment lines"))),
            unread: table
                .names
                .iter()
                .zip(&table.profiles)
                .filter(|(_, profile)| profile.has_nested_list())
                .map(nested)
                .collect(),
            titles: table.preamble.titles.clone(),
            empty_row: empty_row.filter(|_| !options.skip_empty_rows),
            is_header_only: rows == 0
                && header.is_some_and(|names| !are_column_names(names))
                && options.header.is_none(),
            ..InputFile::default()
        })
    }

    fn data(&self) -> io::Result<Records<Text>> {
        let mut records = Records::new(records::decode(&self.blob)?, self.dialect, self.skipped_lines)?;
        for _ in 0..self.preamble.records {
            self.next_row(&mut records, &mut Record::default(), &mut None)?;
        }
        Ok(records)
    }

    /// Skips blank records. `empty_row` gets the line of the first that may be a row of missing values.
    fn next_row(
        &self,
        records: &mut Records<Text>,
        record: &mut Record,
        empty_row: &mut Option<u64>,
    ) -> io::Result<bool> {
        let mut blank_line = None;
        while records.read(record)? {
            if record.used() > 0 {
                *empty_row = empty_row.or(blank_line);
                return self.json.as_ref().map_or(Ok(()), |keys| keys.split(record)).map(|()| true);
            }
            if self.json.is_none() && record.spans(self.names.len(), self.dialect.separator) {
                // Blank lines at the end of a file are not rows, even with one column.
                let first = if record.bytes.is_empty() { &mut blank_line } else { &mut *empty_row };
                first.get_or_insert(record.line);
            }
        }
        Ok(false)
    }

    /// Fills in the profiles.
    fn scan(&mut self, options: &ImportOptions) -> io::Result<Scanned> {
        let (mut records, mut record, width) = (self.data()?, Record::default(), self.names.len());
        self.profiles = vec![Profile::default(); width];
        for (at, (name, profile)) in self.names.iter().zip(&mut self.profiles).enumerate() {
            profile.is_key = options.ids.as_ref() == Some(name)
                || (at == 0 && (self.preamble.declared.is_some() || (options.hash_ids && is_id_name(name))));
        }
        let (mut rows, mut empty_row, sampled) = (0, None, CHUNK.min(SAMPLED_CELLS / width.max(1)) as u64);
        while self.next_row(&mut records, &mut record, &mut empty_row)? {
            if record.cells.len() < width || record.used() > width {
                let hint = if self.dialect.separator == b' ' && record.used() > width {
                    ": if keys contain spaces, separate the cells by tabs"
                } else {
                    self.row_hint(&record)
                };
                return Err(record.error(format!("has {} cells instead of {width}{hint}", record.used())));
            }
            for (at, profile) in self.profiles.iter_mut().enumerate() {
                profile.add(record.get(at), rows < sampled);
            }
            if rows == 0 && !options.dense && options.array.is_none() {
                self.check_width().map_err(|dim| {
                    record.error(format!("has {dim} values, and a row holds at most {DIM_MAX}"))
                })?;
            }
            rows += 1;
        }
        self.profiles.iter_mut().for_each(Profile::finish);
        Ok(Scanned { rows, empty_row, comments: records.comments })
    }

    /// What a refused record may be instead of a row.
    fn row_hint(&self, record: &Record) -> &'static str {
        let has_numbers = self.profiles.iter().any(|profile| profile.floats > 0);
        if self.json.is_some() {
            ""
        } else if is_fence(&record.bytes) {
            ". It is a Markdown code fence: remove both fences"
        } else if has_numbers && record.cells.len() > 1 && !record.iter().any(is_numeric) {
            ". The line has no numbers: remove it if it is a row of units or a second header"
        } else {
            ""
        }
    }

    /// Refuses a table that is too wide from its first row. Two integer columns may be an index and ids.
    fn check_width(&self) -> Result<(), u64> {
        let sum = |count: fn(&Profile) -> u64| self.profiles.iter().map(count).sum::<u64>();
        let shortest_list = self.profiles.iter().filter_map(Profile::list).min();
        let dim = shortest_list.map_or_else(
            || sum(|p| p.floats) + sum(|p| p.integers).saturating_sub(2),
            |length| length as u64,
        );
        if dim > DIM_MAX.into() { Err(dim) } else { Ok(()) }
    }

    fn weights(self: &Arc<Self>, columns: Vec<usize>) -> Result<Chunks<f32>, ImportError> {
        let any = |has: fn(&Profile) -> bool| columns.iter().any(|at| has(&self.profiles[*at]));
        let (has_point, has_comma) = (any(|p| p.has_point), any(|p| p.has_comma && p.list().is_none()));
        // Spreadsheets separate cells by semicolons in locales where a point groups digits.
        let may_group = has_comma || (has_point && self.dialect.separator == b';');
        if (has_point && has_comma) || (may_group && !any(|p| p.has_decimal_mark)) {
            return Err(malformed(
                &self.blob.path,
                "cannot tell decimal marks from thousands separators: save it with decimal points and without digit grouping",
            ));
        }
        let (first, width, separator) = (columns[0], columns.len(), self.dialect.separator);
        let list = self.profiles[first].list().filter(|_| width == 1);
        let is_tail = columns.iter().copied().eq(first..self.names.len())
            && !any(|p| p.list().is_some())
            && b",;| \t".contains(&separator);
        let plain = move |record: &Record, out: &mut Vec<f32>| match list {
            Some(length) => list::enclosed(record.get(first)).is_some_and(|inner| {
                b", ".iter().any(|separator| list::read_plain(inner, *separator, length, out))
            }),
            None => {
                is_tail
                    && record.tail(first).is_some_and(|tail| list::read_plain(tail, separator, width, out))
            }
        };
        self.read_with(columns, cell::weight, CHUNK, plain)
    }

    fn read<T: 'static>(
        self: &Arc<Self>,
        columns: Vec<usize>,
        convert: Convert<T>,
        chunk: usize,
    ) -> Result<Chunks<T>, ImportError> {
        self.read_with(columns, convert, chunk, |_, _| false)
    }

    /// `plain` is a shortcut for a row that is split only up to the first of the columns. It returns whether it read the row.
    fn read_with<T: 'static>(
        self: &Arc<Self>,
        columns: Vec<usize>,
        convert: Convert<T>,
        chunk: usize,
        plain: impl Fn(&Record, &mut Vec<T>) -> bool + Send + 'static,
    ) -> Result<Chunks<T>, ImportError> {
        let (table, mut record) = (self.clone(), Record::default());
        let mut records = self.data().map_err(failed(&self.blob.path, "read"))?;
        records.wanted = columns[0] + 1;
        let columns: Vec<_> = columns.into_iter().map(|at| (at, self.profiles[at].list())).collect();
        Ok(chunks::from_fn(move || {
            let (mut out, path) = (Vec::new(), &table.blob.path);
            while out.len() < chunk
                && table.next_row(&mut records, &mut record, &mut None).map_err(failed(path, "read"))?
            {
                if plain(&record, &mut out) {
                    continue;
                }
                if columns.len() > 1 {
                    records.split_rest(&mut record).map_err(failed(path, "read"))?;
                }
                for &(at, list) in &columns {
                    let read = match list {
                        None => convert(Cell::Text(record.get(at))).map(|value| out.push(value)),
                        Some(length) => list::read(record.get(at), length, convert, &mut out),
                    };
                    if let Err(reason) = read {
                        // Hashing a column of integers because of one bad cell would change every id.
                        let is_integers = table.profiles[at].integers > table.profiles[at].words;
                        let reason =
                            reason.strip_suffix(cell::HASH_ADVICE).filter(|_| is_integers).unwrap_or(&reason);
                        let hint = if table.profiles[at].is_empty() {
                            ": the whole column is empty. If it is not a dimension, name the others with --array"
                        } else {
                            records.split_rest(&mut record).map_err(failed(path, "read"))?;
                            table.row_hint(&record)
                        };
                        return Err(malformed(
                            path,
                            format!("line {}, column {}: {reason}{hint}", record.line, table.names[at]),
                        ));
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
        let Column(table, at) = self;
        if table.profiles[*at].has_objects() && table.json.as_ref().is_some_and(|keys| keys.has_literals[*at])
        {
            return Err(malformed(
                &table.blob.path,
                format!(
                    "{} has nested objects: write each id as a plain number or string, or see --ids and --row-numbers",
                    table.names[*at]
                ),
            ));
        }
        if table.hash_ids && table.json.as_ref().is_some_and(|keys| keys.has_literals[*at]) {
            return Err(malformed(
                &table.blob.path,
                format!(
                    "--hash-ids needs strings, and {} has JSON numbers or other values",
                    table.names[*at]
                ),
            ));
        }
        table.read(vec![*at], convert, CHUNK)
    }

    fn texts(&self) -> Result<Chunks<Vec<u8>>, ImportError> {
        self.0.read(vec![self.1], cell::text, 1)
    }

    fn first_text(&self) -> Option<Vec<u8>> {
        Some(String::from_utf8_lossy(&self.0.profiles[self.1].first_word).into_owned().into_bytes())
    }

    fn has_id_values(&self) -> Option<bool> {
        Some(self.0.profiles[self.1].has_id_values)
    }

    fn is_blank(&self) -> bool {
        self.0.profiles[self.1].is_empty()
    }

    fn is_finite(&self, rows: u64) -> bool {
        // Between semicolons, a point may group digits.
        self.0.dialect.separator != b';' && self.0.profiles[self.1].is_finite(rows)
    }

    fn side_by_side(&self, columns: &[Field]) -> Option<Result<Chunks<f32>, ImportError>> {
        let places: HashMap<&String, usize> = self.0.names.iter().zip(0..).collect();
        Some(
            self.0.weights(
                columns.iter().map(|column| places.get(&column.name).copied()).collect::<Option<_>>()?,
            ),
        )
    }
}
