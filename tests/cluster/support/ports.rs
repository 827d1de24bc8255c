//! Free ports below the range from which the kernel takes ports for outgoing connections: a killed server's port must
//! still be free when it comes back.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicUsize, Ordering};

use super::setting;

const FIRST: usize = 10_000;
const COUNT: usize = 9_600;
/// Tests that run at the same time start this far apart, so none takes the port of another's killed server.
const PER_SLOT: usize = 300;

/// `count` ports where nobody listens.
pub(crate) fn free(count: usize) -> Vec<u16> {
    (0..count).map(|_| in_a_row(1)).collect()
}

/// The first of so many ports in a row where nobody listens.
pub(crate) fn in_a_row(count: u16) -> u16 {
    static TAKEN: AtomicUsize = AtomicUsize::new(0);
    let start = setting("NEXTEST_TEST_GLOBAL_SLOT", 0) * PER_SLOT;
    (0..COUNT)
        .map(|_| (FIRST + (start + TAKEN.fetch_add(count.into(), Ordering::Relaxed)) % COUNT) as u16)
        .find(|&first| {
            (first..first + count).all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
        })
        .expect("free ports")
}
