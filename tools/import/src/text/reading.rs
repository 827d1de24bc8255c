//! Reads the start of a file with each separator, and keeps the reading that is better than every other.
//!
//! A reading competes if it fits most rows. One bad row must make the best reading fail, not hand the file to a worse one.

use std::collections::HashSet;
use std::io;

use super::comments::Comments;
use super::header::{Preamble, is_numeric};
use super::records::{Dialect, NONE, Record, Records};
use crate::cell::{integer, is_missing, number, quoted};
use crate::field::is_id_name;
use crate::{ImportOptions, list};

/// The later a separator is listed, the more often it also occurs inside cells.
const SEPARATORS: [(&str, u8); 6] =
    [("tab", b'\t'), ("semicolon", b';'), ("pipe", b'|'), ("comma", b','), ("space", b' '), ("none", NONE)];

const ROW_NAMES: &str = "the header has one name fewer than the rows have cells, as when R writes row names: write it with write.csv, or add a name for the first column";

/// The value of [`ImportOptions::separator`] for a name such as `tab`, or for one ASCII character.
#[must_use]
pub fn separator(text: &str) -> Option<u8> {
    match text.as_bytes() {
        b"\\t" => Some(b'\t'),
        [byte] if !b"\"\r".contains(byte) => Some(*byte),
        _ => SEPARATORS.iter().find(|(name, _)| *name == text).map(|(_, byte)| *byte),
    }
}

pub(super) struct Reading {
    pub(super) dialect: Dialect,
    pub(super) preamble: Preamble,
    /// The first row of data.
    pub(super) first: Option<Record>,
    /// The separator's place in `SEPARATORS`.
    rank: usize,
    /// Most rows have the same number of cells, and more than one.
    splits: bool,
    competes: bool,
    skipped: usize,
    text_columns: usize,
    /// Digits in cells that are not numbers.
    stray_digits: usize,
    /// Each list starts with an integer, which may be the end of a key, as in `user 7,0.5,0.25`.
    may_split_keys: bool,
    /// The header has no name for the first column.
    has_row_names: bool,
}

fn split(text: &[u8], is_cut: bool, dialect: Dialect) -> io::Result<Vec<Record>> {
    let (mut records, mut record, mut found) =
        (Records::new(text, dialect, 0)?, Record::default(), Vec::new());
    loop {
        match records.read(&mut record) {
            Ok(true) => found.extend((record.used() > 0).then(|| record.clone())),
            Ok(false) => return Ok(found),
            Err(error) if is_cut && error.kind() == io::ErrorKind::UnexpectedEof && found.len() > 1 => {
                return Ok(found);
            }
            // The scan of the whole file reports the quote if this reading wins.
            Err(_) if dialect.quotes => return split(text, is_cut, Dialect { quotes: false, ..dialect }),
            Err(error) => return Err(error),
        }
    }
}

/// The character that joins each row's key to a first value, as in `7:0.5 1.5`.
fn key_joint(rows: &[Record]) -> Option<u8> {
    b":=".iter().copied().find(|joint| {
        let value = |row: &Record| {
            let cell = row.get(0);
            let value = &cell[cell.iter().rposition(|byte| byte == joint)? + 1..];
            number(value).filter(|_| row.used() > 1).map(|_| integer(value).is_none())
        };
        let are_decimals: Option<Vec<bool>> = rows.iter().map(value).collect();
        are_decimals.is_some_and(|all| all.contains(&true))
    })
}

