//! What the process has of the allocator: the log's cache, requests, and what RocksDB takes.
//!
//! Not here: which allocator that is (`main.rs`), and what is mapped past it: rows and their index (the budget knows them), the program.

use tikv_jemalloc_ctl::{epoch, stats};

/// Bytes as the allocator counts them. The difference is what it keeps for the next to ask, or cannot give back because a piece of a page is
/// in use.
#[derive(Clone, Copy, Debug)]
pub struct Allocated {
    /// In use.
    pub used: usize,
    /// In memory.
    pub resident: usize,
}

impl Allocated {
    /// As it is now; nothing when this process has another allocator.
    pub fn now() -> Option<Self> {
        // Its figures are those of the last epoch.
        epoch::advance().ok()?;
        let (used, resident) = (stats::allocated::read().ok()?, stats::resident::read().ok()?);
        Some(Allocated { used, resident })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_in_use_is_counted() {
        const BYTES: usize = 64 << 20;
        let before = Allocated::now().expect("figures");
        let taken = std::hint::black_box(vec![1_u8; BYTES]);
        let after = Allocated::now().expect("figures");
        assert!(after.used >= before.used + BYTES / 2, "{before:?}, then {after:?}");
        assert!(after.resident >= after.used);
        drop(taken);
    }
}
