//! What Evershard's command-line programs share: terminal input and output, and child processes.

pub mod launch;
pub mod row_id;
pub mod terminal;
