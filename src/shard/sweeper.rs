//! The thread that lets go of rows nobody uses, one per node, at work only near the budget.
//!
//! A replica that needs room takes it from the table that needs it. The sweeper looks at all replicas together: who lacks room, and who
//! has it to spare.
//!
//! Not here: the budget (`budget`), what is done to a replica (`state::sweep`).

use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::{Rows, ShardMachine};
use crate::memory::{Account, MemoryBudget};
use crate::state::{Demand, sweep};

/// How often it looks.
const TURN: Duration = Duration::from_millis(100);
/// How often the memory of the stores is measured.
const MEASURE_EVERY: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    stopped: Condvar,
}

#[derive(Debug, Default)]
struct State {
    stopping: bool,
    replicas: Vec<Weak<Rows>>,
}

/// Owns the thread; dropping it ends and joins it.
#[derive(Debug)]
pub struct Sweeper {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Sweeper {
    /// Starts the thread; none is needed without a limit.
    ///
    /// # Errors
    /// When the system has no thread to give.
    pub fn start(budget: &Arc<MemoryBudget>) -> std::io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let thread = match budget.limit() {
            None => None,
            Some(_) => {
                let (mine, budget) = (Arc::clone(&shared), Arc::clone(budget));
                Some(std::thread::Builder::new().name("sweeper".into()).spawn(move || run(&mine, &budget))?)
            }
        };
        Ok(Sweeper { shared, thread })
    }

    /// Takes care of this replica until it is gone.
    pub fn add(&self, machine: &ShardMachine) {
        let mut state = self.shared.state.lock();
        state.replicas.retain(|rows| rows.strong_count() > 0);
        state.replicas.push(Arc::downgrade(machine.rows()));
    }
}

impl Drop for Sweeper {
    fn drop(&mut self) {
        self.shared.state.lock().stopping = true;
        self.shared.stopped.notify_one();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the sweeper's thread had panicked");
        }
    }
}

/// The part of the stores' indexes and filters that takes the place of rows. An eighth of the budget is planned on top
/// of it, and rows always keep half.
fn charge_for(store_bytes: u64, budget: u64) -> u64 {
    store_bytes.saturating_sub((budget / 8).max(64 << 20)).min(budget / 2)
}

fn run(shared: &Shared, budget: &Arc<MemoryBudget>) {
    let (mut stores, mut measured_at) = (Account::new(Arc::clone(budget)), Instant::now());
    loop {
        let replicas = {
            let mut state = shared.state.lock();
            if !state.stopping {
                shared.stopped.wait_for(&mut state, TURN);
            }
            if state.stopping {
                return;
            }
            state.replicas.clone()
        };
        // One at a time: a replica that was closed is not held by this.
        let there = || replicas.iter().filter_map(Weak::upgrade);
        if measured_at.elapsed() >= MEASURE_EVERY {
            measured_at = Instant::now();
            let bytes = there().map(|rows| rows.store().index_bytes()).sum();
            stores.set(charge_for(bytes, budget.limit().unwrap_or(u64::MAX)));
        }
        let has_waited = budget.take_waited();
        if !budget.is_crowded() && !has_waited {
            continue;
        }
        let node = there().map(|rows| sweep::demand(&rows)).fold(Demand::default(), Demand::plus);
        if has_waited {
            there().for_each(|rows| sweep::yield_spare_memory(&rows, node));
        }
        there().for_each(|rows| sweep::sweep(&rows, node));
    }
}