impl Reading {
    fn new(
        text: &[u8],
        is_cut: bool,
        separator: u8,
        quotes: bool,
        options: &ImportOptions,
    ) -> io::Result<Self> {
        let dialect = Dialect {
            separator,
            quotes: options.quotes.unwrap_or(quotes),
            trusts_quotes: options.quotes.is_some(),
            comments: Comments::of(text, options),
        };
        let sample = split(text, is_cut, dialect)?;
        let mut widths: Vec<usize> = sample[sample.len() / 2..].iter().map(Record::used).collect();
        widths.sort_unstable();
        let width = widths.get(widths.len() / 2).copied().unwrap_or(0);
        let mut preamble = Preamble::find(&sample, width, separator, options);
        let rows = &sample[preamble.records..];
        let ends_with_numbers =
            |row: &Record| row.used() == width && (width - 2..width).all(|at| is_numeric(row.get(at)));
        let has_row_names =
            preamble.names.as_ref().is_some_and(|names| names.len() > 1 && names.len() + 1 == width)
                && rows.iter().all(ends_with_numbers);
        let width = preamble.names.as_ref().map_or(width, Vec::len);
        let fits = |row: &&Record| row.cells.len() >= width && row.used() <= width;
        let fitting: Vec<&Record> = rows.iter().filter(fits).collect();
        let is_text = |cell: &[u8]| !is_numeric(cell) && !is_missing(cell);
        let is_text_column =
            |at: &usize| 2 * fitting.iter().filter(|row| is_text(row.get(*at))).count() > fitting.len();
        let text_columns = (0..width).filter(is_text_column).count();
        let all =
            |holds: &dyn Fn(&Record) -> bool| !fitting.is_empty() && fitting.iter().all(|row| holds(row));
        let may_split_keys = separator != b'\t'
            && preamble.names.is_none()
            && all(&|row| {
                let last = row.get(width.saturating_sub(1));
                list::enclosed(last).is_none()
                    && list::length(last).is_some()
                    && list::items(last).next().and_then(integer).is_some()
            });
        let has_distinct_keys =
            || fitting.iter().map(|row| row.get(0)).collect::<HashSet<_>>().len() == rows.len();
        let is_padding = separator == b' '
            && preamble.declared.is_none()
            && all(&|row| matches!(row.get(0), [_, .., b',' | b';' | b'|' | b'\t']));
        let is_named_number = separator == NONE
            && preamble.names.is_some()
            && all(&|row| number(row.get(0)).is_some() && !row.bytes.starts_with(b"\""));
        let splits = 2 * sample.iter().filter(|row| row.cells.len() > 1).count() >= sample.len();
        let competes = if separator == NONE {
            is_named_number
                || fitting.iter().any(|row| {
                    is_numeric(row.get(0))
                        && (row.bytes.starts_with(b"\"") || list::enclosed(row.get(0)).is_some())
                })
        } else {
            let numeric =
                fitting.iter().filter(|row| row.cells.len() > 1 && row.iter().any(is_numeric)).count();
            preamble.declared.is_some()
                || (numeric > 0
                    && 2 * numeric >= rows.len()
                    && !is_padding
                    && (!may_split_keys || has_distinct_keys()))
        };
        if separator == b' '
            && options.quotes.is_none()
            && preamble.declared.is_none()
            && all(&|row| matches!(row.get(0), [b'"', .., b'"']))
        {
            preamble.doubt = Some(
                "its keys are in quotes: pass --quotes true to remove them, or --quotes false to keep them"
                    .into(),
            );
        }
        if let Some(joint) =
            key_joint(rows).filter(|_| options.separator.is_none() && preamble.declared.is_none())
        {
            let joint = char::from(joint);
            preamble.doubt = Some(format!(
                "each key ends with '{joint}' and a number: pass --separator '{joint}' if that is the row's first \
                 value, or name the separator of the cells if it is part of the key"
            ));
        }
        if has_row_names {
            preamble.doubt = Some(ROW_NAMES.into());
        }
        Ok(Reading {
            has_row_names,
            dialect,
            first: rows.first().cloned(),
            rank: SEPARATORS.iter().position(|(_, byte)| *byte == separator).unwrap_or(0),
            splits,
            competes,
            // Any title can pass for the name of a single column.
            skipped: preamble.titles.len() + usize::from(is_named_number),
            text_columns,
            stray_digits: sample
                .iter()
                .flat_map(Record::iter)
                .filter(|cell| !is_numeric(cell))
                .flatten()
                .filter(|byte| byte.is_ascii_digit())
                .count(),
            may_split_keys,
            preamble,
        })
    }

