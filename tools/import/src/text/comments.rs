//! Tells `#` comment lines from rows whose key starts with `#`.

use crate::ImportOptions;
use crate::cell::{is_missing, number};

/// Which lines of a file are comments.
#[derive(Debug, Clone, Copy)]
pub(super) struct Comments {
    /// The numbers in a row. With none, there are no comments.
    numbers: usize,
    /// Rows start with words, so one may start with `#`.
    has_word_keys: bool,
    /// The line, counted after the skipped ones, in which `numpy.savetxt` wrote the column names.
    header: u64,
}

/// Whether a line opens or closes a block of code in Markdown.
pub(super) fn is_fence(line: &[u8]) -> bool {
    let line = line.trim_ascii();
    (line.starts_with(b"```") || line.starts_with(b"~~~"))
        && line.iter().all(|byte| *byte == line[0] || byte.is_ascii_alphabetic())
}

fn tokens(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| b" \t,;|[](){}\"".contains(byte)).filter(|token| !token.is_empty())
}

fn count_numbers(line: &[u8]) -> usize {
    tokens(line).filter(|token| number(token).is_some()).count()
}

/// Whether a comment has a name for each cell of `row`.
fn names_columns(comment: &[u8], row: &[u8]) -> bool {
    let names = comment[1..].trim_ascii();
    let has_separator = names.windows(2).any(|pair| b"\t,;|".contains(&pair[0]) && pair[1] != b' ');
    let is_numbered = count_numbers(names) + 1 >= tokens(names).count();
    let fits = tokens(names).count() == tokens(row).count() && (count_numbers(names) == 0 || is_numbered);
    let is_separated_alike = b"\t,;|".iter().all(|byte| names.contains(byte) == row.contains(byte));
    is_separated_alike && !names.contains(&b'=') && (fits || has_separator)
}

impl Comments {
    pub(super) const NONE: Self = Comments { numbers: 0, has_word_keys: false, header: 0 };

    /// Judges by the first lines of a file.
    pub(super) fn of(text: &[u8], options: &ImportOptions) -> Self {
        let lines = || text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end);
        let rows: Vec<&[u8]> = lines().filter(|line| !line.is_empty() && line[0] != b'#').collect();
        let (Some(first), Some(last)) = (rows.first(), rows.last()) else { return Self::NONE };
        let starts_with_word = |row: &&[u8]| tokens(row).next().and_then(number).is_none();
        let has_word_keys =
            options.hash_ids || rows.iter().skip(usize::from(rows.len() > 1)).any(starts_with_word);
        let leading = lines().take_while(|line| line.starts_with(b"#")).zip(1..).last();
        let header = leading.filter(|(line, _)| options.header != Some(false) && names_columns(line, first));
        Comments {
            numbers: count_numbers(last),
            has_word_keys,
            header: header.map_or(0, |(_, number)| number),
        }
    }

    pub(super) fn contain(self, line: &[u8], number: u64) -> bool {
        if !line.starts_with(b"#") || number == self.header || self.numbers <= usize::from(self.has_word_keys)
        {
            return false;
        }
        let line = line.trim_ascii_end();
        let is_prose = matches!(line, [b'#'] | [b'#', b' ', ..]);
        let last = line.rsplit(|byte| b" \t,;|".contains(byte)).next().unwrap_or_default();
        let is_no_row = count_numbers(line) < (self.numbers - 1).max(1)
            && !is_missing(last)
            && !line.starts_with(b"#N/A");
        if self.has_word_keys { is_prose && is_no_row } else { is_prose || is_no_row }
    }
}
