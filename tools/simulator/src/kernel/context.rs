//! Runs all threads on the first one, because a switch in user space is much cheaper than waking a real thread.
//!
//! The C library creates each thread as usual, with its stack and its thread-local storage. The real thread then saves its
//! registers and parks for good. To switch to it is to load those registers and its thread pointer.

use std::cell::UnsafeCell;
use std::mem::zeroed;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU32, AtomicUsize};

use libc::ucontext_t;

use crate::system::raw;

const PARKING_STACK_BYTES: usize = 2048;

/// Set by a new thread once it no longer uses its stack.
static HAS_PARKED: AtomicU32 = AtomicU32::new(0);

/// The state of a thread that does not run. It must not move.
#[derive(Debug)]
pub(crate) struct Context {
    registers: UnsafeCell<ucontext_t>,
    thread_pointer: AtomicUsize,
}

impl Context {
    pub(super) fn new() -> &'static Self {
        // SAFETY: zeros are valid for both fields.
        Box::leak(Box::new(unsafe { zeroed() }))
    }

    /// Parks the calling thread, which is new and whose creator is in [`await_parked`]. Returns at its first turn.
    pub(crate) fn park(&self) {
        extern "C" fn wait_for_good() {
            HAS_PARKED.store(1, Release);
            raw::futex(&HAS_PARKED, libc::FUTEX_WAKE, 1);
            loop {
                raw::futex(&AtomicU32::new(0), libc::FUTEX_WAIT, 0);
            }
        }
        self.thread_pointer.store(raw::thread_pointer(), Relaxed);
        let stack = vec![0_u8; PARKING_STACK_BYTES].leak();
        // SAFETY: the parked thread gets a stack of its own, and uses no thread-local storage.
        unsafe {
            let mut parking: ucontext_t = zeroed();
            libc::getcontext(&raw mut parking);
            (parking.uc_stack.ss_sp, parking.uc_stack.ss_size) = (stack.as_mut_ptr().cast(), stack.len());
            libc::makecontext(&raw mut parking, wait_for_good, 0);
            libc::swapcontext(self.registers.get(), &raw const parking);
        }
    }

    /// Saves the running thread here, and runs `next`. Returns at its next turn.
    pub(super) fn switch_to(&self, next: &Context) {
        self.thread_pointer.store(raw::thread_pointer(), Relaxed);
        // SAFETY: `next` was saved by this or by `park`, and nothing else runs it. No thread-local storage is used in between.
        unsafe {
            raw::set_thread_pointer(next.thread_pointer.load(Relaxed));
            libc::swapcontext(self.registers.get(), next.registers.get());
        }
    }
}

/// Waits until the thread that was just created has parked.
pub(crate) fn await_parked() {
    while HAS_PARKED.swap(0, Acquire) == 0 {
        raw::futex(&HAS_PARKED, libc::FUTEX_WAIT, 0);
    }
}
