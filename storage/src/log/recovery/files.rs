//! Reads the segment files for recovery.
//!
//! Most of a long log is the bodies of large entries in segments that are proven to be synced. These cannot be torn, so a
//! restart skips them. Their checksums are verified when they are read (`reader`), as for damage that happens later. A
//! segment with anything irregular is read whole.

use std::collections::BTreeMap;

use super::scan::{self, Body, Scanned, SegmentScan};
use crate::disk::{Disk, DiskFile};
use crate::log::record::{HEADER_BYTES, RecordHeader, RecordKind, Seed};
use crate::log::segment::{
    HeaderCheck, Position, SEGMENT_HEADER_BYTES, check_header, file_name, known_version,
};
use crate::log::{LogError, LogOptions};

/// Smaller bodies share their pages with the headers.
const SKIPPED_BYTES_MIN: u32 = 8 << 10;
/// With more records than one per this many bytes, a single read of the segment is faster.
const BYTES_PER_RECORD_MIN: u64 = 4 << 10;
const RECORDS_ANYWAY: u64 = 256;
const THREADED_BYTES_MIN: u64 = 128 << 20;
/// Each of them holds a segment in memory.
const SCAN_THREADS: usize = 3;
const SKIM_THREADS: usize = 8;

type Scans = BTreeMap<u64, SegmentScan>;

/// Reads and verifies every byte.
pub(super) fn scan_all(options: &LogOptions, disk: &dyn Disk, numbers: &[u64]) -> Result<Scans, LogError> {
    in_parts(options, numbers, SCAN_THREADS, |part| {
        // One buffer serves all segments: faulting in fresh memory takes longer than the read.
        let mut buffer = Vec::new();
        part.iter().map(|&number| Ok((number, scan_file(options, disk, number, &mut buffer)?))).collect()
    })
}

/// As [`scan_all`], but skips what a restart does not need.
pub(super) fn scan_needed(options: &LogOptions, disk: &dyn Disk, numbers: &[u64]) -> Result<Scans, LogError> {
    let newest = usize::try_from(options.verified_bytes / options.segment_bytes).unwrap_or(usize::MAX);
    let (mut synced, newest) = numbers.split_at(numbers.len().saturating_sub(newest));
    let mut scans = scan_all(options, disk, newest)?;
    let proven = |scans: &Scans| scans.iter().filter_map(|(number, scan)| scan.proven(*number)).max();
    while let Some((&number, before)) = synced.split_last()
        && number >= proven(&scans).unwrap_or_default().segment
    {
        scans.extend(scan_all(options, disk, &[number])?);
        synced = before;
    }
    let skim_file = |&number: &u64| {
        let file = disk.open(&options.directory.join(file_name(number))).ok()?;
        Some((number, skim(number, &*file)?))
    };
    scans.extend(in_parts(options, synced, SKIM_THREADS, |part| {
        Ok(part.iter().filter_map(skim_file).collect())
    })?);
    let (skimmed, unread): (Vec<u64>, Vec<u64>) = synced.iter().partition(|n| scans.contains_key(n));
    scans.extend(scan_all(options, disk, &unread)?);
    let ends_elsewhere = |&segment: &u64| {
        let end = scans.get(&segment).map(|scan| Position { segment, offset: scan.end });
        scans.get(&(segment + 1)).and_then(SegmentScan::end_of_previous) != end
    };
    let irregular: Vec<u64> = skimmed.into_iter().filter(ends_elsewhere).collect();
    scans.extend(scan_all(options, disk, &irregular)?);
    Ok(scans)
}

/// Reads a long log on several threads.
fn in_parts(
    options: &LogOptions,
    numbers: &[u64],
    threads: usize,
    read: impl Fn(&[u64]) -> Result<Scans, LogError> + Sync,
) -> Result<Scans, LogError> {
    if (numbers.len() as u64) < THREADED_BYTES_MIN / options.segment_bytes
        || options.segment_bytes > 64 << 20
        || numbers.len() < 2
    {
        return read(numbers);
    }
    std::thread::scope(|scope| {
        let parts = numbers.chunks(numbers.len().div_ceil(threads));
        let threads: Vec<_> = parts.map(|part| scope.spawn(|| read(part))).collect();
        let mut scans = Scans::new();
        for thread in threads {
            scans.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(scans)
    })
}

fn scan_file(
    options: &LogOptions,
    disk: &dyn Disk,
    number: u64,
    buffer: &mut Vec<u8>,
) -> Result<SegmentScan, LogError> {
    let path = options.directory.join(file_name(number));
    // A batch may go beyond the segment's size.
    let read = disk.open(&path).and_then(|file| {
        let length = file.length()? as usize;
        buffer.reserve_exact(length.max(options.segment_bytes as usize).saturating_sub(buffer.len()));
        buffer.resize(length, 0);
        file.read_exact_at(buffer, 0)
    });
    read.map_err(LogError::io("read", &path))?;
    let scan = scan::scan(number, buffer);
    if let HeaderCheck::OtherVersion(found) = scan.header {
        return Err(LogError::UnsupportedVersion { path, found, known: known_version() });
    }
    Ok(scan)
}

/// Follows the headers up to the first place that has none. `None` if the segment should be read whole.
fn skim(number: u64, file: &dyn DiskFile) -> Option<SegmentScan> {
    let (seed, length) = (Seed::of_segment(number), file.length().ok()?);
    let read = |offset: u64, bytes: usize| {
        let mut buffer = vec![0; bytes];
        file.read_exact_at(&mut buffer, offset).ok().map(|()| buffer)
    };
    let header = check_header(&read(0, SEGMENT_HEADER_BYTES as usize)?, number);
    let (mut records, mut offset) = (Vec::new(), SEGMENT_HEADER_BYTES);
    while offset + HEADER_BYTES as u64 <= length
        && let Some(header) = RecordHeader::decode(seed, &read(offset, HEADER_BYTES)?)
    {
        let start = offset + HEADER_BYTES as u64;
        if start + u64::from(header.body_len) > length
            || records.len() as u64 > RECORDS_ANYWAY + offset / BYTES_PER_RECORD_MIN
        {
            return None;
        }
        let mut body = Vec::new();
        if header.kind != RecordKind::Entry || header.body_len < SKIPPED_BYTES_MIN {
            body = read(start, header.body_len as usize).filter(|body| header.is_body(seed, body))?;
        }
        records.push(Scanned { offset, header, body: Body::Good(scan::kept(&header, &body)) });
        offset += header.record_bytes();
    }
    let scan = SegmentScan { header, records, gaps: Vec::new(), end: offset };
    matches!(header, HeaderCheck::Good(_)).then_some(scan)
}
