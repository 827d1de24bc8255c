//! The module's allocator, and when it returns freed memory to the system. The crate has no safe calls for that.

use std::ffi::{c_int, c_long};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` of `mimalloc.h`, which the crate does not export.
const PURGE_DELAY: c_int = 15;
/// How long freed memory is kept. With the default of one second, a long step faults all of its buffers in again.
const PURGE_DELAY_MS: c_long = 10_000;

unsafe extern "C" {
    fn mi_option_set_default(option: c_int, value: c_long);
    fn mi_collect(force: bool);
}

/// For the module's initialization.
pub(crate) fn configure() {
    // SAFETY: it stores a number, before this module has started a thread. `MIMALLOC_PURGE_DELAY` overrides it.
    unsafe { mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS) };
}

/// Returns freed memory without the delay. An idle process would otherwise keep it until its next allocation.
pub(crate) fn purge() {
    // SAFETY: any thread may call it at any time, and it touches only memory that is free.
    unsafe { mi_collect(true) };
}
