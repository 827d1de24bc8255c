//! Splits a text file into records: compression, encoding and separator.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Take};
use std::path::{Path, PathBuf};

use csv::{ByteRecord, Reader, ReaderBuilder};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::bufread::MultiGzDecoder;

use super::ImportError;
use super::error::{failed, malformed};

const RECORD_BYTES_MAX: u64 = 4 << 20;
/// Records that decide the separator and the header.
const SAMPLE: usize = 24;
/// Commas and spaces come last, because they also occur inside cells.
const SEPARATORS: &[u8] = b"\t;|, ";

/// A separator that no text contains, for a file with one word per line.
const LINES: u8 = 0x1f;

/// The non-empty records of a file.
pub(super) struct Records {
    path: PathBuf,
    separator: u8,
    reader: Reader<Take<Box<dyn Read + Send>>>,
}

impl Records {
    pub(super) fn open(path: &Path, separator: u8) -> Result<Self, ImportError> {
        let mut file = BufReader::new(File::open(path).map_err(failed(path, "open"))?);
        let is_gzip = file.fill_buf().map_err(failed(path, "read"))?.starts_with(&[0x1f, 0x8b]);
        let bytes: Box<dyn Read + Send> =
            if is_gzip { Box::new(MultiGzDecoder::new(file)) } else { Box::new(file) };
        let text: Box<dyn Read + Send> =
            Box::new(DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(bytes));
        // Word vector files have no quoting, and `"` is one of their words.
        let reader = ReaderBuilder::new()
            .has_headers(false)
            .flexible(true)
            .delimiter(separator)
            .quoting(![b' ', LINES].contains(&separator))
            .from_reader(text.take(0));
        Ok(Records { path: path.into(), separator, reader })
    }

    /// Reads the next record into `record`. Returns false at the end.
    pub(super) fn read(&mut self, record: &mut ByteRecord) -> Result<bool, ImportError> {
        loop {
            self.reader.get_mut().set_limit(RECORD_BYTES_MAX);
            let found = self
                .reader
                .read_byte_record(record)
                .map_err(|error| malformed(&self.path, error.to_string()))?;
            if record.as_slice().contains(&0) {
                return Err(ImportError::NotKnown { path: self.path.clone() });
            }
            if self.reader.get_ref().limit() == 0 {
                return Err(malformed(&self.path, "a line is longer than 4 MiB, or a quote is not closed"));
            }
            if self.separator == b' ' && record.iter().any(<[u8]>::is_empty) {
                *record = record.iter().filter(|cell| !cell.is_empty()).collect();
            }
            if !found || used(record) > 0 {
                return Ok(found);
            }
        }
    }
}

/// The number of cells up to the last that is not blank.
pub(super) fn used(record: &ByteRecord) -> usize {
    record.iter().rposition(|cell| !cell.trim_ascii().is_empty()).map_or(0, |last| last + 1)
}

/// The first separator that splits most of the first records, and those records.
pub(super) fn detect(path: &Path) -> Result<(u8, Vec<ByteRecord>), ImportError> {
    let sample = |separator| {
        let (mut records, mut record, mut sample) =
            (Records::open(path, separator)?, ByteRecord::new(), Vec::new());
        while sample.len() < SAMPLE && records.read(&mut record)? {
            sample.push(record.clone());
        }
        Ok((separator, sample))
    };
    let splits = |(_, sample): &(u8, Vec<ByteRecord>)| {
        2 * sample.iter().filter(|record| record.len() > 1).count() > sample.len()
    };
    SEPARATORS.iter().filter_map(|separator| sample(*separator).ok()).find(splits).map_or_else(
        || sample(if path.extension().is_some_and(|extension| extension == "csv") { b'\t' } else { LINES }),
        Ok,
    )
}
