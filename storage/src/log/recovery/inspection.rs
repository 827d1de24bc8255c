//! Looking at a log that nobody has open: what opening it would find, and every record there is. Nothing is changed.
//!
//! Invariants:
//! - what it says of groups and damage is what opening would say: both ask the same functions;
//! - one segment's bytes are in memory at a time.
//!
//! Not here: what a payload means; keeping others from opening the log meanwhile (the caller holds its lock).

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;

use bytes::Bytes;

use super::scan::{Body, SegmentScan};
use super::{Judged, Verdict, files, is_untouched, judge_files, torn_bytes};
use crate::disk::{Disk, read_whole};
use crate::log::floor::Floor;
use crate::log::record::{HEADER_BYTES, RecordHeader, RecordKind};
use crate::log::segment::{SEGMENT_HEADER_BYTES, file_name, parse_file_name};
use crate::log::{Entry, EntryId, GroupKey, LogError, LogOptions, QuarantineCause, Recovery};

/// What a log holds.
#[derive(Debug)]
pub struct LogInspection {
    /// What opening the log would find.
    pub recovery: Recovery,
    /// Its segments, the oldest first. Those that the next opening removes are not among them.
    pub segments: Vec<InspectedSegment>,
    /// Where the records that count end, by segment.
    ends: BTreeMap<u64, u64>,
}

/// A segment of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InspectedSegment {
    /// Unique in the log.
    pub number: u64,
    /// Its file.
    pub path: PathBuf,
    /// Bytes up to the end of its last record.
    pub bytes: u64,
    /// Records with a readable header.
    pub records: u64,
    /// Where the body of a record is not what was written. Whether anybody misses it, [`LogInspection::recovery`] says.
    pub bad_bodies: Vec<u64>,
    /// Where no record could be read, though there are some behind it.
    pub gaps: Vec<u64>,
}

/// A record as it lies in a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogRecord {
    /// The segment's number.
    pub segment: u64,
    /// Where in it.
    pub offset: u64,
    /// Whose it is; `None` when it is the log's own.
    pub key: Option<GroupKey>,
    /// What it says.
    pub content: RecordContent,
    /// It lies behind the end of the log: the next opening cuts it off, and nobody was told that it is there.
    pub is_torn: bool,
}

/// What a record says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordContent {
    /// A batch begins; all up to there was synced before it.
    Mark {
        /// The segment's number.
        segment: u64,
        /// Up to where in it.
        offset: u64,
    },
    /// An entry. `is_moved`: a copy of one that is in an older segment.
    Entry {
        /// With its payload.
        entry: Entry,
        /// See above.
        is_moved: bool,
    },
    /// The group's vote.
    Vote(Bytes),
    /// The group's commit position.
    Committed(Bytes),
    /// Entries from this index on are gone.
    Truncated {
        /// The first of them.
        from: u64,
    },
    /// Entries up to this one are gone.
    Purged(EntryId),
    /// The group exists.
    Created,
    /// The group is forgotten.
    Destroyed,
    /// The group is quarantined.
    Quarantined {
        /// Why.
        cause: QuarantineCause,
        /// The same in words.
        reason: String,
    },
    /// The group's quarantine is lifted.
    Released,
    /// Damage that has been turned into quarantines, in words.
    Settled(String),
    /// Its body is not what was written.
    Unreadable {
        /// An entry's index; `None` when it is no entry.
        entry: Option<u64>,
    },
}

