//! The shard metadata as bytes, in a flush's record and in raft snapshots. A disk format: golden bytes in the tests. Its
//! checksum is that of the record around it.
//!
//! ```text
//! version u8 = 1 to 13 | clock_ms u64
//! sessions:  floor u64 | live: count u32, number u64 each, ascending
//!            count u32, each: number u64 | last u64 | checksum u32 (from version 11 on)
//!                             | results u8, each: code u8 (0 applied) | table u32 when code is not 0
//! schemas:   count u32, each: length u32 | TableDescription (protobuf)
//! dropped:   count u32, each: number u32 | index u64
//! steps:     count u32, each: job u64 | steps u64 | parts u32 | of u32 | index u64 (from version 2 on)
//! floors:    count u32, each: table u32 | index u64 (from version 3 on)
//! clocks:    count u32, each: table u32 | clock u64 (from version 3 on)
//! offsets:   count u32, each: table u32 | kind u8 (0 session, 1 job) | number u64 | offset u64 (version 5; behind present u8 in 6)
//! kept:      index u64 (version 4); present u8 | index u64 if present (from version 5 on)
//! split:     filled round u64 | frozen for u64 (from version 6 on)
//! prepared:  count u32, each: job u64 | ballot u64 | step u64 | of u32 | count u32, each: length u32 | body (from version 7 on)
//! ages:      count u32, each: table u32 | offset_ms i64 | ordered u8 | transplanted u8 (from version 8 on)
//!                             | expired below u64 (from version 11 on)
//! ancestry:  term u64 | forgotten u64 | count u32, each: history u64 | count u64 (from version 9 on)
//! holds:     count u32, each: table u32 | job u64 | rank u32 | epoch u64 | number u64 (from version 12 on)
//! outside:   count u32, each: table u32 | last outside write u64 (from version 13 on)
//! ```
//!
//! A state without steps and changed definitions is of version 1, and one where no table was cleared, none admits or evicts rows,
//! and no dense tensor was ever used, of version 2, as builds wrote it that knew none. It is of version 4 from the first cut on. All little-endian; everything in ascending order
//! of its numbers, so that equal states have
//! equal bytes. An empty input is the empty state (a replica before its first flush).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use evershard_model::optimizer::Arithmetic;
use evershard_model::{
    Hold, HoldTable, OutsideWrites, PreparedSum, Refusal, Session, SessionTable, StepAttempt, StepProgress,
    StepTable, TableSchema, Writer, refusal_kind,
};
use evershard_proto::v1;
use evershard_storage::mutants::Mutant;
use prost::Message;

use super::metadata::{Aging, ShardMetadata};
use super::metadata_reader::{Reader, ShardMetadataError};

const VERSION: u8 = 1;
/// With steps, or with definitions that were changed.
const VERSION_STEPS: u8 = 2;
/// With tables that were cleared, that admit or evict rows, or that are dense tensors, which earlier builds would take for
/// sparse tables.
const VERSION_NEWER_TABLES: u8 = 3;
/// Of a shard that was cut for a checkpoint: builds that know no cuts would forget what was removed since.
const VERSION_CUT: u8 = 4;
/// With relative clocks.
const VERSION_OFFSETS: u8 = 5;
/// Of a half of a split, or a shard that is frozen for one.
const VERSION_SPLIT: u8 = 6;
/// With the prepared sum of a step.
const VERSION_PREPARED: u8 = 7;
/// With tables whose rows age by their own time, or record when they were written.
const VERSION_AGES: u8 = 8;
/// With the ancestry of its cuts.
const VERSION_ANCESTRY: u8 = 9;
/// The same layout, of a shard with [`Arithmetic::LongRun`].
const VERSION_LONG_RUN: u8 = 10;
/// With the checksums of sessions and the bounds of expiry, of a shard with [`Arithmetic::Saturating`].
const VERSION_SATURATING: u8 = 11;
/// The same, while a table is held.
const VERSION_HOLDS: u8 = 12;
/// The same, of a shard that records outside writes.
const VERSION_OUTSIDE_WRITES: u8 = 13;

