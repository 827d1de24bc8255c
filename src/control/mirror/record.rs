//! The part of a job's record of local state that the meta group does not read.
//!
//! This is a stored format, shared with `python/evershard/_local_state/store.py`.

use std::cmp::Ordering;
use std::ops::Range;

use evershard_node::error::RequestError;
use evershard_proto::state_table::state_ids;
use evershard_proto::v1::ErrorKind;
use evershard_storage::mutants::Mutant;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// A state in the table: its run, clock, size and digest.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Stored(String, u64, u64, String);

impl Stored {
    pub(super) fn new<'a>(run: &str, clock: u64, parts: impl Iterator<Item = &'a [u8]>) -> Self {
        let key = format!("{run}/{clock}");
        let key = &key.as_bytes()[..key.len().min(blake2b_simd::KEYBYTES)];
        let (mut digest, mut size) = (blake2b_simd::Params::new().hash_length(16).key(key).to_state(), 0);
        for part in parts {
            digest.update(part);
            size += part.len() as u64;
        }
        Stored(run.to_owned(), clock, size, digest.finalize().to_hex().to_string())
    }

    pub(super) fn ids(&self, rank: u32) -> Range<u64> {
        let Stored(_, _, size, digest) = self;
        state_ids(rank, digest, *size)
    }
}

/// `run` has made the copies after the clock `since`, and `before` that of `since` itself.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Record {
    format: u32,
    run: String,
    since: u64,
    before: String,
    stored: Vec<Stored>,
}

impl Record {
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, RequestError> {
        let known = serde_json::from_slice(bytes).ok().filter(|it: &Record| (1..=3).contains(&it.format));
        known.ok_or_else(|| {
            RequestError::new(ErrorKind::Invalid, "the job's local state has an unknown format")
        })
    }

    pub(super) fn run_of(&self, clock: u64) -> Option<&str> {
        match clock.cmp(&self.since) {
            Ordering::Greater => Some(&self.run),
            Ordering::Equal => Some(&self.before),
            Ordering::Less => None,
        }
    }

    /// Whether a copy with this label is valid.
    pub(super) fn accepts(&self, run: &str, clock: u64) -> bool {
        self.run_of(clock) == Some(run) || Mutant::StaleMirrorStored.is_on()
    }

    fn valid(&self) -> impl Iterator<Item = &Stored> {
        self.stored.iter().filter(|Stored(run, clock, ..)| self.run_of(*clock) == Some(run.as_str()))
    }

    pub(super) fn clocks(&self) -> Vec<u64> {
        self.valid().map(|stored| stored.1).collect()
    }

    /// Adds a state, and returns those that a job at the clock `now` no longer needs.
    pub(super) fn add(&mut self, new: Stored, now: u64) -> Vec<Stored> {
        self.stored.push(new);
        self.stored.sort_by_key(|stored| stored.1);
        let first =
            self.stored.iter().map(|stored| stored.1).filter(|clock| *clock <= now).max().unwrap_or(now);
        self.stored.extract_if(.., |stored| stored.1 < first).collect()
    }

    pub(super) fn encode(&self) -> String {
        json!(self).to_string()
    }

    pub(super) fn index(&self, now: u64) -> String {
        json!({ "clock": now, "stored": Vec::from_iter(self.valid()) }).to_string()
    }
}

#[cfg(test)]
mod tests {
    use evershard_formats::bytes_or_damaged;
    use proptest::prelude::*;

    use super::*;

    const RECORD: &[u8] =
        br#"{"format":2,"run":"b","since":4,"before":"a","stored":[["a",4,9,"0123456789"]]}"#;

    #[test]
    fn a_state_stays_until_the_job_has_reached_a_newer_one() {
        let (mut record, at) =
            (Record::parse(RECORD).unwrap(), |clock| Stored::new("b", clock, [].into_iter()));
        assert_eq!([3, 4, 5].map(|clock| record.run_of(clock)), [None, Some("a"), Some("b")]);
        assert!(record.add(at(7), 6).is_empty());
        assert_eq!(record.add(at(6), 6)[0].ids(1), 0x10_1234_5600_0000..0x10_1234_5600_0001);
        assert_eq!(record.add(at(5), 6), [at(5)]);
        assert_eq!(Record::parse(record.encode().as_bytes()).unwrap().clocks(), [6, 7]);
    }

    proptest! {
        #[test]
        fn fuzz_mirror_record(bytes in bytes_or_damaged(Just(RECORD.to_vec()))) {
            for stored in Record::parse(&bytes).into_iter().flat_map(|record| record.stored) {
                let ids = stored.ids(4095);
                prop_assert!(ids.end - ids.start <= 1 << 24);
            }
        }
    }
}
