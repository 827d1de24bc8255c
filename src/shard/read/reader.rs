//! Pulls.

use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use evershard_model::{KeyRange, RowRules, TableSchema};
use evershard_proto::key::id_of;
use evershard_proto::limits::PULL_REPLY_BYTES_MAX;
use evershard_proto::namespace::{DISCARDED, split};
use evershard_proto::precision::Precision;
use evershard_storage::table::{RowHeader, Table};

use super::{Marks, ReadError};
use crate::state::{Absent, Fetched, RowSet, Rows, Schemas, cold};

/// Keys read under one taking of the lock: long pulls let apply in between.
const KEYS_PER_LOCK: usize = 8 * Table::BATCH;

/// Reads a shard's rows; cheap to clone. Has no method that writes.
#[derive(Debug, Clone)]
pub struct Reader {
    pub(super) rows: Arc<Rows>,
}

/// What a pull's rows are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PullInfo {
    /// The log index that the rows reflect, all of them at least.
    pub index: u64,
    /// Values a row.
    pub dim: u32,
    /// How the table stores them.
    pub precision: Precision,
}

impl Reader {
    /// A reader of these rows.
    #[must_use]
    pub fn new(rows: Arc<Rows>) -> Self {
        Reader { rows }
    }

    /// Appends the weights of `keys` (8 little-endian bytes each), in their order, to `rows` as little-endian f32; and a
    /// byte a key to `marks` when given. A row that does not exist is
    /// computed by the table's initialiser, and not written. Each row is whole; rows of one pull may reflect different
    /// entries, none older than the answered index. Blocks on the disk for rows that are not in memory.
    ///
    /// # Errors
    /// [`ReadError`]; nothing was appended then.
    pub fn pull(
        &self,
        table: u32,
        keys: &[u8],
        mut marks: Option<&mut Marks>,
        rows: &mut BytesMut,
    ) -> Result<PullInfo, ReadError> {
        let lengths = (rows.len(), marks.as_ref().map_or(0, |marks| marks.len()));
        let (info, cold) = self.pull_resident(table, keys, marks.as_deref_mut(), rows)?;
        if let Some(cold) = cold {
            cold.read(marks.as_deref_mut(), rows).inspect_err(|_| {
                rows.truncate(lengths.0);
                if let Some(marks) = marks {
                    marks.truncate(lengths.1);
                }
            })?;
        }
        if info.precision.is_half() {
            let stored = rows.split_off(lengths.0);
            rows.put_slice(&info.precision.widen_rows(&stored, info.dim as usize));
        }
        Ok(info)
    }

    /// As [`Reader::pull`], without a look at the disk: what is missing is in the answer, to be read where that may block.
    /// The rows are as the table stores them ([`PullInfo::precision`]).
    ///
    /// # Errors
    /// [`ReadError`]; nothing was appended then.
    pub fn pull_resident(
        &self,
        table: u32,
        keys: &[u8],
        marks: Option<&mut Marks>,
        rows: &mut BytesMut,
    ) -> Result<(PullInfo, Option<ColdPull>), ReadError> {
        self.tables().pull(table, keys, marks, rows)
    }

    /// For pulls of several tables in a row.
    pub fn tables(&self) -> TablePulls<'_> {
        TablePulls {
            reader: self,
            schemas: self.rows.schemas(),
            pull: Pull::default(),
            values: Default::default(),
        }
    }

    /// The table's schema, if it is known here.
    #[must_use]
    pub fn schema(&self, table: u32) -> Option<Arc<TableSchema>> {
        self.rows.schemas().get(&table).cloned()
    }

    /// The last entry whose changes can be read.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.rows.applied()
    }

    /// Fails if a snapshot was installed or the table was dropped since the lock was last held.
    pub(super) fn ready_table<'a>(&self, set: &'a RowSet, table: u32) -> Result<&'a Table, ReadError> {
        if !self.rows.ready() {
            return Err(self.not_ready());
        }
        set.table(table).ok_or_else(|| ReadError::UnknownTable { shard: self.rows.scope().shard, table })
    }

    pub(super) fn not_ready(&self) -> ReadError {
        let shard = self.rows.scope().shard;
        if self.rows.are_given_up() {
            return ReadError::GivenUp { shard };
        }
        let (applied, complete_at) = (self.rows.applied(), self.rows.complete_at());
        ReadError::NotReady { shard, applied, complete_at }
    }

    pub fn check(&self, table: u32, keys: &[u8]) -> Result<Arc<TableSchema>, ReadError> {
        self.check_in(&self.rows.schemas(), table, keys).cloned()
    }

    fn check_in<'a>(
        &self,
        schemas: &'a Schemas,
        table: u32,
        keys: &[u8],
    ) -> Result<&'a Arc<TableSchema>, ReadError> {
        let scope = self.rows.scope();
        let shard = scope.shard;
        if !self.rows.ready() {
            return Err(self.not_ready());
        }
        // Readers of a run that was set aside must move on to the one that has its name now.
        let schema = schemas.get(&table).filter(|schema| split(schema.name()).0 != DISCARDED);
        let schema = schema.ok_or(ReadError::UnknownTable { shard, table })?;
        if !keys.len().is_multiple_of(8) {
            return Err(ReadError::KeyBytes { shard, table, bytes: keys.len() });
        }
        let count = keys.len() / 8;
        if count * schema.dim() as usize * 4 > PULL_REPLY_BYTES_MAX {
            let limit = PULL_REPLY_BYTES_MAX;
            return Err(ReadError::TooLarge { shard, table, keys: count, dim: schema.dim(), limit });
        }
        if scope.range != KeyRange::ALL
            && let Some(key) = keys_in(keys).find(|key| !scope.range.contains(*key))
        {
            return Err(ReadError::WrongRange {
                shard,
                table,
                id: id_of(table, key),
                key,
                range: scope.range,
            });
        }
        if let Some(layout) = schema.tensor() {
            let mut ids = keys_in(keys).map(|key| id_of(table, key));
            let blocks = layout.blocks();
            if let Some(block) = ids.find(|block| *block >= blocks) {
                let name = schema.name().to_owned();
                return Err(ReadError::OutOfRange { shard, table, name, block, blocks });
            }
        }
        Ok(schema)
    }
}