impl LogInspection {
    /// Looks at the log in `options.directory`.
    ///
    /// # Errors
    /// [`LogError::Gone`] when there is none, [`LogError::UnsupportedVersion`], [`LogError::Io`]. Damage is no error.
    pub fn look(options: &LogOptions, disk: &dyn Disk) -> Result<Self, LogError> {
        let directory = &options.directory;
        let gone = || LogError::Gone { path: directory.clone() };
        if !disk.exists(directory).map_err(LogError::io("look for", directory))? {
            return Err(gone());
        }
        let names = disk.list(directory).map_err(LogError::io("list", directory))?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| parse_file_name(name)).collect();
        numbers.sort_unstable();
        let found = Floor::read(disk, directory)?;
        if numbers.is_empty() && is_untouched(&found) {
            return Err(gone());
        }
        let Judged { known, scans, verdict, groups, .. } =
            judge_files(options, found, &numbers, |numbers| files::scan_all(options, disk, numbers))?;
        let mut recovery = Recovery {
            torn_bytes: torn_bytes(&scans, &verdict),
            boot_changed: known.is_boot_changed,
            ..Recovery::default()
        };
        recovery.add(&groups);
        let segments = scans.iter().filter(|(number, _)| verdict.ends.contains_key(number));
        let segments = segments.map(|(&number, scan)| InspectedSegment::of(options, number, scan)).collect();
        let Verdict { damage, ends, .. } = verdict;
        recovery.damage = damage;
        Ok(LogInspection { recovery, segments, ends })
    }

    /// Calls `visit` with every record of every segment, in the order of the log, until it says to stop. Marks, and what is torn, are
    /// among them.
    ///
    /// # Errors
    /// [`LogError::Io`].
    pub fn records(
        &self,
        disk: &dyn Disk,
        mut visit: impl FnMut(LogRecord) -> ControlFlow<()>,
    ) -> Result<(), LogError> {
        for segment in &self.segments {
            let bytes = read_whole(disk, &segment.path, u64::MAX);
            let bytes = Bytes::from(bytes.map_err(LogError::io("read", &segment.path))?);
            let end = self.ends.get(&segment.number).copied().unwrap_or(0);
            for record in super::scan::scan(segment.number, &bytes).records {
                let (offset, header) = (record.offset, record.header);
                let content = match record.body {
                    Body::Good(_) => content(&header, body(&bytes, offset, &header)),
                    Body::Bad => RecordContent::Unreadable {
                        entry: (header.kind == RecordKind::Entry).then_some(header.index),
                    },
                };
                let is_ours = matches!(header.kind, RecordKind::Mark | RecordKind::Settled);
                let record = LogRecord {
                    segment: segment.number,
                    offset,
                    key: (!is_ours).then_some(header.key),
                    content,
                    is_torn: offset >= end,
                };
                if visit(record).is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

impl InspectedSegment {
    fn of(options: &LogOptions, number: u64, scan: &SegmentScan) -> Self {
        let bad = scan.records.iter().filter(|record| record.body == Body::Bad);
        InspectedSegment {
            number,
            path: options.directory.join(file_name(number)),
            bytes: scan.end.max(SEGMENT_HEADER_BYTES),
            records: scan.records.len() as u64,
            bad_bodies: bad.map(|record| record.offset).collect(),
            gaps: scan.gaps.clone(),
        }
    }
}

/// The body of a record that was scanned as good.
fn body(segment: &Bytes, offset: u64, header: &RecordHeader) -> Bytes {
    // Both fit: the scan has read the record out of these bytes.
    let start = offset as usize + HEADER_BYTES;
    segment.slice(start..start + header.body_len as usize)
}

fn content(header: &RecordHeader, body: Bytes) -> RecordContent {
    let text = || String::from_utf8_lossy(&body).into_owned();
    match header.kind {
        RecordKind::Mark => {
            let proven = header.proven();
            RecordContent::Mark { segment: proven.segment, offset: proven.offset }
        }
        RecordKind::Entry => RecordContent::Entry {
            entry: Entry {
                index: header.index,
                term: header.term,
                leader: header.leader,
                kind: header.entry_kind,
                time_ms: header.time_ms,
                payload: body,
            },
            is_moved: header.is_relocated,
        },
        RecordKind::Vote => RecordContent::Vote(body),
        RecordKind::Committed => RecordContent::Committed(body),
        RecordKind::Truncate => RecordContent::Truncated { from: header.index },
        RecordKind::Purge => {
            RecordContent::Purged(EntryId { index: header.index, term: header.term, leader: header.leader })
        }
        RecordKind::Create => RecordContent::Created,
        RecordKind::Destroy => RecordContent::Destroyed,
        RecordKind::Quarantine => RecordContent::Quarantined {
            cause: QuarantineCause::from_number(header.entry_kind),
            reason: text(),
        },
        RecordKind::Settled => RecordContent::Settled(text()),
        RecordKind::Release => RecordContent::Released,
    }
}