    fn beats(&self, other: &Reading, options: &ImportOptions) -> bool {
        if self.preamble.declared.is_some() || other.preamble.declared.is_some() {
            return self.preamble.declared.is_some();
        }
        let is_outer = self.rank < other.rank;
        // The user expects string keys, and only the other reading has any.
        let has_no_keys =
            self.text_columns == 0 && self.first.as_ref().is_some_and(|row| number(row.get(0)).is_some());
        if options.hash_ids && has_no_keys && other.text_columns == 1 && !is_outer {
            return false;
        }
        if self.skipped != other.skipped {
            let names_ids = self.splits && self.preamble.names.iter().flatten().any(|name| is_id_name(name));
            return self.skipped < other.skipped
                && ((names_ids && other.preamble.names.is_none())
                    || self.text_columns <= other.text_columns
                    || self.stray_digits <= other.stray_digits);
        }
        let has_less_text = self.text_columns < other.text_columns;
        match self.stray_digits.cmp(&other.stray_digits) {
            std::cmp::Ordering::Less => (has_less_text || is_outer) && !self.may_split_keys,
            std::cmp::Ordering::Equal => is_outer && (has_less_text || self.dialect.separator == b'\t'),
            std::cmp::Ordering::Greater => false,
        }
    }

    fn describe(&self) -> String {
        let first = self.first.clone().unwrap_or_default();
        format!(
            "--separator {} (a row has {} cells, and the first is {})",
            SEPARATORS[self.rank].0,
            first.used(),
            quoted(first.get(0))
        )
    }

    /// `is_cut`: the file is longer than `text`. `is_csv`: its name says so.
    pub(super) fn choose(
        text: &[u8],
        is_cut: bool,
        is_csv: bool,
        options: &ImportOptions,
    ) -> io::Result<Self> {
        // Word vector files have no quoting, and `"` is one of their words.
        let read = |separator| Reading::new(text, is_cut, separator, separator != b' ', options);
        if let Some(separator) = options.separator {
            return read(separator);
        }
        // A long line is one cell only inside quotes or brackets.
        let may_be_cells = text.split(|byte| b"\r\n".contains(byte)).all(|line| line.len() < 1024)
            || b"\"[({".iter().any(|byte| text.contains(byte));
        let present = SEPARATORS
            .iter()
            .filter(|(_, byte)| if *byte == NONE { may_be_cells } else { text.contains(byte) });
        let readings = present.map(|(_, byte)| read(*byte)).collect::<io::Result<Vec<_>>>()?;
        let (mut rivals, others): (Vec<_>, Vec<_>) =
            readings.into_iter().partition(|reading| reading.competes);
        if rivals.is_empty() {
            // Without numbers it is a table of keys, a header, or a list of words and phrases.
            let is_table = |reading: &Reading| {
                reading.has_row_names || (reading.splits && reading.dialect.separator != b' ')
            };
            let table = others.into_iter().find(is_table);
            let is_quoted = text.starts_with(b"\"") && text.trim_ascii_end().ends_with(b"\"");
            return table.map_or_else(|| Reading::new(text, is_cut, NONE, is_csv || is_quoted, options), Ok);
        }
        let is_best =
            |own: &Reading| rivals.iter().all(|other| other.rank == own.rank || own.beats(other, options));
        match rivals.iter().position(is_best) {
            Some(best) => Ok(rivals.swap_remove(best)),
            None => {
                let choices: Vec<_> = rivals.iter().map(Reading::describe).collect();
                Err(io::Error::other(format!("several separators fit: pass {}", choices.join(" or "))))
            }
        }
    }
}
