//! Tensors as regions of files: rows are written one behind the other, blocks of a dense tensor where they belong.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use evershard_proto::tensor::TensorLayout;

use super::ExportError;
use super::out::failed;
use super::plan::{Column, TablePlan};
use super::rows::RowSink;

/// Bytes of a region that wait to be written.
const BUFFER_BYTES: usize = 1 << 20;

/// A part of a file that a tensor has to itself. The file is as long as it will be already: what is not written is zero.
#[derive(Debug)]
pub(super) struct Region {
    file: Arc<File>,
    path: PathBuf,
    start: u64,
    written: u64,
    buffer: Vec<u8>,
}

impl Region {
    pub(super) fn new(file: Arc<File>, path: PathBuf, start: u64) -> Self {
        Region { file, path, start, written: 0, buffer: Vec::new() }
    }

    fn write(&self, at: u64, bytes: &[u8]) -> Result<(), ExportError> {
        self.file.write_all_at(bytes, self.start + at).map_err(failed(&self.path, "write"))
    }

    fn flush_from(&mut self, bytes: usize) -> Result<(), ExportError> {
        if self.buffer.len() >= bytes && !self.buffer.is_empty() {
            self.write(self.written, &self.buffer)?;
            self.written += self.buffer.len() as u64;
            self.buffer.clear();
        }
        Ok(())
    }

    fn append(&mut self, floats: &[f32]) {
        let start = self.buffer.len();
        self.buffer.resize(start + size_of_val(floats), 0);
        for (raw, float) in self.buffer[start..].as_chunks_mut().0.iter_mut().zip(floats) {
            *raw = float.to_le_bytes();
        }
    }

    fn floats(&mut self, floats: &[f32]) -> Result<(), ExportError> {
        self.append(floats);
        self.flush_from(BUFFER_BYTES)
    }

    fn word(&mut self, word: u64) -> Result<(), ExportError> {
        self.buffer.extend(word.to_le_bytes());
        self.flush_from(BUFFER_BYTES)
    }

    fn floats_at(&mut self, element: u64, floats: &[f32]) -> Result<(), ExportError> {
        self.buffer.clear();
        self.append(floats);
        self.write(4 * element, &self.buffer)
    }
}

/// The tensors of a sparse table: a row each.
#[derive(Debug)]
pub(super) struct RowRegions {
    columns: Vec<(Column, Region)>,
}

impl RowRegions {
    pub(super) fn finish(mut self) -> Result<(), ExportError> {
        self.columns.iter_mut().try_for_each(|(_, region)| region.flush_from(0))
    }
}

impl RowSink for RowRegions {
    fn row(&mut self, id: u64, steps: u32, floats: &[f32]) -> Result<(), ExportError> {
        for (column, region) in &mut self.columns {
            match column {
                Column::Ids => region.word(id)?,
                Column::Floats { start, count, .. } => region.floats(&floats[*start..*start + *count])?,
                Column::Steps => region.word(steps.into())?,
            }
        }
        Ok(())
    }
}

/// The tensors of a dense tensor: its blocks lie where its elements do.
#[derive(Debug)]
pub(super) struct BlockRegions {
    columns: Vec<(Column, Region)>,
    layout: TensorLayout,
    /// A bit a block: it was there.
    seen: Vec<u64>,
}

impl RowSink for BlockRegions {
    fn row(&mut self, block: u64, steps: u32, floats: &[f32]) -> Result<(), ExportError> {
        self.seen[(block / 64) as usize] |= 1 << (block % 64);
        // What lies behind the last element is padding.
        let (first, valid) = (block * u64::from(self.layout.dim()), self.layout.valid(block));
        for (column, region) in &mut self.columns {
            match column {
                Column::Floats { start, count, .. } => {
                    region.floats_at(first, &floats[*start..*start + valid.min(*count)])?;
                }
                Column::Steps => region.write(8 * block, &u64::from(steps).to_le_bytes())?,
                Column::Ids => {}
            }
        }
        Ok(())
    }
}

impl BlockRegions {
    /// Writes what was never changed.
    pub(super) fn finish(mut self, plan: &TablePlan) -> Result<(), ExportError> {
        let is_missing = |block: &u64| self.seen[(*block / 64) as usize] >> (*block % 64) & 1 == 0;
        let blocks = self.layout.blocks();
        let missing = (0..blocks).filter(is_missing).count() as u64;
        if missing == 0 {
            return Ok(());
        }
        if plan.initial.is_none() {
            return Err(ExportError::NeverChanged { table: plan.name.clone(), missing, blocks });
        }
        for block in (0..blocks).filter(is_missing) {
            for (column, region) in &mut self.columns {
                // The steps are 0, and that is what is there.
                if let Column::Floats { initial, .. } = column
                    && initial.to_bits() != 0
                {
                    let first = block * u64::from(self.layout.dim());
                    region.floats_at(first, &vec![*initial; self.layout.valid(block)])?;
                }
            }
        }
        Ok(())
    }
}

/// Where the rows of a table go.
#[derive(Debug)]
pub(super) enum TableRegions {
    Rows(RowRegions),
    Blocks(BlockRegions),
}

impl TableRegions {
    pub(super) fn new(plan: &TablePlan, columns: Vec<(Column, Region)>) -> Self {
        match plan.layout {
            None => TableRegions::Rows(RowRegions { columns }),
            Some(layout) => {
                let seen = vec![0; layout.blocks().div_ceil(64) as usize];
                TableRegions::Blocks(BlockRegions { columns, layout, seen })
            }
        }
    }

    pub(super) fn finish(self, plan: &TablePlan) -> Result<(), ExportError> {
        match self {
            TableRegions::Rows(rows) => rows.finish(),
            TableRegions::Blocks(blocks) => blocks.finish(plan),
        }
    }
}

impl RowSink for TableRegions {
    fn row(&mut self, id: u64, steps: u32, floats: &[f32]) -> Result<(), ExportError> {
        match self {
            TableRegions::Rows(rows) => rows.row(id, steps, floats),
            TableRegions::Blocks(blocks) => blocks.row(id, steps, floats),
        }
    }
}
