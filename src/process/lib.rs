//! What belongs to the process and not to a component: failpoints, the file limit, stderr, essential threads and background tasks.
//!
//! It uses none of Evershard's other crates, and no request passes through it.

#![allow(missing_docs, reason = "only the server uses this crate, and many items are plain handles")]

pub mod failpoints;
pub mod open_files;
pub mod stderr;
pub mod ticker;
pub mod turns;
pub mod vital_threads;
pub mod wiring;

/// 64 random bits, but never 0.
pub fn random_id() -> u64 {
    // Each half has a few fixed bits, in different places.
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    (high ^ low).max(1)
}

/// The wall clock, in milliseconds since 1970.
pub fn now_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}
