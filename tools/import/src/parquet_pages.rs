//! Gives the `parquet` crate only pages that it decodes in bounded memory. It trusts the offsets and counts in a file.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parquet::basic::{Compression, Encoding, Type};
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::RowGroupMetaData;
use parquet::file::serialized_reader::SerializedPageReader;
use parquet::schema::types::ColumnDescPtr;

use super::blob::Blob;
use super::dictionary::Dictionary;
use super::parquet_encoding::{prefixed, runs, sections, skip_deltas};
use super::parquet_input::{Input, PAGE_BYTES_MAX, TOO_LARGE};
use super::{parquet_buffer, parquet_codec};

/// Values in one read of rows. A few run-length encoded bytes can declare billions.
pub(crate) const READ_VALUES_MAX: u64 = 1 << 21;
pub(crate) const TOO_WIDE: &str = "a row has millions of values";
/// The average size of a number or a key.
const VALUE_BYTES_MAX: i64 = 1024;
/// The crate takes up to 32 bytes for each entry of a dictionary. Longer dictionaries are resolved here.
const DICTIONARY_ENTRIES_MAX: u32 = 1 << 21;
/// The crate takes 4 bytes for the length of each delta-encoded string or prefix in a page.
const DELTA_LENGTHS_MAX: u32 = 1 << 25;
const CORRUPT: &str = "a page is corrupt";

/// A column's pages within a group of rows.
pub(crate) struct Pages {
    pages: SerializedPageReader<Input>,
    column: ColumnDescPtr,
    codec: Compression,
    /// Shared with [`Input`].
    page_bytes: Arc<AtomicU64>,
    dictionary: Option<Dictionary>,
    /// Values of the pages that were fetched for the current read of rows.
    fetched: Arc<AtomicU64>,
    /// Of all pages.
    values: i64,
    page_bytes_max: u64,
}

fn wrong(what: impl Into<String>) -> ParquetError {
    ParquetError::General(what.into())
}

impl Pages {
    /// Those of the column at this place.
    pub(crate) fn open(
        blob: &Blob,
        group: &RowGroupMetaData,
        place: usize,
        fetched: Arc<AtomicU64>,
    ) -> Result<Self> {
        let column = group.column(place);
        // Some writers store 0 if there is no dictionary.
        let dictionary = column.dictionary_page_offset().filter(|offset| *offset != 0);
        let start = dictionary.unwrap_or(column.data_page_offset());
        let within = u64::try_from(start).ok().zip(u64::try_from(column.compressed_size()).ok());
        let end = within.and_then(|(start, bytes)| start.checked_add(bytes));
        let length = blob.bytes;
        if end.is_none_or(|end| end > length) {
            return Err(wrong("the column extends past the end of the file, which is truncated or corrupt"));
        }
        let values = column.num_values();
        let rows = usize::try_from(group.num_rows())?;
        let (codec, page_bytes) = (column.compression(), Arc::<AtomicU64>::default());
        // Some writers put a whole column into one page. Its size is believed if the footer's size and count agree.
        let confirmed = column
            .uncompressed_size()
            .max(column.compressed_size())
            .min(values.saturating_mul(VALUE_BYTES_MAX));
        let page_bytes_max = PAGE_BYTES_MAX.max(confirmed.try_into().unwrap_or(0));
        let column = column
            .clone()
            .into_builder()
            .set_compression(Compression::UNCOMPRESSED)
            .set_dictionary_page_offset(dictionary)
            .build()?;
        let input = Arc::new(Input {
            blob: blob.clone(),
            page_bytes: Some(page_bytes.clone()),
            bytes_max: page_bytes_max,
        });
        let pages = SerializedPageReader::new(input, &column, rows, None)?;
        let column = column.column_descr_ptr();
        Ok(Pages { pages, column, codec, page_bytes, dictionary: None, fetched, values, page_bytes_max })
    }

    fn decompress(&self, page: &mut Page) -> Result<()> {
        let (buf, levels) = match page {
            _ if self.codec == Compression::UNCOMPRESSED => return Ok(()),
            Page::DataPageV2 { is_compressed: false, .. } => return Ok(()),
            Page::DataPageV2 { buf, def_levels_byte_len, rep_levels_byte_len, .. } => {
                (buf, *def_levels_byte_len as usize + *rep_levels_byte_len as usize)
            }
            Page::DataPage { buf, .. } | Page::DictionaryPage { buf, .. } => (buf, 0),
        };
        let (levels, packed) = buf.split_at_checked(levels).ok_or_else(|| wrong(CORRUPT))?;
        *buf = parquet_buffer::filled(self.page_bytes.load(Ordering::Relaxed) as usize, |mut out| {
            out.write_all(levels)?;
            parquet_codec::decompress(self.codec, packed, out)
        })?;
        Ok(())
    }