impl ShardMetadata {
    /// Whether the bytes are of a version that this build does not know.
    #[must_use]
    pub fn is_other_version(bytes: &[u8]) -> bool {
        bytes.first().is_some_and(|version| !(VERSION..=VERSION_OUTSIDE_WRITES).contains(version))
    }

    /// Lays out the state.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let sessions = if Mutant::SessionsLeftOut.is_on() { Vec::new() } else { self.sessions.sorted() };
        let mut bytes = BytesMut::with_capacity(64 + sessions.len() * 96);
        let version = self.version_needed(&sessions);
        bytes.put_u8(version);
        bytes.put_u64_le(self.clock_ms);
        bytes.put_u64_le(self.sessions.floor());
        bytes.put_u32_le(self.sessions.live().len() as u32);
        for number in self.sessions.live() {
            bytes.put_u64_le(number);
        }
        bytes.put_u32_le(sessions.len() as u32);
        for (number, session) in sessions {
            bytes.put_u64_le(number);
            bytes.put_u64_le(session.last);
            if version >= VERSION_SATURATING {
                bytes.put_u32_le(session.checksum);
            }
            bytes.put_u8(session.results.len() as u8);
            for result in &session.results {
                match result {
                    None => bytes.put_u8(0),
                    Some(refusal) => {
                        bytes.put_u8(refusal.kind as u8);
                        bytes.put_u32_le(refusal.table);
                    }
                }
            }
        }
        bytes.put_u32_le(self.schemas.len() as u32);
        for schema in self.schemas.values() {
            let description = schema.description().encode_to_vec();
            bytes.put_u32_le(description.len() as u32);
            bytes.put_slice(&description);
        }
        bytes.put_u32_le(self.dropped.len() as u32);
        for (number, index) in &self.dropped {
            bytes.put_u32_le(*number);
            bytes.put_u64_le(*index);
        }
        if version >= VERSION_STEPS {
            bytes.put_u32_le(self.steps.iter().len() as u32);
            for (job, progress) in self.steps.iter() {
                bytes.put_u64_le(job);
                bytes.put_u64_le(progress.steps);
                bytes.put_u32_le(progress.parts);
                bytes.put_u32_le(progress.of);
                bytes.put_u64_le(progress.index);
            }
        }
        if version >= VERSION_NEWER_TABLES {
            for numbers in [&self.floors, &self.clocks] {
                bytes.put_u32_le(numbers.len() as u32);
                for (table, number) in numbers {
                    bytes.put_u32_le(*table);
                    bytes.put_u64_le(*number);
                }
            }
        }
        if version >= VERSION_SPLIT {
            bytes.put_u8(self.clock_offsets.is_some().into());
        }
        if let Some(offsets) = &self.clock_offsets {
            bytes.put_u32_le(offsets.len() as u32);
            for (&(table, writer), &offset) in offsets {
                let (kind, number) = match writer {
                    Writer::Session(session) => (0, session),
                    Writer::Job(job) => (1, job),
                };
                bytes.put_u32_le(table);
                bytes.put_u8(kind);
                bytes.put_u64_le(number);
                bytes.put_u64_le(offset);
            }
        }
        if version >= VERSION_OFFSETS {
            bytes.put_u8(self.kept_above.is_some().into());
        }
        if let Some(index) = self.kept_above {
            bytes.put_u64_le(index);
        }
        if version >= VERSION_SPLIT {
            bytes.put_u64_le(self.filled_round);
            bytes.put_u64_le(self.frozen_for);
        }
        if version >= VERSION_PREPARED {
            put_prepared(&mut bytes, self.steps.prepared());
        }
        if version >= VERSION_AGES {
            bytes.put_u32_le(self.ages.len() as u32);
            for (table, aging) in &self.ages {
                bytes.put_u32_le(*table);
                bytes.put_i64_le(aging.offset_ms);
                bytes.put_slice(&[aging.is_ordered.into(), aging.is_transplanted.into()]);
                if version >= VERSION_SATURATING {
                    bytes.put_u64_le(aging.expired_below);
                }
            }
        }
        if version >= VERSION_ANCESTRY {
            bytes.put_u64_le(self.cut_term);
            bytes.put_u64_le(self.ancestry.forgotten);
            bytes.put_u32_le(self.ancestry.ends.len() as u32);
            for end in &self.ancestry.ends {
                bytes.put_u64_le(end.history);
                bytes.put_u64_le(end.count);
            }
        }
        if version >= VERSION_HOLDS {
            put_holds(&mut bytes, &self.holds);
        }
        if let Some(writes) = &self.outside_writes {
            bytes.put_u32_le(writes.iter().len() as u32);
            for (table, last) in writes.iter() {
                bytes.put_u32_le(table);
                bytes.put_u64_le(last);
            }
        }
        bytes.freeze()
    }

    /// The lowest version whose builds lose nothing of it. Of version 1 they would lose steps, and the version of a definition
    /// that was changed; of version 2 the floors of cleared tables, the rules of a table for its rows, and what a dense tensor is.
    fn version_needed(&self, sessions: &[(u64, &Session)]) -> u8 {
        let is_refused =
            |result: &Option<Refusal>| result.is_some_and(|refusal| refusal.kind.is_of_tensors());
        if self.outside_writes.is_some() {
            VERSION_OUTSIDE_WRITES
        } else if !self.holds.is_empty() {
            VERSION_HOLDS
        } else if self.arithmetic == Arithmetic::Saturating {
            VERSION_SATURATING
        } else if self.arithmetic == Arithmetic::LongRun {
            VERSION_LONG_RUN
        } else if !self.ancestry.ends.is_empty() {
            VERSION_ANCESTRY
        } else if !self.ages.is_empty() {
            VERSION_AGES
        } else if !self.steps.prepared().is_empty() {
            VERSION_PREPARED
        } else if self.filled_round != 0 || self.frozen_for != 0 {
            VERSION_SPLIT
        } else if self.clock_offsets.is_some() {
            VERSION_OFFSETS
        } else if self.kept_above.is_some() {
            VERSION_CUT
        } else if self.needs_newer_builds()
            || !self.clocks.is_empty()
            || !self.floors.is_empty()
            || sessions.iter().any(|(_, session)| session.results.iter().any(is_refused))
        {
            VERSION_NEWER_TABLES
        } else if !self.steps.is_empty() || self.schemas.values().any(|schema| schema.version() > 0) {
            VERSION_STEPS
        } else {
            VERSION
        }
    }

    /// Reads what [`ShardMetadata::encode`] laid out. Takes no memory by a declared length.
    ///
    /// # Errors
    /// [`ShardMetadataError`] saying what is wrong and where.
    pub fn decode(bytes: &[u8]) -> Result<Self, ShardMetadataError> {
        if bytes.is_empty() {
            return Ok(ShardMetadata::default());
        }
        let mut reader = Reader { rest: bytes, all: bytes.len() };
        let version = reader.u8()?;
        if Self::is_other_version(bytes) {
            return Err(reader.error(format!("version {version} is of another build")));
        }
        let clock_ms = reader.u64()?;
        let sessions = reader.sessions(version)?;
        let mut schemas = BTreeMap::new();
        for _ in 0..reader.u32()? {
            let schema = reader.schema()?;
            schemas.insert(schema.number(), Arc::new(schema));
        }
        let mut dropped = BTreeMap::new();
        for _ in 0..reader.u32()? {
            dropped.insert(reader.u32()?, reader.u64()?);
        }
        let steps = if version >= VERSION_STEPS { reader.steps()? } else { StepTable::default() };
        let (mut floors, mut clocks) = (BTreeMap::new(), BTreeMap::new());
        if version >= VERSION_NEWER_TABLES {
            for numbers in [&mut floors, &mut clocks] {
                for _ in 0..reader.u32()? {
                    numbers.insert(reader.u32()?, reader.u64()?);
                }
            }
        }
        let has_offsets = if version >= VERSION_SPLIT { reader.flag()? } else { version == VERSION_OFFSETS };
        let clock_offsets = has_offsets.then(|| reader.clock_offsets()).transpose()?;
        let is_cut = if version >= VERSION_OFFSETS { reader.flag()? } else { version == VERSION_CUT };
        let kept_above = if is_cut { Some(reader.u64()?) } else { None };
        let (filled_round, frozen_for) =
            if version >= VERSION_SPLIT { (reader.u64()?, reader.u64()?) } else { (0, 0) };
        let steps = if version >= VERSION_PREPARED { steps.with_prepared(reader.prepared()?) } else { steps };
        let ages = if version >= VERSION_AGES { reader.ages(version)? } else { BTreeMap::new() };
        for (table, aging) in &ages {
            if let Some(schema) = schemas.get_mut(table) {
                *schema = Arc::new(TableSchema::clone(schema).ordered(aging.is_ordered));
            }
        }
        let (cut_term, ancestry) = if version >= VERSION_ANCESTRY {
            (reader.u64()?, reader.ancestry()?)
        } else {
            Default::default()
        };
        let holds = if version >= VERSION_HOLDS { reader.holds()? } else { HoldTable::default() };
        let outside_writes =
            (version >= VERSION_OUTSIDE_WRITES).then(|| reader.outside_writes()).transpose()?;
        if !reader.rest.is_empty() {
            return Err(reader.error("bytes after the end"));
        }
        let schemas = Arc::new(schemas);
        let state = ShardMetadata {
            sessions,
            schemas,
            dropped,
            clock_ms,
            steps,
            floors,
            clocks,
            kept_above,
            clock_offsets,
            filled_round,
            frozen_for,
            ages,
            ancestry,
            cut_term,
            holds: Arc::new(holds),
            outside_writes,
            arithmetic: match version {
                VERSION_SATURATING.. => Arithmetic::Saturating,
                VERSION_LONG_RUN => Arithmetic::LongRun,
                _ => Arithmetic::Plain,
            },
        };
        let needed = state.version_needed(&state.sessions.sorted());
        if version != needed {
            return Err(
                reader.error(format!("encoded as version {version}, but its contents need version {needed}"))
            );
        }
        Ok(state)
    }
}

