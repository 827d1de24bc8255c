//! Reads the kernel's counts of a connection's sent and lost segments.
//!
//! TCP hides loss from its users, except as delay, which an overloaded peer causes too. These counts tell the two apart.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use evershard_security::SocketObserver;
use parking_lot::Mutex;
use tokio::net::TcpStream;

use super::loss::Segments;

/// Follows the current connection of one channel, and keeps it open until it is replaced or this is dropped.
#[derive(Debug, Default)]
pub struct TcpCounters(Mutex<Option<(OwnedFd, Segments)>>);

impl SocketObserver for TcpCounters {
    fn connected(&self, socket: &TcpStream) {
        let socket = socket.as_fd();
        *self.0.lock() = totals(socket).and_then(|totals| Some((socket.try_clone_to_owned().ok()?, totals)));
    }
}

impl TcpCounters {
    /// The counts since the last call, or `None` if the kernel has none.
    pub fn take(&self) -> Option<Segments> {
        let mut current = self.0.lock();
        let (socket, known) = current.as_mut()?;
        let now = totals(socket.as_fd())?;
        let before = std::mem::replace(known, now);
        Some(Segments {
            sent: now.sent.wrapping_sub(before.sent),
            resent: now.resent.wrapping_sub(before.resent),
            duplicates: now.duplicates.wrapping_sub(before.duplicates),
        })
    }
}

/// `None` before Linux 4.19, which does not count duplicates. Neither tokio nor socket2 exposes `TCP_INFO`.
#[cfg(target_os = "linux")]
fn totals(socket: BorrowedFd<'_>) -> Option<Segments> {
    use std::os::fd::AsRawFd;

    // SAFETY: `tcp_info` has only integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let (fd, mut length) = (socket.as_raw_fd(), size_of_val(&info) as libc::socklen_t);
    // SAFETY: the borrow keeps `fd` open, and the kernel writes at most `length` bytes, which is the size of `info`.
    let result = unsafe {
        libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length)
    };
    let is_complete = length as usize > std::mem::offset_of!(libc::tcp_info, tcpi_dsack_dups);
    // The states begin at 1. An emulated network stack may leave all fields zero.
    (result == 0 && is_complete && info.tcpi_state != 0).then_some(Segments {
        sent: info.tcpi_data_segs_out,
        resent: info.tcpi_total_retrans,
        duplicates: info.tcpi_dsack_dups,
    })
}

#[cfg(not(target_os = "linux"))]
fn totals(_: BorrowedFd<'_>) -> Option<Segments> {
    None
}
