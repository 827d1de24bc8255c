//! Checks of the offsets and counts that a Parquet column declares, which the `parquet` crate trusts.

use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parquet::basic::Compression;
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::RowGroupMetaData;
use parquet::file::serialized_reader::SerializedPageReader;

use super::blob::Blob;
use super::parquet_input::{Input, PAGE_BYTES_MAX, TOO_LARGE};

/// Values in one read of rows. A few run-length encoded bytes can declare billions.
pub(crate) const READ_VALUES_MAX: u64 = 1 << 21;
pub(crate) const TOO_WIDE: &str = "a row has millions of values";
/// The average size of a number or a key.
const VALUE_BYTES_MAX: i64 = 1024;

/// A column's pages within a group of rows.
pub(crate) struct Pages {
    pages: SerializedPageReader<Input>,
    /// Gzip or Brotli. They are decompressed here, because the crate does not limit their output.
    codec: Option<Compression>,
    /// Values of the pages that were fetched for the current read of rows.
    fetched: Arc<AtomicU64>,
    /// Of all pages.
    values: i64,
    page_bytes_max: u64,
    is_list: bool,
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
        let codec = Some(column.compression())
            .filter(|codec| matches!(codec, Compression::GZIP(_) | Compression::BROTLI(_)));
        let left_to_crate = if codec.is_some() { Compression::UNCOMPRESSED } else { column.compression() };
        // Some writers put a whole column into one page. Its size is believed if the footer's size and count agree.
        let confirmed = column
            .uncompressed_size()
            .max(column.compressed_size())
            .min(values.saturating_mul(VALUE_BYTES_MAX));
        let page_bytes_max = PAGE_BYTES_MAX.max(confirmed.try_into().unwrap_or(0));
        let is_list = column.column_descr().max_rep_level() > 0;
        let column = column
            .clone()
            .into_builder()
            .set_compression(left_to_crate)
            .set_dictionary_page_offset(dictionary)
            .build()?;
        let input = Arc::new(Input { blob: blob.clone(), has_pages: true, bytes_max: page_bytes_max });
        let pages = SerializedPageReader::new(input, &column, rows, None)?;
        Ok(Pages { pages, codec, fetched, values, page_bytes_max, is_list })
    }

    fn decompress(&self, page: &mut Page) -> Result<()> {
        let (buf, levels) = match page {
            Page::DataPageV2 { is_compressed: false, .. } => return Ok(()),
            Page::DataPageV2 { buf, def_levels_byte_len, rep_levels_byte_len, .. } => {
                (buf, *def_levels_byte_len as usize + *rep_levels_byte_len as usize)
            }
            Page::DataPage { buf, .. } | Page::DictionaryPage { buf, .. } => (buf, 0),
        };
        let (levels, packed) = buf.split_at_checked(levels).ok_or_else(|| wrong(TOO_LARGE))?;
        let decoder: Box<dyn Read> = match self.codec.filter(|_| !packed.is_empty()) {
            None => return Ok(()),
            Some(Compression::GZIP(_)) => Box::new(flate2::bufread::MultiGzDecoder::new(packed)),
            Some(_) => Box::new(brotli::Decompressor::new(packed, 4096)),
        };
        let mut plain = levels.to_vec();
        if decoder.take(self.page_bytes_max).read_to_end(&mut plain)? as u64 == self.page_bytes_max {
            return Err(wrong(TOO_LARGE));
        }
        *buf = plain.into();
        Ok(())
    }

    fn checked(&self, mut page: Page) -> Result<Page> {
        self.decompress(&mut page)?;
        let values = page.num_values();
        let most = match &page {
            // No value of a kind that is read takes less than a byte.
            Page::DictionaryPage { buf, .. } => i64::try_from(buf.len())?,
            _ => self.values,
        };
        if i64::from(values) > most {
            return Err(wrong(format!(
                "a page is corrupt: it declares {values} values, and there are at most {most}"
            )));
        }
        // A decoded dictionary entry takes up to 32 bytes, and a page of lists may be a single row.
        let is_too_large = if page.is_data_page() {
            self.is_list && u64::from(values) > self.page_bytes_max / 4
        } else {
            u64::from(values) > PAGE_BYTES_MAX / 32 && i64::from(values) > self.values
        };
        if is_too_large {
            return Err(wrong(TOO_LARGE));
        }
        if page.is_data_page() && self.fetched.fetch_add(values.into(), Ordering::Relaxed) > READ_VALUES_MAX {
            return Err(wrong(TOO_WIDE));
        }
        Ok(page)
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
        let page = self.pages.get_next_page()?;
        page.map(|page| self.checked(page)).transpose()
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
