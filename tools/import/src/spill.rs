//! Reordering and duplicate detection through temporary files, for inputs larger than memory.

use std::fs::File;
use std::io::{BufWriter, Read, Seek, Write};
use std::os::unix::fs::FileExt;

use evershard_proto::key::key_of;

use super::ImportError;
use super::chunks::{self, CHUNK, Chunks, Reader};
use super::error::failed;

/// Elements transposed at a time.
const TILE: u64 = 1 << 22;
/// Ids sorted in memory at a time, while the number of buckets allows it.
const BUCKET_IDS: u64 = 1 << 22;
const BUCKETS_MAX: u64 = 512;

pub(crate) fn spill_error(error: std::io::Error) -> ImportError {
    failed(&std::env::temp_dir(), "use a temporary file (set TMPDIR to move it) in")(error)
}

/// [`spill_error`] for readers that return I/O errors.
pub(crate) fn in_temporary_file(error: std::io::Error) -> std::io::Error {
    std::io::Error::other(spill_error(error))
}

/// Floats in an unnamed file.
struct Spill(File);

impl Spill {
    fn new() -> Result<Self, ImportError> {
        tempfile::tempfile().map(Spill).map_err(spill_error)
    }

    fn write(&self, at: u64, values: &[f32]) -> Result<(), ImportError> {
        let bytes: Vec<u8> = values.iter().flat_map(|value| value.to_le_bytes()).collect();
        self.0.write_all_at(&bytes, 4 * at).map_err(spill_error)
    }

    fn read(&self, at: u64, count: u64) -> Result<Vec<f32>, ImportError> {
        let mut bytes = vec![0; 4 * count as usize];
        self.0.read_exact_at(&mut bytes, 4 * at).map_err(spill_error)?;
        Ok(bytes.as_chunks().0.iter().map(|raw| f32::from_le_bytes(*raw)).collect())
    }
}

/// Turns an array whose first index varies fastest into row-major order.
pub(crate) fn transpose(columns: Chunks<f32>, shape: &[u64]) -> Result<Chunks<f32>, ImportError> {
    let (spill, mut length) = (Spill::new()?, 0);
    for chunk in columns {
        let chunk = chunk?;
        spill.write(length, &chunk)?;
        length += chunk.len() as u64;
    }
    if length == 0 {
        return Ok(Box::new(std::iter::empty()));
    }
    let (rows, sizes) = (shape[0], shape[1..].to_vec());
    let width = length / rows;
    let tile_rows = (TILE / width.max(1)).max(1);
    Ok(Box::new((0..rows).step_by(tile_rows as usize).map(move |first| {
        let count = tile_rows.min(rows - first);
        let mut tile = vec![0.0; (count * width) as usize];
        for column in 0..width {
            // The column's index with its digits reversed.
            let (_, stored) = sizes
                .iter()
                .rev()
                .fold((column, 0), |(rest, stored), size| (rest / size, stored * size + rest % size));
            let places = tile[column as usize..].iter_mut().step_by(width as usize);
            places.zip(spill.read(stored * rows + first, count)?).for_each(|(place, value)| *place = value);
        }
        Ok(tile)
    })))
}

/// Orders rows by their ids, which must be distinct.
pub(crate) fn sort_rows(
    ids: Chunks<u64>,
    values: Chunks<f32>,
    rows: u64,
    width: u64,
) -> Result<Chunks<f32>, ImportError> {
    let (spill, mut values, mut row) = (Spill::new()?, Reader::new(values), Vec::new());
    for chunk in ids {
        for id in chunk? {
            if id >= rows {
                return Err(ImportError::Input(format!(
                    "a dense tensor of {rows} rows needs each id below {rows} once, and the input has id {id}: import a sparse table, or pass --row-numbers"
                )));
            }
            row.clear();
            values.read(width as usize, &mut row)?;
            spill.write(id * width, &row)?;
        }
    }
    let mut at = 0;
    Ok(chunks::from_fn(move || {
        let count = (rows * width - at).min(CHUNK as u64);
        at += count;
        spill.read(at - count, count)
    }))
}

/// What [`count_distinct`] found.
#[derive(Debug, Default)]
pub(crate) struct Distinct {
    pub(crate) count: u64,
    /// An id that occurs more than once.
    pub(crate) repeated: Option<u64>,
}

/// Counts the distinct ones among `count` ids.
pub(crate) fn count_distinct(ids: Chunks<u64>, count: u64) -> Result<Distinct, ImportError> {
    let buckets = count.div_ceil(BUCKET_IDS).clamp(1, BUCKETS_MAX);
    let files = (0..buckets).map(|_| tempfile::tempfile().map(BufWriter::new));
    let mut files = files.collect::<Result<Vec<_>, _>>().map_err(spill_error)?;
    let mut found = Distinct::default();
    for chunk in ids {
        let mut chunk = chunk?;
        // This also keeps one frequent id from filling a bucket.
        found.repeated = found.repeated.or(remove_repeats(&mut chunk));
        for id in chunk {
            files[(key_of(0, id) % buckets) as usize].write_all(&id.to_le_bytes()).map_err(spill_error)?;
        }
    }
    for mut file in files {
        let mut bytes = Vec::new();
        file.rewind().and_then(|()| file.get_mut().read_to_end(&mut bytes)).map_err(spill_error)?;
        let mut ids: Vec<u64> = bytes.as_chunks().0.iter().map(|raw| u64::from_le_bytes(*raw)).collect();
        found.repeated = found.repeated.or(remove_repeats(&mut ids));
        found.count += ids.len() as u64;
    }
    Ok(found)
}

/// Returns one of the ids that repeated.
fn remove_repeats(ids: &mut Vec<u64>) -> Option<u64> {
    ids.sort_unstable();
    let repeated = ids.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0]);
    ids.dedup();
    repeated
}
