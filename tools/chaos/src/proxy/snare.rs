//! Holds back one request of a client, while its retries and all other traffic pass.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio_util::sync::CancellationToken;

/// Stalls the first connection that carries its marker.
#[derive(Debug)]
pub(crate) struct Snare {
    marker: Vec<u8>,
    has_caught: AtomicBool,
    /// Lets the request go on.
    pub(crate) release: CancellationToken,
}

impl Snare {
    pub(super) fn new(marker: &[u8]) -> Self {
        Snare {
            marker: marker.to_vec(),
            has_caught: AtomicBool::new(false),
            release: CancellationToken::new(),
        }
    }

    pub(super) fn catches(&self, bytes: &[u8]) -> bool {
        !self.release.is_cancelled()
            && memchr::memmem::find(bytes, &self.marker).is_some()
            && !self.has_caught.swap(true, Ordering::Relaxed)
    }
}
