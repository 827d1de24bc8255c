//! Clients that push and pull while the cluster is broken, and what must be in the table afterwards.
//!
//! The table is of SGD with a learning rate of 1, the gradients are integers: a row is exactly the negated sum of its gradients, and one
//! push that is lost or counted twice shows. Beside it other clients assign and read `registers`, which shows what has no order.

mod batch;
mod ledger;
mod registers;
mod settle;
mod trainer;

use std::sync::Arc;
use std::time::Duration;

use evershard::definition;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::checks::{Checks, Promise};
use crate::endpoints::Endpoints;
use crate::error::ChaosError;
use batch::DIM;
pub(crate) use ledger::Ledger;
use trainer::Trainer;

/// With everything mended no push takes as long.
const PATIENCE: Duration = Duration::from_mins(2);

/// What clients saw since they were last asked.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Seen {
    /// Pushes acknowledged since the beginning.
    pub(crate) pushes: u64,
    /// Messages that were sent again since the beginning.
    pub(crate) retries: u64,
    /// The longest that an operation took that was answered since.
    pub(crate) longest: Duration,
}

/// All clients of a run.
#[derive(Debug)]
pub(crate) struct Workload {
    pub(crate) table: String,
    trainers: Vec<Arc<Trainer>>,
    /// Pushes only when asked to.
    prober: Arc<Trainer>,
    /// By what they are called.
    running: Mutex<Vec<(String, JoinHandle<()>)>>,
    stop: CancellationToken,
}

impl Workload {
    /// Creates the table, and others for registers, and lets `clients` begin.
    pub(crate) async fn start(
        endpoints: &Endpoints,
        table: String,
        clients: u64,
        seed: u64,
        checks: &Arc<Checks>,
    ) -> Result<Self, ChaosError> {
        let definition = definition::sparse(&table, DIM as u32, definition::sgd(1.0));
        let stop = CancellationToken::new();
        let (mut trainers, mut running) = (Vec::new(), Vec::new());
        for number in 0..clients {
            let trainer = Arc::new(Trainer::connect(endpoints, definition.clone(), number, seed).await?);
            trainers.push(Arc::clone(&trainer));
            let (checks, stop) = (Arc::clone(checks), stop.clone());
            let train = async move { trainer.train(&checks, &stop).await };
            running.push((format!("client {number}"), tokio::spawn(train)));
        }
        let registers = format!("registers-{table}");
        let registers = registers::start(endpoints, &registers, clients, seed, checks, &stop).await?;
        running.push(("the clients of the registers".to_owned(), registers));
        let prober = Arc::new(Trainer::connect(endpoints, definition, clients, seed).await?);
        Ok(Workload { table, trainers, prober, running: Mutex::new(running), stop })
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Trainer>> {
        self.trainers.iter().chain([&self.prober])
    }

    /// Asking begins a new longest gap.
    pub(crate) fn seen(&self) -> Seen {
        let mut seen = Seen::default();
        for trainer in self.all() {
            let stats = trainer.stats();
            seen.pushes += trainer.pushes();
            seen.retries += stats.retries;
            seen.longest = seen.longest.max(Duration::from_micros(stats.longest_gap_us));
        }
        seen
    }

    /// One push of a client that has nothing else under way; whether it was acknowledged at all. Servers may take `start_max` to start.
    pub(crate) async fn probe(&self, start_max: Duration, checks: &Checks) -> bool {
        timeout(start_max + PATIENCE, self.prober.push(checks)).await.is_ok()
    }

    /// Lets all clients come to an end, and answers what must be in the table.
    pub(crate) async fn finish(&self, checks: &Checks) -> Ledger {
        self.stop.cancel();
        let running = std::mem::take(&mut *self.running.lock());
        // Of all together: where nobody is answered, many clients would take hours.
        let deadline = Instant::now() + PATIENCE;
        for (name, mut client) in running {
            match timeout_at(deadline, &mut client).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => checks.unknown(Promise::Sums, format!("{name} ended: {error}")),
                Err(_) => {
                    client.abort();
                    let what = format!(
                        "{name}: not everything was acknowledged within {PATIENCE:?} after the faults \
                             stopped"
                    );
                    checks.broken(Promise::Liveness, what);
                }
            }
        }
        let mut ledger = Ledger::default();
        for trainer in self.all() {
            ledger.merge(&trainer.ledger());
        }
        ledger
    }
}