/// Pulls of one table after another, which share the schemas and their buffers.
pub struct TablePulls<'a> {
    reader: &'a Reader,
    schemas: Arc<Schemas>,
    pull: Pull,
    /// A new row as it is stored, and as f32.
    values: (Vec<f32>, Vec<f32>),
}

impl TablePulls<'_> {
    /// See [`Reader::pull_resident`]. Must not be called again after an error.
    pub fn pull(
        &mut self,
        table: u32,
        keys: &[u8],
        mut marks: Option<&mut Marks>,
        rows: &mut BytesMut,
    ) -> Result<(PullInfo, Option<ColdPull>), ReadError> {
        let TablePulls { reader, schemas, pull, values: (initial, wide) } = self;
        let schema = reader.check_in(schemas, table, keys)?;
        let dim = schema.shape().dim as usize;
        let start = rows.len();
        let marks_start = marks.as_ref().map_or(0, |marks| marks.len());
        rows.reserve(keys.len() / 8 * dim * 4);
        pull.done = 0;
        let mut index = None;
        for chunk in keys.chunks(KEYS_PER_LOCK * 8) {
            pull.keys.clear();
            pull.keys.extend(keys_in(chunk));
            let set = reader.rows.read();
            index.get_or_insert_with(|| reader.rows.applied());
            let found = reader.ready_table(&set, table).inspect_err(|_| {
                rows.truncate(start);
                if let Some(marks) = marks.as_deref_mut() {
                    marks.truncate(marks_start);
                }
            })?;
            if !found.is_whole() && pull.absent.is_none() {
                pull.absent = Some(Absent::new(&set, table));
            }
            pull.gather(found, schema.rules(), rows, marks.as_deref_mut());
        }
        for (position, key) in pull.initial.drain(..) {
            initial.resize(dim, 0.0);
            schema.fill_new_words(id_of(table, key), initial, wide);
            let at = start + position * dim * 4;
            write_floats(initial, &mut rows[at..at + dim * 4]);
        }
        let index = index.unwrap_or_else(|| reader.rows.applied());
        let info = PullInfo { index, dim: schema.dim(), precision: schema.precision() };
        let cold = pull.absent.take().filter(|absent| !absent.keys.is_empty()).map(|absent| ColdPull {
            rows: Arc::clone(&reader.rows),
            schema: Arc::clone(schema),
            absent,
            positions: std::mem::take(&mut pull.cold),
            start,
            marks_start,
        });
        Ok((info, cold))
    }
}

/// The rows of a pull that are not in memory.
#[derive(Debug)]
#[must_use = "these rows are still zeros"]
pub struct ColdPull {
    rows: Arc<Rows>,
    schema: Arc<TableSchema>,
    absent: Absent,
    /// Where in the pull each of the keys is.
    positions: Vec<usize>,
    /// Where the pull's rows and flags begin.
    start: usize,
    marks_start: usize,
}

impl ColdPull {
    /// Rows to read.
    #[must_use]
    pub fn len(&self) -> usize {
        self.absent.keys.len()
    }

