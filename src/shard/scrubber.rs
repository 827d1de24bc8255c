//! The thread that takes digests and warms replicas up, one per node over all its replicas, asleep until there is something
//! to do.
//!
//! Invariant: a replica that was closed is let go of between two slices: its folder is to be opened again, or removed, and its memory
//! given back.

use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::machine::ShardMachine;
use super::warm_up;

/// After a warm-up that found no place among the scans that run, or waits for a snapshot: nobody says when it may begin.
const RETRY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    roused: Condvar,
}

#[derive(Debug, Default)]
struct State {
    roused: bool,
    stopping: bool,
    replicas: Vec<Weak<ShardMachine>>,
}

/// Rouses the scrubber. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ScrubWaker {
    shared: Arc<Shared>,
}

impl ScrubWaker {
    /// There is something to scan.
    pub fn wake(&self) {
        let mut state = self.shared.state.lock();
        if !state.roused {
            state.roused = true;
            self.shared.roused.notify_one();
        }
    }
}

/// Owns the thread; dropping it ends and joins it.
#[derive(Debug)]
pub struct Scrubber {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Scrubber {
    /// Starts the thread.
    ///
    /// # Errors
    /// When the system has no thread to give.
    pub fn start() -> std::io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let mine = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("scrubber".into()).spawn(move || run(&mine))?;
        Ok(Scrubber { shared, thread: Some(thread) })
    }

    /// For the machines' options.
    #[must_use]
    pub fn waker(&self) -> ScrubWaker {
        ScrubWaker { shared: Arc::clone(&self.shared) }
    }

    /// Takes care of this replica until it is gone.
    pub fn add(&self, machine: &Arc<ShardMachine>) {
        self.shared.state.lock().replicas.push(Arc::downgrade(machine));
        self.waker().wake();
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        self.shared.state.lock().stopping = true;
        self.shared.roused.notify_one();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the scrubber's thread had panicked");
        }
    }
}

fn run(shared: &Shared) {
    let mut is_cold = false;
    loop {
        let replicas = {
            let mut state = shared.state.lock();
            while !state.roused && !state.stopping {
                if !is_cold {
                    shared.roused.wait(&mut state);
                } else if shared.roused.wait_for(&mut state, RETRY).timed_out() {
                    break;
                }
            }
            if state.stopping {
                return;
            }
            state.roused = false;
            state.replicas.retain(|machine| machine.strong_count() > 0);
            state.replicas.clone()
        };
        // Replica by replica: two at a time would only fight over the disk. First what all of them need most, also those that are
        // opened meanwhile: a starting node opens one after the other, and the whole store of the first would take all the room.
        warm_hottest(shared);
        for replica in &replicas {
            tend(replica, &mut || warm_hottest(shared));
        }
        is_cold = replicas.iter().filter_map(Weak::upgrade).any(|machine| warm_up::is_cold(&machine));
    }
}

/// Brings the rows that were used most to memory, of every replica that has yet to begin with them, and counts those that have yet to warm
/// up: they get as much of the budget as the one whose turn it is. False when the thread is to end.
fn warm_hottest(shared: &Shared) -> bool {
    let go_on = || !shared.state.lock().stopping;
    let replicas = shared.state.lock().replicas.clone();
    let mut cold = 0;
    for machine in replicas.iter().filter_map(Weak::upgrade) {
        warm_up::warm_hottest(&machine, &mut || go_on() && is_open(&machine));
        cold += usize::from(machine.warming.awaits_warm_up());
    }
    // They have one budget.
    if let Some(machine) = replicas.iter().find_map(Weak::upgrade) {
        machine.rows().budget().set_cold(cold);
    }
    go_on()
}

/// Warms a replica up and takes its digests, until nothing is left to do, `go_on` says no, or the replica is closed.
pub(super) fn tend(replica: &Weak<ShardMachine>, go_on: &mut dyn FnMut() -> bool) {
    while let Some(machine) = replica.upgrade() {
        warm_up::warm_up(&machine);
        if !go_on() || !machine.run_scan(&mut || go_on() && is_open(&machine)) {
            break;
        }
    }
}

/// Whether anybody else holds it.
fn is_open(machine: &Arc<ShardMachine>) -> bool {
    Arc::strong_count(machine) > 1
}
