//! A piece of zeroed memory that never moves: what arenas and indexes are made of.
//!
//! - A small chunk comes from the allocator, which pools them. A node can have millions.
//! - A huge chunk is a mapping of its own that starts on a 2 MiB boundary, so that the kernel can back it with huge pages: 10-30 %
//!   on random row reads. Memory is taken on first touch only, and freeing gives it back to the kernel.
//! - The kernel limits the mappings of a process, and at that limit every allocation fails. So huge chunks take at most half of
//!   them, and further ones come from the allocator too. Under Miri all do.
//!
//! Not here: what is stored in it.

use std::alloc::Layout;
use std::ptr::NonNull;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

const CACHE_LINE_BYTES: usize = 64;
const PAGE_BYTES: usize = 4096;
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// How many more mappings chunks may take.
static MAPPINGS_LEFT: LazyLock<AtomicUsize> = LazyLock::new(|| {
    const KERNEL_DEFAULT: usize = 65_530;
    let limit = || std::fs::read_to_string("/proc/sys/vm/max_map_count").ok()?.trim().parse().ok();
    AtomicUsize::new(if cfg!(miri) { 0 } else { limit().unwrap_or(KERNEL_DEFAULT) / 2 })
});

/// Zeroed memory, aligned to at least 64 bytes, freed on drop.
#[derive(Debug)]
pub(crate) struct Chunk {
    start: NonNull<u8>,
    layout: Layout,
    is_mapped: bool,
}

// SAFETY: a chunk owns its memory and hands out only the pointer; who dereferences it answers for aliasing.
unsafe impl Send for Chunk {}
// SAFETY: as above; `&Chunk` gives no access to the memory by itself.
unsafe impl Sync for Chunk {}

impl Chunk {
    /// Memory of `bytes` from the allocator. Without memory, the process ends.
    pub(crate) fn small(bytes: usize) -> Self {
        Self::allocate(layout(bytes, CACHE_LINE_BYTES))
    }

    /// Page-aligned memory of at least `bytes`, on huge pages if possible. Without memory, the process ends.
    pub(crate) fn huge(bytes: usize) -> Self {
        let layout = layout(bytes, PAGE_BYTES).pad_to_align();
        let take = |left: usize| left.checked_sub(1);
        if MAPPINGS_LEFT.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok() {
            Self::map(layout)
        } else {
            Self::allocate(layout)
        }
    }

    /// The first byte; valid for as long as the chunk lives, also when the chunk itself moves.
    #[inline]
    pub(crate) fn start(&self) -> NonNull<u8> {
        self.start
    }

    /// The whole chunk. No reference derived from [`Chunk::start`] may be in use.
    pub(crate) fn as_bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: the chunk owns this many initialised bytes, and is borrowed exclusively for as long as the slice lives.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.layout.size()) }
    }

    fn allocate(layout: Layout) -> Self {
        // SAFETY: the layout is not empty.
        match NonNull::new(unsafe { std::alloc::alloc_zeroed(layout) }) {
            Some(start) => Self { start, layout, is_mapped: false },
            None => std::alloc::handle_alloc_error(layout),
        }
    }

    fn map(layout: Layout) -> Self {
        let bytes = layout.size();
        // SAFETY: an anonymous private mapping at an address of the kernel's choice; nothing of ours is there.
        let mapped = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                bytes + HUGE_PAGE_BYTES,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE,
                -1,
                0,
            )
        };
        let start = match NonNull::new(mapped.cast::<u8>()) {
            Some(start) if mapped != libc::MAP_FAILED => start,
            _ => std::alloc::handle_alloc_error(layout),
        };
        let skip = start.as_ptr().align_offset(HUGE_PAGE_BYTES);
        // SAFETY: `skip` is below the size of a huge page, and the mapping has that much more than `bytes`.
        let aligned = unsafe { start.add(skip) };
        // SAFETY: the unmapped ranges lie in the mapping made above, outside what the chunk keeps; page-aligned because the mapping,
        // `skip` (distance of two page-aligned addresses) and `bytes` are. The advice changes how the rest is backed, never what it
        // holds.
        unsafe {
            if skip > 0 {
                libc::munmap(start.as_ptr().cast(), skip);
            }
            libc::munmap(aligned.add(bytes).as_ptr().cast(), HUGE_PAGE_BYTES - skip);
            libc::madvise(aligned.as_ptr().cast(), bytes, libc::MADV_HUGEPAGE);
        }
        Self { start: aligned, layout, is_mapped: true }
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        if self.is_mapped {
            // SAFETY: the chunk owns exactly this mapping, and no reference into it outlives the chunk's owner.
            unsafe { libc::munmap(self.start.as_ptr().cast(), self.layout.size()) };
            MAPPINGS_LEFT.fetch_add(1, Ordering::Relaxed);
        } else {
            // SAFETY: allocated in `allocate` with the same layout.
            unsafe { std::alloc::dealloc(self.start.as_ptr(), self.layout) };
        }
    }
}

fn layout(bytes: usize, alignment: usize) -> Layout {
    Layout::from_size_align(bytes.max(1), alignment)
        .expect("no chunk is anywhere near the size of the address space")
}
