//! What belongs to the process and not to a component: failpoints, the file limit, stderr, essential threads and background tasks.
//!
//! No request passes through here, and nothing here imports from the rest of the server.

pub mod failpoints;
pub mod open_files;
pub mod stderr;
pub(crate) mod ticker;
pub(crate) mod turns;
pub mod vital_threads;
pub(crate) mod wiring;

/// 64 random bits, but never 0.
pub(crate) fn random_id() -> u64 {
    // Each half has a few fixed bits, in different places.
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    (high ^ low).max(1)
}