fn put_prepared(bytes: &mut BytesMut, prepared: &BTreeMap<u64, PreparedSum>) {
    bytes.put_u32_le(prepared.len() as u32);
    for (job, sum) in prepared {
        bytes.put_u64_le(*job);
        bytes.put_u64_le(sum.attempt.ballot);
        bytes.put_u64_le(sum.attempt.step);
        bytes.put_u32_le(sum.of);
        bytes.put_u32_le(sum.parts.len() as u32);
        for body in &sum.parts {
            bytes.put_u32_le(body.len() as u32);
            bytes.put_slice(body);
        }
    }
}

fn put_holds(bytes: &mut BytesMut, holds: &HoldTable) {
    bytes.put_u32_le(holds.iter().len() as u32);
    for (table, hold) in holds.iter() {
        bytes.put_u32_le(table);
        bytes.put_u64_le(hold.job);
        bytes.put_u32_le(hold.rank);
        bytes.put_u64_le(hold.epoch);
        bytes.put_u64_le(hold.number);
    }
}

impl Reader<'_> {
    fn clock_offsets(&mut self) -> Result<BTreeMap<(u32, Writer), u64>, ShardMetadataError> {
        let mut offsets = BTreeMap::new();
        for _ in 0..self.u32()? {
            let (table, is_job, number) = (self.u32()?, self.flag()?, self.u64()?);
            let writer = if is_job { Writer::Job(number) } else { Writer::Session(number) };
            offsets.insert((table, writer), self.u64()?);
        }
        Ok(offsets)
    }

    fn ages(&mut self, version: u8) -> Result<BTreeMap<u32, Aging>, ShardMetadataError> {
        let mut ages = BTreeMap::new();
        for _ in 0..self.u32()? {
            let (table, offset_ms) = (self.u32()?, self.u64()?.cast_signed());
            let is_ordered = self.flag()?;
            let is_transplanted = self.flag()?;
            let expired_below = if version >= VERSION_SATURATING { self.u64()? } else { 0 };
            ages.insert(table, Aging { offset_ms, is_ordered, is_transplanted, expired_below });
        }
        Ok(ages)
    }

    fn holds(&mut self) -> Result<HoldTable, ShardMetadataError> {
        let hold = |reader: &mut Self| {
            let table = reader.u32()?;
            Ok((
                table,
                Hold { job: reader.u64()?, rank: reader.u32()?, epoch: reader.u64()?, number: reader.u64()? },
            ))
        };
        (0..self.u32()?).map(|_| hold(self)).collect()
    }

    fn outside_writes(&mut self) -> Result<OutsideWrites, ShardMetadataError> {
        (0..self.u32()?).map(|_| Ok((self.u32()?, self.u64()?))).collect()
    }

    fn ancestry(&mut self) -> Result<v1::Ancestry, ShardMetadataError> {
        let (forgotten, mut ends) = (self.u64()?, Vec::new());
        for _ in 0..self.u32()? {
            ends.push(v1::HistoryPoint { history: self.u64()?, count: self.u64()? });
        }
        Ok(v1::Ancestry { ends, forgotten })
    }

    fn sessions(&mut self, version: u8) -> Result<SessionTable, ShardMetadataError> {
        let floor = self.u64()?;
        let mut live = Vec::new();
        for _ in 0..self.u32()? {
            live.push(self.u64()?);
        }
        let mut sessions = Vec::new();
        for _ in 0..self.u32()? {
            let number = self.u64()?;
            let last = self.u64()?;
            let checksum = if version >= VERSION_SATURATING { self.u32()? } else { 0 };
            let mut results = VecDeque::new();
            for _ in 0..self.u8()? {
                results.push_back(self.result()?);
            }
            sessions.push((number, Session { last, results, checksum }));
        }
        Ok(SessionTable::restore(floor, live, sessions))
    }

    fn steps(&mut self) -> Result<StepTable, ShardMetadataError> {
        let mut jobs = BTreeMap::new();
        for _ in 0..self.u32()? {
            let job = self.u64()?;
            let (steps, parts, of) = (self.u64()?, self.u32()?, self.u32()?);
            jobs.insert(job, StepProgress { steps, parts, of, index: self.u64()? });
        }
        Ok(StepTable::restore(jobs))
    }

    fn prepared(&mut self) -> Result<BTreeMap<u64, PreparedSum>, ShardMetadataError> {
        let mut prepared = BTreeMap::new();
        for _ in 0..self.u32()? {
            let (job, attempt) = (self.u64()?, StepAttempt { ballot: self.u64()?, step: self.u64()? });
            let (of, mut parts) = (self.u32()?, Vec::new());
            for _ in 0..self.u32()? {
                let length = self.u32()? as usize;
                parts.push(Bytes::copy_from_slice(self.take(length)?));
            }
            prepared.insert(job, PreparedSum { attempt, of, parts });
        }
        Ok(prepared)
    }

    fn result(&mut self) -> Result<Option<Refusal>, ShardMetadataError> {
        match self.u8()? {
            0 => Ok(None),
            code => {
                let kind =
                    refusal_kind(code).ok_or_else(|| self.error(format!("unknown result code {code}")))?;
                Ok(Some(Refusal { kind, table: self.u32()? }))
            }
        }
    }

    fn schema(&mut self) -> Result<TableSchema, ShardMetadataError> {
        let length = self.u32()? as usize;
        let description = v1::TableDescription::decode(self.take(length)?)
            .map_err(|error| self.error(format!("schema: {error}")))?;
        TableSchema::from_description(&description).map_err(|error| self.error(format!("schema: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use evershard_formats::golden::server_golden;
    use evershard_formats::{bytes_or_damaged, frugal};
    use evershard_model::RefusalKind;
    use proptest::prelude::*;

    use super::*;

    fn sample() -> ShardMetadata {
        let mut state = ShardMetadata { clock_ms: 1_234_567, ..ShardMetadata::default() };
        state.sessions.expire(5, &[3]);
        state.sessions.record(3, 1, None);
        state.sessions.record(3, 2, Some(Refusal { kind: RefusalKind::WrongDim, table: 9 }));
        state.sessions.record(u64::MAX, 1, None);
        let definition = v1::TableDefinition { name: "items".into(), dim: 2, ..Default::default() };
        let schema = TableSchema::new(9, &definition).expect("valid");
        Arc::make_mut(&mut state.schemas).insert(9, Arc::new(schema));
        state.dropped.insert(4, 77);
        state
    }

    fn sample_with_steps() -> ShardMetadata {
        let mut state = sample();
        state.steps.record(3, 41, 0, 1, 70);
        state.steps.record(8, 5, 0, 3, 76);
        state
    }

    fn sample_with_tensor() -> ShardMetadata {
        let mut state = sample_with_steps();
        let tensor = Some(v1::TensorDefinition { shape: vec![300, 100], dtype: 2 });
        let definition = v1::TableDefinition {
            name: "net.weight".into(),
            kind: v1::TableKind::Dense.into(),
            dim: 16_384,
            tensor,
            ..Default::default()
        };
        let schema = TableSchema::new(8, &definition).expect("valid");
        Arc::make_mut(&mut state.schemas).insert(8, Arc::new(schema));
        state
    }

    #[test]
    fn round_trips() {
        let mut changed = sample();
        let description = v1::TableDescription { definition_version: 3, ..changed.schemas[&9].description() };
        let schema = TableSchema::from_description(&description).expect("valid");
        Arc::make_mut(&mut changed.schemas).insert(9, Arc::new(schema));
        assert_eq!(
            changed.encode()[0],
            VERSION_STEPS,
            "builds that know no versions of definitions must not read it"
        );
        let cleared = ShardMetadata { floors: [(9, 5), (2, u64::MAX)].into(), ..sample() };
        let mut refused = sample();
        refused.sessions.record(3, 3, Some(Refusal { kind: RefusalKind::OutOfRange, table: 8 }));
        assert_eq!(refused.encode()[0], VERSION_NEWER_TABLES, "the tensor may be dropped meanwhile");
        let (tensor, rules) = (sample_with_tensor(), sample_with_rules());
        let uncut = ShardMetadata { kept_above: None, ..sample_with_offsets() };
        assert_eq!(ShardMetadata::decode(&uncut.encode()), Ok(uncut));
        let cut = ShardMetadata { kept_above: Some(0), ..sample() };
        for state in [
            sample(),
            sample_with_steps(),
            rules,
            tensor,
            changed,
            refused,
            cleared,
            cut,
            ShardMetadata::default(),
        ] {
            assert_eq!(ShardMetadata::decode(&state.encode()), Ok(state));
        }
        assert_eq!(ShardMetadata::decode(&[]), Ok(ShardMetadata::default()));
    }

    #[test]
    fn golden_bytes_never_change() {
        let hex: String = sample().encode().iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, GOLDEN);
    }

    const GOLDEN: &str = "0187d612000000000005000000000000000100000003000000000000000200000003000000000000000200\
        00000000000002000309000000ffffffffffffffff01000000000000000100010000000d000000080912090a056974656d731802\
        01000000040000004d00000000000000";

    #[test]
    fn every_truncation_and_extension_is_refused() {
        let bytes = sample().encode();
        for length in 1..bytes.len() {
            assert!(ShardMetadata::decode(&bytes[..length]).is_err(), "{length}");
        }
        let mut longer = bytes.to_vec();
        longer.push(0);
        assert!(ShardMetadata::decode(&longer).is_err());
        let mut newer = bytes.to_vec();
        newer[0] = VERSION_OUTSIDE_WRITES + 1;
        assert!(
            ShardMetadata::decode(&newer).expect_err("another version").to_string().contains("another build")
        );
    }

    fn sample_with_rules() -> ShardMetadata {
        let mut state = sample_with_steps();
        let eviction = Some(v1::Eviction { steps_to_live: 5, ..Default::default() });
        let admission = Some(v1::Admission { filter_freq: 3, admit_probability: 0.5, seed: 8 });
        let name = "users".to_owned();
        let definition = v1::TableDefinition { name, dim: 2, admission, eviction, ..Default::default() };
        let schema = TableSchema::new(10, &definition).expect("valid");
        Arc::make_mut(&mut state.schemas).insert(10, Arc::new(schema));
        state.clocks.insert(10, 99);
        state.floors.insert(9, 71);
        state
    }

    fn sample_with_offsets() -> ShardMetadata {
        let offsets = [((10, Writer::Session(4)), 90), ((10, Writer::Job(2)), 7)];
        ShardMetadata { clock_offsets: Some(offsets.into()), ..sample_with_cut() }
    }

    fn sample_of_split() -> ShardMetadata {
        ShardMetadata { filled_round: u64::MAX, frozen_for: 9, ..sample_with_offsets() }
    }

    fn sample_with_prepared() -> ShardMetadata {
        let mut state = sample_with_steps();
        for (job, of, body) in [(3, 1, "whole"), (4, 2, "half")] {
            let part = v1::PreparedPart { part: 0, of, body: body.into() };
            assert!(state.steps.prepare(job, StepAttempt { ballot: 6, step: 42 }, part));
        }
        state
    }

    #[test]
    fn version_7_is_stable() {
        let bytes = server_golden("small-state-7.bin", &sample_with_prepared().encode());
        assert_eq!(ShardMetadata::decode(&bytes), Ok(sample_with_prepared()));
    }

    #[test]
    fn version_6_is_stable() {
        let bytes = server_golden("small-state-6.bin", &sample_of_split().encode());
        assert_eq!(ShardMetadata::decode(&bytes), Ok(sample_of_split()));
        let bare = ShardMetadata { filled_round: 1, ..ShardMetadata::default() };
        assert_eq!(ShardMetadata::decode(&bare.encode()), Ok(bare));
    }

    fn sample_with_ages() -> ShardMetadata {
        let mut state = sample_of_split();
        let ordered = TableSchema::clone(&state.schemas[&10]).ordered(true);
        Arc::make_mut(&mut state.schemas).insert(10, Arc::new(ordered));
        state
            .ages
            .insert(9, Aging { offset_ms: 5, is_ordered: false, is_transplanted: true, expired_below: 0 });
        state.ages.insert(
            10,
            Aging { offset_ms: -86_400_000, is_ordered: true, is_transplanted: false, expired_below: 0 },
        );
        state
    }

    fn sample_with_holds() -> ShardMetadata {
        let holds = [(9, Hold { job: 3, rank: 1, epoch: 4, number: 5 })].into_iter().collect();
        ShardMetadata { arithmetic: Arithmetic::Saturating, holds: Arc::new(holds), ..sample_with_ages() }
    }

    fn sample_with_outside_writes() -> ShardMetadata {
        ShardMetadata { outside_writes: Some([(9, 1_234_567)].into_iter().collect()), ..sample_with_holds() }
    }

    #[test]
    fn version_13_is_stable() {
        let bytes = server_golden("small-state-13.bin", &sample_with_outside_writes().encode());
        assert_eq!(ShardMetadata::decode(&bytes), Ok(sample_with_outside_writes()));
    }

    #[test]
    fn version_12_is_stable() {
        let bytes = server_golden("small-state-12.bin", &sample_with_holds().encode());
        assert_eq!(ShardMetadata::decode(&bytes), Ok(sample_with_holds()));
    }

    #[test]
    fn version_11_is_stable() {
        let mut state = ShardMetadata { arithmetic: Arithmetic::Saturating, ..sample_with_ages() };
        state.sessions.record_checksum(3, 0xc0ff_ee00);
        state.ages.entry(9).or_default().expired_below = 77;
        assert_eq!(ShardMetadata::decode(&server_golden("small-state-11.bin", &state.encode())), Ok(state));
    }

    #[test]
    fn version_10_is_stable() {
        let state = ShardMetadata { arithmetic: Arithmetic::LongRun, ..sample_with_ages() };
        assert_eq!(ShardMetadata::decode(&server_golden("small-state-10.bin", &state.encode())), Ok(state));
    }

    #[test]
    fn version_9_is_stable() {
        let mut state = sample_with_ages();
        for (term, checkpoint) in [(1, 70), (1, 71), (2, 72)] {
            state.record_cut(term, checkpoint);
        }
        assert_eq!(
            Vec::from_iter(state.ancestry.ends.iter().map(|end| (end.history, end.count))),
            [(70, 2), (72, 3)]
        );
        assert_eq!(ShardMetadata::decode(&server_golden("small-state-9.bin", &state.encode())), Ok(state));
    }

    #[test]
    fn version_8_is_stable() {
        let bytes = server_golden("small-state-8.bin", &sample_with_ages().encode());
        assert_eq!(ShardMetadata::decode(&bytes), Ok(sample_with_ages()));
    }

    #[test]
    fn version_5_is_stable() {
        let bytes = server_golden("small-state-5.bin", &sample_with_offsets().encode());
        assert_eq!(ShardMetadata::decode(&bytes), Ok(sample_with_offsets()));
    }

    fn sample_with_cut() -> ShardMetadata {
        ShardMetadata { kept_above: Some(72), ..sample_with_rules() }
    }

    #[test]
    fn version_4_stays_as_it_is() {
        let bytes = server_golden("small-state-4.bin", &sample_with_cut().encode());
        assert_eq!(ShardMetadata::decode(&bytes), Ok(sample_with_cut()));
    }

    #[test]
    fn version_3_stays_as_it_is() {
        let bytes = server_golden("small-state-3.bin", &sample_with_rules().encode());
        assert_eq!(ShardMetadata::decode(&bytes), Ok(sample_with_rules()));
    }

    #[test]
    fn version_2_stays_as_it_is() {
        let bytes = server_golden("small-state-2.bin", &sample_with_steps().encode());
        assert_eq!(ShardMetadata::decode(&bytes), Ok(sample_with_steps()));
    }

    #[test]
    fn version_1_stays_as_it_is() {
        let bytes = server_golden("small-state-1.bin", &sample().encode());
        assert_eq!(ShardMetadata::decode(&bytes), Ok(sample()));
    }

    proptest! {
        #[test]
        fn fuzz_small_state(bytes in bytes_or_damaged(prop_oneof![
            Just(sample().encode().to_vec()),
            Just(sample_with_steps().encode().to_vec()),
            Just(sample_with_rules().encode().to_vec()),
            Just(sample_with_tensor().encode().to_vec()),
            Just(sample_with_offsets().encode().to_vec()),
            Just(sample_of_split().encode().to_vec()),
            Just(sample_with_prepared().encode().to_vec()),
            Just(sample_with_cut().encode().to_vec()),
            Just(sample_with_ages().encode().to_vec()),
            Just(sample_with_holds().encode().to_vec()),
            Just(sample_with_outside_writes().encode().to_vec()),
        ])) {
            if let Ok(state) = frugal(bytes.len(), || ShardMetadata::decode(&bytes)) {
                // What is read as a state can be written, and is the same then.
                prop_assert_eq!(ShardMetadata::decode(&state.encode()), Ok(state));
            }
        }
    }
}
