//! Functions of the C library that this program defines itself. The linker prefers them to the library's, for the
//! standard library, tokio and RocksDB alike.
//!
//! Safety: each has the signature and the contract of the function that it replaces, so its pointers are valid as the
//! manual page says. Variadic functions are declared with their longest list of arguments, which x86-64 and AArch64 Linux
//! pass in the same registers.

mod direct_reads;
mod files;
pub(crate) mod power;
pub(crate) mod raw;
mod sockets;
mod threads;
mod time;

pub(crate) use raw::exit_now;

use crate::kernel::network::Outcome;

/// Returns a result as C does: -1, with `errno` set.
fn returned<T: From<i8>>(outcome: Outcome<T>) -> T {
    outcome.unwrap_or_else(|errno| {
        // SAFETY: the pointer is to this thread's `errno`.
        unsafe { *libc::__errno_location() = errno };
        T::from(-1)
    })
}
