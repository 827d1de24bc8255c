//! Keys that a recent read did not find on disk. A pull of a new id thus spares its push the same search.
//!
//! Invariant: the disk has no row for a key in here. Rows reach the disk only from memory, so a key is forgotten when its
//! row leaves memory.

use crate::mutants::Mutant;

/// Room for this many reads of the largest size, because several workers are between pull and push.
const READS: usize = 8;
const KEYS_MAX: usize = 1 << 15;

/// Each key has one place, and displaces the key that was there.
#[derive(Debug, Default)]
pub(super) struct AbsentKeys(Vec<u64>);

impl AbsentKeys {
    pub(super) fn contains(&self, key: u64) -> bool {
        self.0.get(self.place(key)) == Some(&key)
    }

    pub(super) fn extend(&mut self, keys: &[u64]) {
        let wanted = (keys.len() * READS).min(KEYS_MAX);
        if wanted > self.0.len() {
            self.0 = (0..wanted.next_power_of_two()).map(vacant).collect();
        }
        for &key in keys {
            let place = self.place(key);
            self.0[place] = key;
        }
    }

    pub(super) fn remove(&mut self, key: u64) {
        if self.contains(key) && !Mutant::AbsenceKept.is_on() {
            let place = self.place(key);
            self.0[place] = vacant(place);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.capacity() * size_of::<u64>()
    }

    fn place(&self, key: u64) -> usize {
        key as usize & self.0.len().wrapping_sub(1)
    }
}

/// A key that belongs in another place.
fn vacant(place: usize) -> u64 {
    !(place as u64)
}
