//! A trainer on resident rows whose arithmetic is exact: each step adds 1 to every value of its rows.

use evershard::resident::{Due, Peer, ResidentRows};
use evershard::{Job, Table, Worker};

use super::eventually;

pub(crate) struct Resident {
    pub(crate) worker: Worker,
    pub(crate) rows: ResidentRows,
    pub(crate) table: Table,
}

impl Resident {
    /// `table` has SGD with a rate of 1.
    pub(crate) async fn join(job: &Job, table: &Table, capacity: usize) -> Self {
        let mut worker = job.worker(0).await.unwrap();
        let rows = ResidentRows::open(&mut worker, &[table], capacity).await.unwrap();
        Resident { worker, rows, table: table.clone() }
    }

    pub(crate) async fn step(&self, ids: &[u64]) {
        self.rows.train(&[(&self.table, ids, &vec![-1.0; ids.len() * self.table.dim()])]).await.unwrap();
        self.rows.tick().unwrap();
    }

    pub(crate) async fn lookup(&self, ids: &[u64]) -> Vec<f32> {
        let mut weights = vec![0.0; ids.len() * self.table.dim()];
        self.rows.lookup(&[(&self.table, ids)], &mut [&mut weights]).await.unwrap();
        weights
    }

    /// Its cursor is the clock that it reaches.
    pub(crate) async fn commit(&mut self) {
        let span = self.rows.cut().await.unwrap().expect("a step since the last cut");
        self.worker.commit(&span, &self.rows.clock().to_le_bytes(), Vec::new(), &[]).await.unwrap();
    }

    /// Returns when another client waits for the steps that are not committed.
    pub(crate) async fn until_due(&self) {
        let is_due =
            || async { (self.rows.due() == Due::Now).then_some(()).ok_or_else(|| "not due".to_owned()) };
        eventually("the trainer hears of the other client", is_due).await;
    }
}

/// What the ranks tell each other before a step.
pub(crate) async fn lead(ranks: &[ResidentRows]) {
    for follower in &ranks[1..] {
        let lead = ranks[0].lead().await.unwrap();
        let grant = (follower.hold() != lead[0]).then(|| ranks[0].grant().unwrap());
        follower.follow(lead, grant.as_deref()).unwrap();
    }
}

/// Its cursor is its rank.
pub(crate) fn peer(worker: &Worker) -> Peer {
    Peer { epoch: worker.epoch(), cursor: vec![worker.rank() as u8], progress: Vec::new() }
}

/// The one value that all of these weights have.
#[track_caller]
pub(crate) fn uniform(weights: &[f32]) -> f32 {
    let other = weights.iter().position(|weight| *weight != weights[0]);
    assert_eq!(other.map(|at| (at, weights[at])), None, "the first value is {}", weights[0]);
    weights[0]
}
