//! Splits text into records. `csv_core` reads the quoted cells.
//!
//! It is given one line at a time, because import must see blank lines and comments, and bounds the size of a record.

use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;

use csv_core::ReadFieldResult;
use encoding_rs_io::DecodeReaderBytesBuilder;
use memchr::{memchr, memchr_iter, memchr2};

use super::comments::Comments;
use crate::blob::{Blob, Stream};
use crate::cell::number;

pub(super) const RECORD_BYTES_MAX: usize = 4 << 20;
pub(super) const CELLS_MAX: usize = 1 << 19;
pub(super) const ZERO_BYTE: &str =
    "has a zero byte (NUL): remove it if it is padding. Otherwise the file is corrupt or not text";
/// The separator of a file with one cell on each line.
pub(super) const NONE: u8 = b'\n';

#[derive(Debug, Clone, Copy)]
pub(super) struct Dialect {
    pub(super) separator: u8,
    pub(super) quotes: bool,
    /// The user stated that quotes enclose cells, even cells that look like several rows.
    pub(super) trusts_quotes: bool,
    pub(super) comments: Comments,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Record {
    pub(super) bytes: Vec<u8>,
    pub(super) cells: Vec<Range<usize>>,
    /// Its first line, from 1.
    pub(super) line: u64,
    /// Where splitting stopped early. Such a record has no quoted cell.
    pub(super) unsplit: Option<usize>,
}

impl Record {
    /// The text from cell `at` to the end, if splitting stopped at that cell.
    pub(super) fn tail(&self, at: usize) -> Option<&[u8]> {
        (self.unsplit.is_some() && self.cells.len() == at + 1)
            .then(|| self.bytes[self.cells[at].start..].trim_ascii_end())
    }

    pub(super) fn get(&self, at: usize) -> &[u8] {
        self.cells.get(at).map_or(&[], |range| &self.bytes[range.clone()])
    }

    /// The number of cells up to the last that is not blank.
    pub(super) fn used(&self) -> usize {
        (0..self.cells.len()).rfind(|at| !self.get(*at).trim_ascii().is_empty()).map_or(0, |last| last + 1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.used()).map(|at| self.get(at))
    }

    /// Whether it has the separators of a row, whatever is between them.
    pub(super) fn spans(&self, width: usize, separator: u8) -> bool {
        let count =
            if separator == b' ' { memchr_iter(b' ', &self.bytes).count() + 1 } else { self.cells.len() };
        count >= width
    }

    pub(super) fn error(&self, problem: impl std::fmt::Display) -> io::Error {
        io::Error::other(format!("line {} {problem}", self.line))
    }
}

pub(super) type Text = BufReader<Stream>;

/// The content as UTF-8.
pub(super) fn decode(blob: &Blob) -> io::Result<Text> {
    let text = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(blob.stream()?);
    Ok(BufReader::with_capacity(1 << 15, Box::new(text)))
}

pub(super) struct Records<R> {
    input: R,
    dialect: Dialect,
    parser: csv_core::Reader,
    /// The parser's output.
    unquoted: Vec<u8>,
    line: u64,
    skipped: u64,
    /// The comment lines so far.
    pub(super) comments: u64,
    /// What ended the last line.
    line_end: &'static [u8],
    /// Cells after this many need not be split.
    pub(super) wanted: usize,
}

impl<R: BufRead> Records<R> {
    /// Starts after `skipped` lines.
    pub(super) fn new(input: R, dialect: Dialect, skipped: u64) -> io::Result<Self> {
        let parser = csv_core::ReaderBuilder::new().delimiter(dialect.separator).build();
        let mut records = Records {
            input,
            dialect,
            parser,
            unquoted: Vec::new(),
            line: 0,
            skipped,
            comments: 0,
            line_end: b"",
            wanted: CELLS_MAX,
        };
        while records.line < skipped && records.append_line(&mut Vec::new())? {}
        Ok(records)
    }

    fn append_line(&mut self, out: &mut Vec<u8>) -> io::Result<bool> {
        let start = out.len();
        self.line += 1;
        loop {
            let buffer = self.input.fill_buf()?;
            if buffer.is_empty() {
                return Ok(out.len() > start);
            }
            let count = memchr2(b'\n', b'\r', buffer).unwrap_or(buffer.len());
            let end = buffer.get(count).copied();
            out.extend_from_slice(&buffer[..count]);
            self.input.consume(count + usize::from(end.is_some()));
            if out.len() > RECORD_BYTES_MAX {
                return Err(io::Error::other(format!(
                    "line {} is longer than 4 MiB, or an earlier quote is not closed",
                    self.line
                )));
            }
            self.line_end = match end {
                None => continue,
                Some(b'\r') if self.input.fill_buf()?.starts_with(b"\n") => {
                    self.input.consume(1);
                    b"\r\n"
                }
                Some(b'\r') => b"\r",
                Some(_) => b"\n",
            };
            return Ok(true);
        }
    }

    /// Reads the next record, which may be blank. Returns false at the end.
    pub(super) fn read(&mut self, record: &mut Record) -> io::Result<bool> {
        record.cells.clear();
        loop {
            record.bytes.clear();
            if !self.append_line(&mut record.bytes)? {
                return Ok(false);
            }
            if !self.dialect.comments.contain(&record.bytes, self.line.saturating_sub(self.skipped)) {
                break;
            }
            self.comments += 1;
        }
        record.line = self.line;
        if memchr(0, &record.bytes).is_some() {
            return Err(record.error(ZERO_BYTE));
        }
        self.split(record, 0, self.wanted).map(|()| true)
    }

