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
