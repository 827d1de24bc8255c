//! Real system calls. The C library's `syscall` is among the replaced functions.

use std::arch::asm;
use std::sync::atomic::AtomicU32;

use libc::c_long;

use crate::kernel::network::{Fd, Outcome};

/// # Safety
/// The arguments must be valid for that call.
pub(super) unsafe fn call<const N: usize>(number: c_long, given: [usize; N]) -> Outcome<isize> {
    let [a, b, c, d, e, f] = std::array::from_fn(|at| given.get(at).copied().unwrap_or(0));
    let result: isize;
    // SAFETY: this is the kernel's calling convention, and the caller vouches for the arguments.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        asm!("syscall", inlateout("rax") number as isize => result, in("rdi") a, in("rsi") b, in("rdx") c,
            in("r10") d, in("r8") e, in("r9") f, lateout("rcx") _, lateout("r11") _, options(nostack));
        #[cfg(target_arch = "aarch64")]
        asm!("svc 0", in("x8") number, inlateout("x0") a => result, in("x1") b, in("x2") c, in("x3") d,
            in("x4") e, in("x5") f, options(nostack));
    }
    if (-4095..0).contains(&result) { Err(-result as i32) } else { Ok(result) }
}

pub(crate) fn futex(word: &AtomicU32, operation: i32, value: usize) {
    let operation = (operation | libc::FUTEX_PRIVATE_FLAG) as usize;
    // SAFETY: the word outlives the call, and there is no timeout to read.
    let _ = unsafe { call(libc::SYS_futex, [word.as_ptr() as usize, operation, value]) };
}

/// The base of the running thread's thread-local storage.
pub(crate) fn thread_pointer() -> usize {
    let pointer;
    // SAFETY: this is where the platform's ABI keeps it.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        asm!("mov {}, fs:0", out(reg) pointer, options(nostack));
        #[cfg(target_arch = "aarch64")]
        asm!("mrs {}, tpidr_el0", out(reg) pointer, options(nostack));
    }
    pointer
}

/// # Safety
/// The caller must continue as the thread that has this pointer.
pub(crate) unsafe fn set_thread_pointer(pointer: usize) {
    // SAFETY: as above.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        {
            const ARCH_SET_FS: usize = 0x1002;
            let _ = call(libc::SYS_arch_prctl, [ARCH_SET_FS, pointer]);
        }
        #[cfg(target_arch = "aarch64")]
        asm!("msr tpidr_el0, {}", in(reg) pointer, options(nostack));
    }
}

/// Returns the `errno` of a failure.
pub(crate) fn flock(fd: Fd, operation: i32) -> Option<i32> {
    // SAFETY: it takes no pointers.
    unsafe { call(libc::SYS_flock, [fd as usize, operation as usize]) }.err()
}

/// Ends the real process.
pub(crate) fn exit_now(code: i32) -> ! {
    loop {
        // SAFETY: it takes no pointers.
        let _ = unsafe { call(libc::SYS_exit_group, [code as usize]) };
    }
}
