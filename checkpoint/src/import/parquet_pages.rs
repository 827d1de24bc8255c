//! Checks of the offsets and counts that a Parquet column declares, which the `parquet` crate trusts.

use std::fs::File;
use std::sync::Arc;

use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::RowGroupMetaData;
use parquet::file::serialized_reader::SerializedPageReader;

/// A column's pages within a group of rows.
pub(super) struct Pages {
    pages: SerializedPageReader<File>,
    /// Of all pages.
    values: i64,
}

fn wrong(what: impl Into<String>) -> ParquetError {
    ParquetError::General(what.into())
}

impl Pages {
    /// Those of the column at this place.
    pub(super) fn open(file: File, group: &RowGroupMetaData, place: usize) -> Result<Self> {
        let column = group.column(place);
        let start = column.dictionary_page_offset().unwrap_or(column.data_page_offset());
        let within = u64::try_from(start).ok().zip(u64::try_from(column.compressed_size()).ok());
        let end = within.and_then(|(start, bytes)| start.checked_add(bytes));
        let length = file.metadata()?.len();
        if end.is_none_or(|end| end > length) {
            return Err(wrong("a column is said to be where the file has ended"));
        }
        let values = column.num_values();
        let rows = usize::try_from(group.num_rows())?;
        let pages = SerializedPageReader::new(Arc::new(file), column, rows, None)?;
        Ok(Pages { pages, values })
    }

    fn checked(&self, page: Page) -> Result<Page> {
        let values = page.num_values();
        let most = match &page {
            // No value of a kind that is read takes less than a byte.
            Page::DictionaryPage { buf, .. } => i64::try_from(buf.len())?,
            _ => self.values,
        };
        if i64::from(values) > most {
            return Err(wrong(format!(
                "a page is said to have {values} values, and there are at most {most}"
            )));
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
