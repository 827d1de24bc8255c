//! Writes to stderr on a thread of its own, so that a reader that has stopped cannot stop the node.
//!
//! A caller waits for its line, so a crash loses none. Once a line takes too long nobody waits any more, and the lines that do not
//! fit into the queue are dropped and counted.

use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

const LINES_MAX: usize = 1024;
const WRITTEN_WITHIN: Duration = Duration::from_millis(100);

/// With the channel that is closed once it is written.
type Line = (Vec<u8>, SyncSender<()>);

static IS_STALLED: AtomicBool = AtomicBool::new(false);
static DROPPED: AtomicU64 = AtomicU64::new(0);
static QUEUE: OnceLock<SyncSender<Line>> = OnceLock::new();

/// Starts the thread. Without it, as where several nodes share a process, lines are written directly.
///
/// # Errors
/// The thread could not be started.
pub fn detach() -> io::Result<()> {
    let (queue, lines) = sync_channel(LINES_MAX);
    std::thread::Builder::new().name("stderr".to_owned()).spawn(move || write_all(&lines))?;
    QUEUE.get_or_init(|| queue);
    Ok(())
}

fn write_all(lines: &Receiver<Line>) {
    while let Ok(first) = lines.recv() {
        for (line, _written) in std::iter::once(first).chain(lines.try_iter()) {
            if io::stderr().write_all(&line).is_err() {
                DROPPED.fetch_add(1, Ordering::Relaxed);
            }
        }
        IS_STALLED.store(false, Ordering::Relaxed);
    }
}

/// Takes one line per write.
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Some(queue) = QUEUE.get() else { return io::stderr().write(line) };
        let (written, is_written) = sync_channel(0);
        if queue.try_send((line.to_vec(), written)).is_err() {
            DROPPED.fetch_add(1, Ordering::Relaxed);
        } else if !is_stalled() && is_written.recv_timeout(WRITTEN_WITHIN) == Err(RecvTimeoutError::Timeout) {
            IS_STALLED.store(true, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether a direct write to stderr would probably block.
pub(crate) fn is_stalled() -> bool {
    IS_STALLED.load(Ordering::Relaxed)
}

/// Lines that were not written.
pub fn dropped() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}
