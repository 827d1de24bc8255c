//! Reads the rows of a shard's pull that are in memory, and makes the reply.

use bytes::BytesMut;
use evershard_proto::limits::PULL_REPLY_BYTES_MAX;
use evershard_proto::precision::Precision;
use evershard_proto::v1::{ErrorKind, ShardPull, ShardRows};
use evershard_shard::read::{ColdPull, Marks, PullInfo, ReadError, Reader};
use evershard_shard::state::Fetched;
use evershard_storage::mutants::Mutant;

use super::RequestError;

/// Refuses sections that do not fit together. Stray bytes after the last key are left to the reader, which names the table.
pub(super) fn check_sections(pull: &ShardPull) -> Result<(), RequestError> {
    let refuse = |kind, what: &str| Err(RequestError::new(kind, what).in_group(pull.group));
    let (sections, keys) =
        (pull.tables.len(), pull.counts.iter().map(|count| u64::from(*count)).sum::<u64>());
    if pull.counts.len() != sections || ![0, sections].contains(&pull.newer_than.len()) {
        return refuse(ErrorKind::LengthMismatch, "a pull's tables, counts and newer_than differ in length");
    }
    if keys != pull.keys.len() as u64 / 8 {
        let what =
            format!("a pull's sections have {keys} keys, but it has {} bytes of keys", pull.keys.len());
        return refuse(ErrorKind::LengthMismatch, &what);
    }
    if u8::from(pull.want_exists) + u8::from(!pull.newer_than.is_empty()) + u8::from(pull.wants_records) > 1 {
        return refuse(
            ErrorKind::Invalid,
            "a pull has only one of want_exists, newer_than and wants_records",
        );
    }
    Ok(())
}

/// A pull whose rows in memory were read.
pub(super) struct ResidentRead {
    pull: ShardPull,
    index: u64,
    sections: Vec<PullInfo>,
    rows: BytesMut,
    marks: Option<Marks>,
    /// The rows that are not in memory, and the section of each such pull.
    cold: Vec<ColdPull>,
    cold_sections: Vec<usize>,
}

impl ResidentRead {
    /// `pull` has passed [`check_sections`], and asks for `bytes` of rows.
    pub(super) fn of(reader: &Reader, pull: ShardPull, bytes: usize) -> Result<Self, RequestError> {
        let sections = pull.tables.len();
        // A single section has this limit in the reader.
        if bytes > PULL_REPLY_BYTES_MAX && sections > 1 {
            let what =
                format!("a pull asks for {bytes} bytes of rows, and the limit is {PULL_REPLY_BYTES_MAX}");
            return Err(RequestError::new(ErrorKind::TooLarge, what).in_group(pull.group));
        }
        let mut read = ResidentRead {
            index: reader.applied(),
            sections: Vec::with_capacity(sections),
            rows: BytesMut::with_capacity(bytes.min(PULL_REPLY_BYTES_MAX)),
            marks: (pull.want_exists || !pull.newer_than.is_empty()).then(Marks::exists),
            cold: Vec::new(),
            cold_sections: Vec::new(),
            pull,
        };
        let (mut tables, mut start) = (reader.tables(), 0);
        for section in 0..sections {
            read.choose_marks(section);
            let ShardPull { group, tables: numbers, counts, keys, .. } = &read.pull;
            let end = if section + 1 == sections { keys.len() } else { start + counts[section] as usize * 8 };
            let found = tables.pull(numbers[section], &keys[start..end], read.marks.as_mut(), &mut read.rows);
            let (info, cold) = found.map_err(|error| read_error(*group, &error))?;
            read.index = if section == 0 { info.index } else { read.index.min(info.index) };
            read.sections.push(info);
            if let Some(cold) = cold {
                read.cold.push(cold);
                read.cold_sections.push(section);
            }
            start = end;
        }
        Ok(read)
    }

    fn choose_marks(&mut self, section: usize) {
        let section = if Mutant::SectionsShareIndex.is_on() { 0 } else { section };
        if let Some((marks, index)) = self.marks.as_mut().zip(self.pull.newer_than.get(section)) {
            marks.mark_newer_than(*index, self.pull.absent_is_newer);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.rows.len()
    }

    /// What is still to be fetched and given to [`ResidentRead::place`].
    pub(super) fn take_cold(&mut self) -> Vec<ColdPull> {
        std::mem::take(&mut self.cold)
    }

    pub(super) fn place(&mut self, cold: &[ColdPull], fetched: &[Fetched]) -> Result<(), ReadError> {
        for (at, (cold, fetched)) in cold.iter().zip(fetched).enumerate() {
            self.choose_marks(self.cold_sections[at]);
            cold.place(fetched, self.marks.as_mut(), &mut self.rows)?;
        }
        Ok(())
    }

    pub(super) fn reply(mut self, accepts_half: bool) -> ShardRows {
        let marks = self.marks.take().map(|marks| marks.into_bytes().freeze()).unwrap_or_default();
        if !self.pull.newer_than.is_empty() {
            self.keep_marked(&marks);
        }
        let rows = match &mut self.sections[..] {
            // Only a request for one table can ask for this.
            [only] if only.precision.is_half() && !accepts_half => {
                let stored = std::mem::replace(&mut only.precision, Precision::F32);
                stored.widen_rows(&self.rows, only.dim as usize).into()
            }
            _ => self.rows.freeze(),
        };
        let encodings = self.sections.iter().map(|section| section.precision.dtype().into()).collect();
        ShardRows {
            index: self.index,
            rows_crc32: crc32fast::hash(&rows),
            rows,
            marks,
            encodings,
            ..ShardRows::default()
        }
    }

    fn keep_marked(&mut self, marks: &[u8]) {
        let (mut marks, mut from, mut to) = (marks.iter(), 0, 0);
        for (section, count) in self.sections.iter().zip(&self.pull.counts) {
            let row_bytes = section.precision.words(section.dim as usize) * 4;
            for mark in marks.by_ref().take(*count as usize) {
                if *mark != 0 {
                    self.rows.copy_within(from..from + row_bytes, to);
                    to += row_bytes;
                }
                from += row_bytes;
            }
        }
        self.rows.truncate(to);
    }
}

pub(super) fn read_error(group: u64, error: &ReadError) -> RequestError {
    let error = RequestError::from(error.detail()).in_group(group);
    if error.kind() == ErrorKind::Unavailable { error.retry_soon() } else { error }
}
