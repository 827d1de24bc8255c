//! The RocksDB instances that a node has open, and their budget of file descriptors.
//!
//! Half of the budget is divided evenly among the instances. The other half is for the files that `locate` reads.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rocksdb::DB;

use super::ffi;

/// A node opens its stores one by one, and the first must leave descriptors for the others.
const SHARES_MIN: usize = 16;
/// RocksDB accepts no fewer.
const FILES_MIN: u32 = 20;
const FILES_MAX: u32 = 4096;

pub(super) struct OpenStores {
    all: Mutex<Vec<Weak<DB>>>,
    for_rocksdb: u32,
    pub(super) for_lookups: Descriptors,
}

impl OpenStores {
    pub(super) fn new(descriptors: u32) -> Self {
        let for_lookups = Descriptors(Arc::new(AtomicU32::new(descriptors / 2)));
        OpenStores { all: Mutex::default(), for_rocksdb: descriptors / 2, for_lookups }
    }

    pub(super) fn add(&self, db: &Arc<DB>) {
        self.all.lock().push(Arc::downgrade(db));
    }

    /// The files that each instance may keep open. It changes only when their number doubles or halves.
    pub(super) fn share(&self) -> u32 {
        let mut all = self.all.lock();
        all.retain(|db| db.strong_count() > 0);
        (self.for_rocksdb / all.len().max(SHARES_MIN).next_power_of_two() as u32).clamp(FILES_MIN, FILES_MAX)
    }

    pub(super) fn cancel_compactions(&self) {
        let all = Vec::from_iter(self.all.lock().iter().filter_map(Weak::upgrade));
        all.iter().for_each(|db| ffi::cancel_compactions(db));
    }
}

/// The number of descriptors that are left.
#[derive(Clone)]
pub(super) struct Descriptors(Arc<AtomicU32>);

/// The right to keep one file open.
pub(super) struct Permit(Arc<AtomicU32>);

impl Descriptors {
    pub(super) fn take(&self) -> Option<Permit> {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).ok()?;
        Some(Permit(Arc::clone(&self.0)))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}