    pub(super) fn split_rest(&mut self, record: &mut Record) -> io::Result<()> {
        record.unsplit.map_or(Ok(()), |start| self.split(record, start, CELLS_MAX))
    }

    fn split(&mut self, record: &mut Record, mut start: usize, wanted: usize) -> io::Result<()> {
        let Dialect { separator, quotes, .. } = self.dialect;
        let has_quotes = quotes && memchr(b'"', &record.bytes).is_some();
        record.unsplit = None;
        while start <= record.bytes.len() {
            if has_quotes && record.bytes.get(start) == Some(&b'"') {
                start = self.quoted_cell(record, start)? + 1;
            } else {
                let end =
                    memchr(separator, &record.bytes[start..]).map_or(record.bytes.len(), |at| start + at);
                if end > start || separator != b' ' {
                    record.cells.push(start..end);
                }
                if record.cells.len() >= CELLS_MAX {
                    return Err(record.error(format!("has {CELLS_MAX} cells or more")));
                }
                if record.cells.len() >= wanted
                    && !has_quotes
                    && !record.bytes[start..end].trim_ascii().is_empty()
                {
                    record.unsplit = Some(end + 1);
                    break;
                }
                start = end + 1;
            }
        }
        Ok(())
    }

    /// Adds the cell whose quote opens at `start`, and returns its end.
    fn quoted_cell(&mut self, record: &mut Record, start: usize) -> io::Result<usize> {
        const STRAY: &str = "has a quote that is not closed on that line: pass --quotes false if quotes are ordinary characters, or --quotes true if the cell continues";
        let separator = self.dialect.separator;
        let line_end = record.bytes.len();
        let (end, length) = self.unquote(record, start)?;
        let bytes = &record.bytes;
        // Its last quote closes it, and all between are doubled.
        let quotes = |text: &[u8]| memchr_iter(b'"', text).count();
        let is_closed = bytes[start..end].trim_ascii_end().ends_with(b"\"")
            && quotes(&bytes[start..end]) == 2 + 2 * quotes(&self.unquoted[..length]);
        if end > line_end && !self.dialect.trusts_quotes {
            // The rest of the first line is the rest of a row if it has as many cells as follow the closing quote.
            let rest = || bytes[start..line_end].split(|byte| *byte == separator).skip(1);
            let is_row = rest().count() == memchr_iter(separator, &bytes[end..]).count()
                && rest().any(|cell| {
                    !cell.starts_with(b" ") && (number(cell).is_some() || crate::list::length(cell).is_some())
                });
            if !is_closed || is_row || (separator == b'\t' && bytes[start..end].contains(&b'\t')) {
                return Err(record.error(STRAY));
            }
        }
        // `"Heat" (1995)` is not a quoted cell, and keeps its quotes.
        let mut cell = start..end;
        if is_closed {
            let padding = end - start - bytes[start..end].trim_ascii_end().len();
            cell = start + 1..start + 1 + length - padding;
            record.bytes[cell.clone()].copy_from_slice(&self.unquoted[..cell.len()]);
        }
        record.cells.push(cell);
        Ok(end)
    }

    /// Parses the cell at `start` into `self.unquoted`, with further lines if it continues. Returns its end and its length.
    fn unquote(&mut self, record: &mut Record, start: usize) -> io::Result<(usize, usize)> {
        const OPEN: &str =
            "has a quote that is never closed: pass --quotes false if quotes are ordinary characters";
        let mut at = start;
        let mut length = 0;
        self.parser.reset();
        loop {
            let line_end = record.bytes.len();
            record.bytes.extend_from_slice(if self.line_end.is_empty() { b"\n" } else { self.line_end });
            self.unquoted.resize(self.unquoted.len().max(record.bytes.len()), 0);
            let (result, read, written) =
                self.parser.read_field(&record.bytes[at..], &mut self.unquoted[length..]);
            at += read;
            length += written;
            if matches!(result, ReadFieldResult::Field { .. }) {
                record.bytes.truncate(line_end);
                return Ok((at - 1, length));
            }
            if !self.append_line(&mut record.bytes)? {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, record.error(OPEN)));
            }
        }
    }
}

/// The first whole lines after `skipped` ones, and whether more follow.
pub(super) fn sample(blob: &Blob, skipped: u64) -> io::Result<(Vec<u8>, bool)> {
    const STEP: u64 = 1 << 16;
    const LINES: usize = 48;
    let (mut input, mut text, mut lines) =
        (Records::new(decode(blob)?, super::LINES, skipped)?.input, Vec::new(), 0);
    while lines < LINES && text.len() <= 2 * RECORD_BYTES_MAX {
        let start = text.len();
        if input.by_ref().take(STEP).read_to_end(&mut text)? < STEP as usize {
            return Ok((text, false));
        }
        lines += memchr::memchr2_iter(b'\n', b'\r', &text[start..]).take(LINES).count();
    }
    text.truncate(memchr::memrchr2(b'\n', b'\r', &text).unwrap_or(text.len()));
    Ok((text, true))
}
