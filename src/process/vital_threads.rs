//! Threads without which a node only looks well: when one of them panics, the process ends. And so it does when a clean end waits for a disk that
//! hangs.
//!
//! Not here: agents and doors, which are tasks (`server`); what applies entries, whose panic costs one replica
//! (`evershard_raft::ApplyThreads`); what answers pulls, whose panic costs one answer (`service::ReadPool`).

use std::io::Write;
use std::thread::JoinHandle;
use std::time::Duration;

use super::stderr::{self, Stderr};

/// Who is told to end waits for so long for a disk that gives no answer.
const HANGS_AFTER: Duration = Duration::from_secs(25);
/// Between two looks at it.
const LOOK: Duration = Duration::from_secs(1);

/// The names that they have from where they begin. Without the first two nothing is written any more, without the next three memory and
/// the log grow, or no digest is taken; without the last two the node does not see that its disk is full or hangs, or believes so for ever.
pub const VITAL: [&str; 7] =
    ["log-writer", "log-chores", "flusher", "sweeper", "scrubber", "disk-watch", "disk-probe"];

/// From here on the process ends when one of them panics, after the panic was told.
pub fn end_with_them() {
    let tell = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !stderr::is_stalled() {
            tell(panic);
        }
        if let Some(name) = std::thread::current().name().filter(|name| VITAL.contains(name)) {
            end_process(&format!("the thread {name}"), &panic.to_string());
        }
    }));
}

/// From here on the process ends when its disk hangs: `hung_for` tells how long it has. Groups, installs, the flusher and the log all wait for
/// it, perhaps for ever; each can be broken off at any moment, as by a crash. A disk that goes on is waited for, however much there is to
/// write: with `durability = memory` only a clean end makes sure that a restart of the system afterwards costs nothing.
pub fn end_if_hung(hung_for: impl Fn() -> Duration + Send + 'static) {
    let watching: std::io::Result<JoinHandle<()>> =
        std::thread::Builder::new().name("end-if-hung".to_owned()).spawn(move || {
            while hung_for() < HANGS_AFTER {
                std::thread::sleep(LOOK);
            }
            end_process("the wait for the disk", "it hangs")
        });
    if let Err(error) = watching {
        tracing::error!(%error, "cannot start the watchdog thread that stops the node when its disk hangs");
    }
}

/// Says what has ended, and ends the process with status 70 (`EX_SOFTWARE`) as a crash would, so that its peers take over and a supervisor
/// starts it again. Not by `exit`: that waits for RocksDB's compactions, and the node would look well until then.
pub fn end_process(what: &str, why: &str) -> ! {
    // With nobody to tell, the status says it.
    let _ = Stderr.write(format!("evershard: fatal: {what} ended: {why}; stopping the node\n").as_bytes());
    exit_at_once(70)
}

/// Ends the process without waiting for its other threads.
pub fn exit_at_once(status: i32) -> ! {
    // SAFETY: it takes a number, and nothing of this process is there when it is through.
    unsafe { libc::_exit(status) }
}