    /// Never: there is no such pull without rows to read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.absent.keys.is_empty()
    }

    /// Whether one thread can have all of its reads in flight.
    #[must_use]
    pub fn is_batched(&self) -> bool {
        self.rows.store().reads_in_batches()
    }

    /// Reads the rows and puts them in their places in what the pull appended to; brings them to memory. Blocks on the disk.
    ///
    /// # Errors
    /// [`ReadError::Disk`], also when a snapshot was installed since; [`ReadError::UnknownTable`] when the table was dropped since. The rows
    /// are of no use then.
    pub fn read(self, marks: Option<&mut Marks>, rows: &mut BytesMut) -> Result<(), ReadError> {
        self.place(&self.fetch(0..self.len())?, marks, rows)
    }

    /// The first step of [`ColdPull::read`], for some of the keys. Several threads can each do a part.
    pub fn fetch(&self, part: Range<usize>) -> Result<Fetched, ReadError> {
        let (table, mut fetched) = (self.absent.table, Fetched::default());
        cold::fetch(&self.rows, table, self.schema.shape(), &self.absent.keys[part], &mut fetched)
            .map_err(|error| ReadError::Disk { table, reason: error.to_string() })?;
        Ok(fetched)
    }

    /// The second step, with the rows of all keys.
    pub fn place(
        &self,
        fetched: &Fetched,
        mut marks: Option<&mut Marks>,
        rows: &mut BytesMut,
    ) -> Result<(), ReadError> {
        let (table, shape) = (self.absent.table, self.schema.shape());
        let row_bytes = shape.dim as usize * 4;
        if !cold::are_those_of(&self.rows, &self.absent) {
            // While that is replayed, the store may have older rows than the pull's index says.
            let reason = "a snapshot was installed meanwhile".to_owned();
            return Err(ReadError::Disk { table, reason });
        }
        let Some(expired_below) = self.rows.read().table(table).map(|table| table.expired_below) else {
            // A flush may have taken its rows out of the store: that does not make them new ones.
            return Err(ReadError::UnknownTable { shard: self.rows.scope().shard, table });
        };
        // As it is now: where a table was cleared meanwhile, a flush may have taken a row's file away and uncovered an older one.
        let floor = self.rows.read().floor(table);
        let is_row = |header: RowHeader, floats: &[f32]| {
            header.is_live()
                && header.version >= floor
                && !self.schema.rules().is_expired(&floats[shape.notes_at()..], expired_below)
        };
        let mut found = fetched.iter().filter(|(_, header, floats)| is_row(*header, floats)).peekable();
        let (mut initial, mut wide) = (vec![0.0; shape.dim as usize], Vec::new());
        for (number, (key, position)) in self.absent.keys.iter().zip(&self.positions).enumerate() {
            let at = self.start + position * row_bytes;
            let place = &mut rows[at..at + row_bytes];
            match found.next_if(|(of, ..)| *of == number) {
                Some((_, header, floats)) => {
                    write_floats(&floats[..shape.dim as usize], place);
                    if let Some(marks) = marks.as_deref_mut() {
                        marks.found(self.marks_start + position, header.version);
                    }
                }
                None => {
                    self.schema.fill_new_words(id_of(table, *key), &mut initial, &mut wide);
                    write_floats(&initial, place);
                }
            }
        }
        drop(found);
        cold::take_in(&self.rows, &self.absent, fetched);
        Ok(())
    }
}

/// One pull under way.
#[derive(Default)]
struct Pull {
    /// Of the batch in hand.
    keys: Vec<u64>,
    /// Rows to compute: position in the pull, key.
    initial: Vec<(usize, u64)>,
    /// Positions of the rows to read from disk.
    cold: Vec<usize>,
    /// Their keys.
    absent: Option<Absent>,
    /// Keys read before this batch.
    done: usize,
}

impl Pull {
    fn gather(
        &mut self,
        table: &Table,
        rules: &RowRules,
        rows: &mut BytesMut,
        mut marks: Option<&mut Marks>,
    ) {
        let row_bytes = table.shape().dim as usize * 4;
        let Pull { keys, initial, cold, absent, done } = self;
        table.visit(keys, |position, row| {
            let is_absent = row.is_none();
            let row = row.filter(|row| row.is_live() && !rules.is_expired(row.notes(), table.expired_below));
            match (row, absent.as_mut()) {
                (Some(row), _) => put_floats(row.weights(), rows),
                (None, Some(absent)) if is_absent && table.may_be_on_disk(keys[position]) => {
                    absent.push(table, keys[position]);
                    cold.push(*done + position);
                    rows.put_bytes(0, row_bytes);
                }
                (None, _) => {
                    initial.push((*done + position, keys[position]));
                    rows.put_bytes(0, row_bytes);
                }
            }
            if let Some(marks) = marks.as_deref_mut() {
                marks.push(row);
            }
        });
        *done += keys.len();
    }
}

pub(super) fn keys_in(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes)
}

#[cfg(target_endian = "little")]
pub(super) fn put_floats(values: &[f32], out: &mut BytesMut) {
    // SAFETY: f32 has no padding, any of its bytes is a valid u8, u8 has no alignment, and the length is that of `values`;
    // on this target the bytes are little-endian already.
    let bytes = unsafe { std::slice::from_raw_parts(values.as_ptr().cast::<u8>(), size_of_val(values)) };
    out.put_slice(bytes);
}

#[cfg(not(target_endian = "little"))]
pub(super) fn put_floats(values: &[f32], out: &mut BytesMut) {
    for value in values {
        out.put_f32_le(*value);
    }
}

fn write_floats(values: &[f32], out: &mut [u8]) {
    for (raw, value) in out.as_chunks_mut().0.iter_mut().zip(values) {
        *raw = value.to_le_bytes();
    }
}
