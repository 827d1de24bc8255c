//! Tells the title lines and the header of a text file from its data.

use csv::ByteRecord;

use super::cell::{integer, number, quoted};
use super::field::is_id_name;
use super::text_records::used;

/// The numbers of a cell such as `[0.5, 1]` or `0.5 1`.
pub(super) fn list_items(cell: &[u8]) -> Option<Vec<&[u8]>> {
    let (inner, separators): (_, &[u8]) = match cell.trim_ascii() {
        // A spreadsheet's negative number.
        [b'(', inner @ .., b')'] if number(inner).is_some() => return None,
        [b'[' | b'{' | b'(', inner @ .., b']' | b'}' | b')'] => (inner, b", \r\n"),
        // Without a point it may be one number with grouped digits.
        bare if bare.iter().filter(|byte| **byte == b'.').count() > 1 => (bare, b", "),
        _ => return None,
    };
    let items: Vec<_> =
        inner.split(|byte| separators.contains(byte)).filter(|item| !item.is_empty()).collect();
    items.first().is_some_and(|first| number(first).is_some()).then_some(items)
}

fn is_numeric(cell: &[u8]) -> bool {
    number(cell).is_some() || list_items(cell).is_some()
}

/// What precedes the data.
#[derive(Debug, Default)]
pub(super) struct Preamble {
    /// Its number of records.
    pub(super) records: usize,
    pub(super) names: Option<Vec<String>>,
    /// The row count that a word2vec file declares.
    pub(super) rows: Option<i128>,
    pub(super) notes: Vec<String>,
}

impl Preamble {
    /// `header` overrides the detection of a header.
    pub(super) fn find(sample: &[ByteRecord], separator: u8, header: Option<bool>) -> Result<Self, String> {
        let mut preamble = Preamble::default();
        let width = sample.iter().skip(sample.len() / 2).map(used).max().unwrap_or(0);
        for (at, record) in sample.iter().enumerate() {
            let mut cells: Vec<&[u8]> = record.iter().take(used(record)).map(<[u8]>::trim_ascii).collect();
            if let (0, b' ', [rows, dim]) = (at, separator, &cells[..])
                && integer(rows).is_some()
                && integer(dim) == Some(width as i128 - 1)
            {
                return Ok(Preamble { records: 1, rows: integer(rows), ..preamble });
            }
            // numpy.savetxt writes the header as a comment.
            if cells.len() == width + 1 && cells[0] == b"#" {
                cells.remove(0);
            }
            let next = sample.get(at + 1);
            let precedes_header =
                next.is_some_and(|next| width > 1 && used(next) >= width && !next.iter().any(is_numeric));
            let is_short = cells.len() < width && (cells.len() == 1 || cells.len() + 1 < width);
            if (precedes_header && !is_numeric(cells[0]))
                || (is_short && !cells.iter().copied().any(is_numeric))
            {
                preamble.notes.push(format!("skipped the title line {}", quoted(&cells.join(&separator))));
                preamble.records += 1;
                continue;
            }
            if header.map_or_else(|| is_header(&cells, next), Ok)? {
                let name = |cell: &&[u8]| {
                    String::from_utf8_lossy(cell.strip_prefix(b"# ").unwrap_or(cell)).into_owned()
                };
                preamble.names = Some(cells.iter().map(name).collect());
                preamble.records += 1;
            }
            break;
        }
        Ok(preamble)
    }
}

fn is_header(cells: &[&[u8]], next: Option<&ByteRecord>) -> Result<bool, String> {
    let unsure = || Err("the first row may be a header or data: pass --header true or --header false".into());
    let below = |at: usize| next.and_then(|next| next.get(at));
    let has_label = cells.iter().enumerate().any(|(at, cell)| {
        !is_numeric(cell)
            && (below(at).is_none_or(is_numeric)
                || cell.is_empty()
                || is_id_name(&String::from_utf8_lossy(cell)))
    });
    let numbers: Vec<_> = cells.iter().filter(|cell| is_numeric(cell)).map(|cell| integer(cell)).collect();
    // pandas labels unnamed columns 0, 1, 2.
    let counts_up = [0, 1]
        .iter()
        .any(|first| numbers.iter().zip(*first..).all(|(number, expected)| *number == Some(expected)));
    match (counts_up, has_label) {
        (true, true) => Ok(true),
        (true, false) if numbers.len() > 1 => unsure(),
        _ => Ok(false),
    }
}