    fn check(&self, page: &Page) -> Result<()> {
        let values = page.num_values();
        let most = match page {
            // No value of a kind that is read takes less than a byte.
            Page::DictionaryPage { buf, .. } => i64::try_from(buf.len())?,
            _ => self.values,
        };
        if i64::from(values) > most {
            return Err(wrong(format!(
                "a page is corrupt: it declares {values} values, and there are at most {most}"
            )));
        }
        if !page.is_data_page() {
            return Ok(());
        }
        let (repetitions, mut encoded) = sections(page, &self.column).ok_or_else(|| wrong(CORRUPT))?;
        let mut row = 0;
        let has_wide_row = u64::from(values) > READ_VALUES_MAX
            && runs(repetitions, 1).take(values as usize).any(|repeats| {
                row = row * repeats + 1;
                row > READ_VALUES_MAX
            });
        if has_wide_row || self.fetched.fetch_add(values.into(), Ordering::Relaxed) > READ_VALUES_MAX {
            return Err(wrong(TOO_WIDE));
        }
        let length_arrays = match page.encoding() {
            Encoding::DELTA_LENGTH_BYTE_ARRAY => 1,
            Encoding::DELTA_BYTE_ARRAY => 2,
            _ => return Ok(()),
        };
        let most = values.min(DELTA_LENGTHS_MAX / length_arrays).into();
        (0..length_arrays).try_for_each(|_| skip_deltas(&mut encoded, most)).ok_or_else(|| wrong(TOO_LARGE))
    }

    fn store_dictionary(&mut self, page: &Page) -> Result<()> {
        let (dictionary, mut rest) = (self.dictionary.insert(Dictionary::new()?), &page.buffer()[..]);
        for _ in 0..page.num_values() {
            let entry = match self.column.physical_type() {
                Type::BYTE_ARRAY => prefixed(&mut rest),
                Type::INT32 | Type::FLOAT => rest.split_off(..4),
                Type::INT64 | Type::DOUBLE => rest.split_off(..8),
                _ => rest.split_off(..usize::try_from(self.column.type_length())?),
            };
            dictionary.push(
                entry.filter(|entry| entry.len() as u64 <= PAGE_BYTES_MAX).ok_or_else(|| wrong(TOO_LARGE))?,
            )?;
        }
        Ok(())
    }

    /// Replaces the indices into a stored dictionary with their values.
    fn resolve(&mut self, page: &mut Page) -> Result<()> {
        let (Some(dictionary), Encoding::RLE_DICTIONARY | Encoding::PLAIN_DICTIONARY) =
            (&mut self.dictionary, page.encoding())
        else {
            return Ok(());
        };
        let (_, encoded) = sections(page, &self.column).ok_or_else(|| wrong(CORRUPT))?;
        let levels = &page.buffer()[..page.buffer().len() - encoded.len()];
        let (bits, encoded) = encoded.split_first().ok_or_else(|| wrong(CORRUPT))?;
        let indices = || runs(encoded, (*bits).into()).take(page.num_values() as usize);
        let most = self.page_bytes_max.max(u64::from(page.num_values()) * VALUE_BYTES_MAX as u64);
        let length = indices().try_fold(levels.len(), |length, index| {
            match length + dictionary.get(index)?.len() {
                length if length as u64 <= most => Ok(length),
                _ => Err(io::Error::other(TOO_LARGE)),
            }
        })?;
        let plain = parquet_buffer::filled(length, |mut out| {
            out.write_all(levels)?;
            indices().try_for_each(|index| out.write_all(dictionary.get(index)?))
        })?;
        if let Page::DataPage { buf, encoding, .. } | Page::DataPageV2 { buf, encoding, .. } = page {
            (*buf, *encoding) = (plain, Encoding::PLAIN);
        }
        Ok(())
    }
}

impl Iterator for Pages {
    type Item = Result<Page>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}

impl PageReader for Pages {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        while let Some(mut page) = self.pages.get_next_page()? {
            self.decompress(&mut page)?;
            self.check(&page)?;
            if page.is_data_page() || page.num_values() <= DICTIONARY_ENTRIES_MAX {
                return self.resolve(&mut page).map(|()| Some(page));
            }
            self.store_dictionary(&page)?;
        }
        Ok(None)
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        self.pages.peek_next_page()
    }

    fn skip_next_page(&mut self) -> Result<()> {
        self.pages.skip_next_page()
    }

    fn at_record_boundary(&mut self) -> Result<bool> {
        self.pages.at_record_boundary()
    }
}
