//! Threads that bring rows to memory before the pushes that need them are applied, shared by all replicas of a node.
//!
//! A push is known to a replica when it is appended to the log; it is applied when a quorum has it, a sync and a round trip later,
//! and after all pushes before it. In that time its cold rows can be read, and apply finds them in memory. What was not read in
//! time apply reads by itself: a hint that is dropped costs time and nothing else.
//!
//! Invariant: the queue is bounded, and a full one drops the hint.
//!
//! Not here: reading rows (`cold`), applying (`crate::apply`).

use std::sync::{Arc, Weak};
use std::thread::JoinHandle;

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, bounded};
use evershard_proto::push_body::{KIND_PUSH, PushBody};
use evershard_proto::shard_command::{KIND_EVICT, KIND_PREPARED, KIND_STEP, ShardCommand};
use evershard_proto::v1::PreparedEntry;
use evershard_proto::v1::prepared_entry::Action;

use super::cold::{self, Fetched};
use super::rows::Rows;

/// Pushes waiting for a thread; each holds its bytes, 256 KiB at the most.
const QUEUE_MAX: usize = 256;
const THREADS: usize = 2;
/// Keys whose rows are read together: a message that removes rows has tens of thousands, and their rows may be wide.
const KEYS_AT_ONCE: usize = 1024;

/// After a prefetch of this many keys that found no row, this many hints are skipped.
const NEW_KEYS_MIN: usize = 256;
const HINTS_SKIPPED: u64 = 32;
/// After a hint of as many keys that were all in memory, as on a leader whose workers have just pulled them.
const HINTS_SKIPPED_IF_HOT: u64 = 8;

struct Hint {
    rows: Weak<Rows>,
    command: Bytes,
}

/// Where hints go. Cheap to clone.
#[derive(Clone)]
pub struct Prefetches {
    queue: Sender<Hint>,
}

impl std::fmt::Debug for Prefetches {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Prefetches").field("waiting", &self.queue.len()).finish()
    }
}

impl Prefetches {
    /// These rows will be needed. Never waits.
    pub(crate) fn hint(&self, rows: &Arc<Rows>, command: &Bytes) {
        if matches!(command.first(), Some(&(KIND_PUSH | KIND_STEP | KIND_PREPARED | KIND_EVICT)))
            && rows.may_lack_rows()
            && !rows.cold_counts().skips_hint()
        {
            let hint = Hint { rows: Arc::downgrade(rows), command: command.clone() };
            if self.queue.try_send(hint).is_err() {
                metrics::counter!(evershard_telemetry::metric_definitions::PREFETCHES_DROPPED_TOTAL)
                    .increment(1);
            }
        }
    }
}

/// Owns the threads; dropping it ends and joins them.
#[derive(Debug)]
pub struct Prefetcher {
    queue: Option<Prefetches>,
    threads: Vec<JoinHandle<()>>,
}

impl Prefetcher {
    /// Starts the threads.
    ///
    /// # Errors
    /// When the system has no thread to give.
    pub fn start() -> std::io::Result<Self> {
        Self::with_threads(THREADS)
    }

    pub fn with_threads(threads: usize) -> std::io::Result<Self> {
        let (queue, hints) = bounded(QUEUE_MAX);
        let threads = (0..threads).map(|number| {
            let hints = hints.clone();
            std::thread::Builder::new().name(format!("prefetch-{number}")).spawn(move || run(&hints))
        });
        let threads = threads.collect::<Result<_, _>>()?;
        Ok(Prefetcher { queue: Some(Prefetches { queue }), threads })
    }

    /// For the machines' options. `None` when the threads have ended.
    #[must_use]
    pub fn prefetches(&self) -> Option<Prefetches> {
        self.queue.clone()
    }
}

impl Drop for Prefetcher {
    fn drop(&mut self) {
        // Machines may hold a sender still: the threads end when they are told so.
        if let Some(prefetches) = self.queue.take() {
            for _ in &self.threads {
                // An empty hint is the word to end. A full queue empties: its hints are short work.
                if prefetches.queue.send(Hint { rows: Weak::new(), command: Bytes::new() }).is_err() {
                    break;
                }
            }
        }
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a prefetch thread had panicked");
            }
        }
    }
}

fn run(hints: &Receiver<Hint>) {
    let (mut keys, mut fetched) = (Vec::new(), Fetched::default());
    for hint in hints {
        if hint.command.is_empty() {
            return;
        }
        // A replica that is gone, and what is no push, need nothing.
        let Some(rows) = hint.rows.upgrade() else { continue };
        let sums = match ShardCommand::decode_shared(&hint.command) {
            Ok(ShardCommand::Evict { table, rows: evicted, .. }) => {
                keys.clear();
                keys.extend(evicted.iter().map(|row| row.key));
                fetch(&rows, table, &keys, &mut fetched);
                continue;
            }
            Ok(ShardCommand::Step { body, .. }) => Some(body),
            Ok(ShardCommand::Prepared(PreparedEntry { action: Some(Action::Prepare(part)), .. })) => {
                Some(part.body)
            }
            _ => None,
        };
        let parsed = match &sums {
            Some(sums) => PushBody::parse_step(sums),
            None => PushBody::parse_without_checksum(&hint.command),
        };
        let Ok(body) = parsed else { continue };
        let (mut asked, mut lacking) = (0, 0);
        // Assigned rows are mostly new, and apply would have to look for each of those again.
        for section in body.sections().filter(|section| !section.operation.overwrites()) {
            keys.clear();
            keys.extend(section.keys());
            (asked, lacking) =
                (asked + keys.len(), lacking + fetch(&rows, section.table, &keys, &mut fetched));
        }
        if asked >= NEW_KEYS_MIN / 2 && lacking == 0 {
            rows.cold_counts().skip_hints(HINTS_SKIPPED_IF_HOT);
        }
    }
}

/// Returns how many keys memory lacked.
fn fetch(rows: &Rows, table: u32, keys: &[u64], fetched: &mut Fetched) -> usize {
    let mut lacking = 0;
    for keys in keys.chunks(KEYS_AT_ONCE) {
        let Some((absent, shape)) = cold::absent(rows, table, keys) else { continue };
        lacking += absent.keys.len();
        fetched.clear();
        if cold::fetch(rows, table, shape, &absent.keys, fetched).is_err() {
            // It was reported; apply will meet it.
            break;
        }
        // During a bulk load, apply looks for the same new ids at the same time.
        if absent.keys.len() >= NEW_KEYS_MIN && fetched.len() == 0 {
            rows.cold_counts().skip_hints(HINTS_SKIPPED);
        }
        // What apply read meanwhile was not prefetched in time, and does not count.
        rows.cold_counts().add_prefetched(cold::take_in(rows, &absent, fetched));
    }
    lacking
}
