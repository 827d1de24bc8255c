//! How long the allocator keeps free pages.
//!
//! Each step frees the buffers that the next one needs. By default jemalloc returns them to the kernel within 10 seconds, and
//! a fresh page costs as much as four copies of it. So a node keeps free pages longer, while they fit into what the rows leave
//! of the memory budget and the host has memory to spare.

use std::time::{Duration, Instant};

use tikv_jemalloc_ctl::{arenas, raw};

use super::MemoryBudget;
use super::allocator::Allocated;

/// The time in which free pages are returned: jemalloc's default, and ours while memory is ample.
const SCARCE_DECAY_MS: isize = 10_000;
const AMPLE_DECAY_MS: isize = 120_000;
/// Returning the pages ends the scarcity. Without a pause, the node would collect them again at once.
const SCARCE_FOR: Duration = Duration::from_mins(1);
/// Free pages may take one part in this many of the host's available memory.
const HOST_PARTS: u64 = 4;

/// Sets the decay time of a process's free pages.
#[derive(Debug)]
pub struct FreePages {
    decay_ms: isize,
    scarce_until: Option<Instant>,
}

impl FreePages {
    /// `None` if `MALLOC_CONF` has set another decay time, which then stays.
    #[must_use]
    pub fn unless_configured() -> Option<Self> {
        // SAFETY: this option is an `ssize_t`.
        let decay_ms: isize = unsafe { raw::read(b"opt.dirty_decay_ms\0") }.ok()?;
        (decay_ms == SCARCE_DECAY_MS).then_some(FreePages { decay_ms, scarce_until: None })
    }

    /// To be called about once a second. Blocks while pages are returned.
    pub fn adjust(&mut self, budget: &MemoryBudget) {
        let Some(allocated) = Allocated::now() else { return };
        let free = allocated.resident.saturating_sub(allocated.used) as u64;
        let host_is_short = available_bytes().is_none_or(|available| free > available / HOST_PARTS);
        self.set_scarce(host_is_short || !budget.has_room_for(free), Instant::now());
    }

    fn set_scarce(&mut self, is_scarce: bool, now: Instant) {
        if is_scarce {
            self.scarce_until = Some(now + SCARCE_FOR);
        }
        let is_ample = self.scarce_until.is_none_or(|until| until <= now);
        let decay_ms = if is_ample { AMPLE_DECAY_MS } else { SCARCE_DECAY_MS };
        if std::mem::replace(&mut self.decay_ms, decay_ms) == decay_ms {
            return;
        }
        // Only a time of 0 returns the pages that are free now. Any other starts their decay again.
        let purged = if is_ample { Ok(()) } else { set_decay(0) };
        if let Err(error) = purged.and(set_decay(decay_ms)) {
            tracing::warn!(%error, "cannot set how long the allocator keeps free pages");
        }
    }
}

fn set_decay(decay_ms: isize) -> tikv_jemalloc_ctl::Result<()> {
    let set = |arenas: &str| {
        let name = format!("{arenas}.dirty_decay_ms\0");
        // SAFETY: the default decay time and that of each arena are an `ssize_t`. The crate has no safe call for them.
        unsafe { raw::write(name.as_bytes(), decay_ms) }
    };
    set("arenas")?;
    for arena in 0..arenas::narenas::read()? {
        // This fails for an arena that does not exist yet, which will get the default above.
        let _ = set(&format!("arena.{arena}"));
    }
    Ok(())
}

fn available_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Account;

    const BYTES: usize = 64 << 20;

    fn free_bytes() -> usize {
        let allocated = Allocated::now().expect("figures");
        allocated.resident - allocated.used
    }

    #[test]
    fn free_pages_are_kept_until_the_rows_need_their_room() {
        let mut pages = FreePages::unless_configured().expect("the default decay time");
        let budget = MemoryBudget::new(16 * BYTES as u64);
        pages.set_scarce(false, Instant::now());
        let buffers = Vec::from_iter((0..BYTES >> 20).map(|_| vec![1_u8; 1 << 20]));
        drop(std::hint::black_box(buffers));
        pages.adjust(&budget);
        let kept = free_bytes();
        assert_eq!(pages.decay_ms, AMPLE_DECAY_MS);
        assert!(kept >= BYTES / 4 * 3, "{kept}");

        let mut rows = Account::new(budget.clone());
        rows.set(16 * BYTES as u64 - BYTES as u64 / 2);
        pages.adjust(&budget);
        assert!(free_bytes() <= kept - BYTES / 2, "{kept}, then {}", free_bytes());

        drop(rows);
        pages.adjust(&budget);
        assert_eq!(pages.decay_ms, SCARCE_DECAY_MS, "not at once");
        pages.set_scarce(false, Instant::now() + SCARCE_FOR);
        assert_eq!(pages.decay_ms, AMPLE_DECAY_MS);
    }
}
