//! The doctor is called when a disk is damaged: whatever lies there, it says what it is or what is wrong with it.
//!
//! Not here: logs and stores as a whole (`evershard-storage`).

use evershard_formats::golden::package;
use evershard_formats::{bytes_or_damaged, frugal};
use evershard_storage::log::Entry;
use proptest::prelude::*;

use super::membership_in_words;
use super::{committed_in_words, describe, vote_in_words};

/// The golden files of everything that lies in a data directory.
fn golden() -> impl Strategy<Value = Vec<u8>> {
    let root = package(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut files = Vec::new();
    for folder in ["tests/golden", "raft/golden", "proto/golden"] {
        for file in std::fs::read_dir(root.join(folder)).expect("a folder of golden files") {
            files.push(std::fs::read(file.expect("a file").path()).expect("a golden file"));
        }
    }
    prop::sample::select(files)
}

proptest! {
    #[test]
    fn fuzz_doctor(bytes in bytes_or_damaged(golden()), kind in 0..5_u8, group in 0..2_u64) {
        for in_words in [vote_in_words, committed_in_words, membership_in_words] {
            let _words: String = frugal(bytes.len(), || in_words(&bytes));
        }
        let entry = Entry { index: 1, term: 1, leader: 1, kind, time_ms: 0, payload: bytes.into() };
        let words = frugal(entry.payload.len(), || describe(group, &entry));
        prop_assert!(!words.kind.is_empty());
    }
}
