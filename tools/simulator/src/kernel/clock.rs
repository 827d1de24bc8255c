//! Simulated time and the random bytes that programs get.
//!
//! Both are atomics outside the kernel's state, because the allocator reads them while that state is in use.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64};

use super::{HARNESS, ProcessId};

/// Since the simulated machine booted.
pub(crate) type Nanos = u64;

pub(crate) const MICROSECOND: Nanos = 1_000;
pub(crate) const MILLISECOND: Nanos = 1_000_000;
pub(crate) const SECOND: Nanos = 1_000_000_000;
/// The wall clock at boot.
pub(crate) const BOOTED_AT: Nanos = 1_799_884_800 * SECOND;
/// Programs subtract from the monotonic clock, so it does not start at zero.
const START: Nanos = 86_400 * SECOND;
/// A thread that reads the clock this often without blocking is waiting for it to advance.
const READS_PER_TURN: u64 = 20_000;

static NOW: AtomicU64 = AtomicU64::new(0);
static READS: AtomicU64 = AtomicU64::new(READS_PER_TURN);
static ENTROPY: AtomicU64 = AtomicU64::new(0);
static OFFSET_SECONDS: AtomicI64 = AtomicI64::new(0);
/// The process whose wall clock has the offset. [`HARNESS`] stands for all other processes.
static OFFSET_PROCESS: AtomicU32 = AtomicU32::new(HARNESS);

pub(super) fn start(seed: u64) {
    ENTROPY.store(seed, Relaxed);
    set(START);
}

pub(super) fn set(now: Nanos) {
    NOW.store(now, Relaxed);
    READS.store(0, Relaxed);
}

pub(crate) fn now() -> Nanos {
    NOW.load(Relaxed)
}

/// The time for a program. Reading takes no time, so that more logging does not change a history.
pub(crate) fn read() -> Nanos {
    if READS.fetch_add(1, Relaxed) >= READS_PER_TURN {
        NOW.fetch_add(20 * MICROSECOND, Relaxed);
    }
    now()
}

pub(crate) fn offset_wall(process: Option<ProcessId>, seconds: i64) {
    OFFSET_PROCESS.store(process.unwrap_or(HARNESS), Relaxed);
    OFFSET_SECONDS.store(seconds, Relaxed);
}

/// The calling process's wall clock. File times and RocksDB's timers, which all servers share, have no offset.
pub(crate) fn read_wall() -> Nanos {
    let own = super::process();
    let is_offset = own != HARNESS && [own, HARNESS].contains(&OFFSET_PROCESS.load(Relaxed));
    let seconds = if is_offset { OFFSET_SECONDS.load(Relaxed) } else { 0 };
    (BOOTED_AT + read()).saturating_add_signed(seconds.saturating_mul(SECOND.cast_signed()))
}

/// Fills `bytes` with SplitMix64.
pub(crate) fn fill_randomly(bytes: &mut [u8]) {
    for chunk in bytes.chunks_mut(8) {
        let mut word = ENTROPY.fetch_add(0x9e37_79b9_7f4a_7c15, Relaxed);
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        chunk.copy_from_slice(&(word ^ (word >> 31)).to_le_bytes()[..chunk.len()]);
    }
}
