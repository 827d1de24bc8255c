//! Tells the title lines and the header of a text file from its data.

use std::collections::HashSet;

use super::records::Record;
use crate::cell::{integer, is_missing, number, quoted};
use crate::field::is_id_name;
use crate::{ImportOptions, list};

pub(super) fn is_numeric(cell: &[u8]) -> bool {
    number(cell).is_some() || list::length(cell).is_some()
}

/// Whether a cell is a value, is missing, or is a list with a missing value.
fn is_value(cell: &[u8]) -> bool {
    is_numeric(cell) || list::items(cell).all(|item| is_missing(item) || number(item).is_some())
}

/// Whether a line ends with a decimal in a cell of its own, or with two decimals.
fn ends_like_a_row(line: &str) -> bool {
    let is_decimal = |text: &&str| text.contains('.') && is_numeric(text.as_bytes());
    let cells = ['\t', ',', ';', '|'];
    line.rsplit(cells).next().iter().any(is_decimal)
        || line.rsplit(' ').take(2).filter(is_decimal).count() == 2
}

/// What precedes the data.
#[derive(Debug, Default)]
pub(super) struct Preamble {
    /// Its records that are not blank.
    pub(super) records: usize,
    pub(super) names: Option<Vec<String>>,
    /// The rows and the values per row that a word2vec file declares.
    pub(super) declared: Option<(u64, u64)>,
    pub(super) titles: Vec<String>,
    /// Why the user has to say where the data starts.
    pub(super) doubt: Option<String>,
}

impl Preamble {
    /// `width` is the usual number of cells in the sample.
    pub(super) fn find(sample: &[Record], width: usize, separator: u8, options: &ImportOptions) -> Self {
        let mut preamble = Preamble::default();
        let mut last_title: Option<&Record> = None;
        for (at, record) in sample.iter().enumerate() {
            let mut cells: Vec<&[u8]> = record.iter().map(<[u8]>::trim_ascii).collect();
            let count = |cell| u64::try_from(integer(cell)?).ok();
            if let (0, b' ', [rows, dim]) = (at, separator, &cells[..])
                && let Some((rows, dim)) = count(rows).zip(count(dim))
                && (width > 2
                    || (options.header != Some(false) && (dim == 1 || (rows == 0 && sample.len() == 1))))
            {
                return Preamble { records: 1, declared: Some((rows, dim)), ..preamble };
            }
            // numpy.savetxt writes the header as a comment.
            if cells.len() == width + 1 && cells[0] == b"#" {
                cells.remove(0);
            }
            let below = &sample[at + 1..];
            let is_label = |cell: &[u8]| cell.trim_ascii().is_empty() || !is_value(cell);
            let is_row = cells.len() == width && cells[1..].iter().all(|cell| is_numeric(cell));
            let precedes_header = width > 1
                && !is_row
                && below.first().is_some_and(|next| next.used() >= width && next.iter().all(is_label));
            let is_short = cells.len() < width && (cells.len() == 1 || cells.len() + 1 < width);
            let is_title = (precedes_header && !is_numeric(cells[0]))
                || (is_short && !cells.iter().copied().any(is_numeric));
            if is_title && options.skip_lines.is_none() && below.iter().any(|row| row.iter().any(is_numeric))
            {
                preamble.titles.push(String::from_utf8_lossy(&cells.join(&separator)).into_owned());
                preamble.records += 1;
                last_title = Some(record);
                continue;
            }
            match options.header.or_else(|| is_header(&cells, below)) {
                Some(true) => {
                    let name = |cell: &&[u8]| String::from_utf8_lossy(cell.trim_prefix(b"# ")).into_owned();
                    preamble.names = Some(cells.iter().map(name).collect());
                    preamble.records += 1;
                }
                Some(false) if preamble.titles.iter().any(|title| ends_like_a_row(title)) => {
                    preamble.doubt = Some("the first lines have values, and do not fit the later rows: fix the rows, or pass --separator or --skip-lines".into());
                }
                // Above rows that start with a word, a word with empty cells may be a key whose values are NaN.
                Some(false) => {
                    preamble.doubt = last_title.filter(|title| title.used() == 1 && title.spans(width, separator) && !is_numeric(cells[0])).map(|title| {
                        format!("line {0} has {1} and empty cells: fill in its values, or pass --skip-lines {0} if it is a title", title.line, quoted(title.get(0)))
                    });
                }
                None => {
                    preamble.doubt = Some(
                        "the first row may be a header or data: pass --header true or --header false".into(),
                    )
                }
            }
            break;
        }
        preamble
    }
}

/// `None` if it may be either.
fn is_header(cells: &[&[u8]], below: &[Record]) -> Option<bool> {
    let below = &below[..below.len().min(24)];
    // A list of words can have many numbers among its first lines.
    let needed = if cells.len() == 1 { below.len() } else { below.len().min(below.len() / 2 + 1) };
    let is_above_numbers = |at| below.iter().filter(|row| is_value(row.get(at))).count() >= needed;
    let numbers: Vec<_> = cells.iter().filter(|cell| is_numeric(cell)).map(|cell| integer(cell)).collect();
    // pandas labels unnamed columns 0, 1, 2.
    let counts_from = |first| numbers.iter().zip(first..).all(|(number, expected)| *number == Some(expected));
    let lacks_values = cells.last().is_some_and(|last| is_value(last) && !is_numeric(last));
    if lacks_values {
        return Some(false);
    }
    if !(counts_from(0) || counts_from(1)) {
        return (!may_be_labels(cells, below)).then_some(false);
    }
    let has_label = cells[0].is_empty()
        || cells.iter().enumerate().any(|(at, cell)| {
            !is_value(cell) && (is_above_numbers(at) || is_id_name(&String::from_utf8_lossy(cell)))
        });
    let is_series_label =
        || cells[cells.len() - 1] == b"0" && below.iter().all(|row| row.get(cells.len() - 1).contains(&b'.'));
    (has_label || (numbers.len() < 2 && !is_series_label())).then_some(has_label)
}

/// Whether a row has distinct counts above columns of decimals, as a slice of a pandas frame has.
fn may_be_labels(cells: &[&[u8]], below: &[Record]) -> bool {
    let is_decimal = |cell: &[u8]| number(cell).is_some() && integer(cell).is_none();
    let is_above_decimals =
        |at: &usize| !below.is_empty() && below.iter().all(|row| is_decimal(row.get(*at)));
    let labels: Option<Vec<u64>> =
        (0..cells.len()).filter(is_above_decimals).map(|at| integer(cells[at])?.try_into().ok()).collect();
    labels.is_some_and(|labels| {
        let is_named = is_id_name(&String::from_utf8_lossy(cells[0]));
        labels.len() > usize::from(!is_named) && labels.iter().collect::<HashSet<_>>().len() == labels.len()
    })
}
