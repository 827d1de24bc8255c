//! A cluster to which clients push all the time, while a test does to it what it has to bear: no call may fail, and in the end every row is
//! what was acknowledged, on every replica alike.

use super::Cluster;
use super::ledger::Ledger;
use super::pusher::{Load, Pusher, finish_all, wait_progress};
use super::trainer::{Table, Trainer};

const CLIENTS: u64 = 2;

/// See the module.
pub(crate) struct Audited {
    pub(crate) cluster: Cluster,
    table: Table,
    dim: usize,
    pushers: Vec<Pusher>,
}

impl Audited {
    /// From now on clients push `load`, to a table that is made for it.
    pub(crate) async fn over(cluster: Cluster, load: Load) -> Self {
        let trainer = Trainer::connect(&cluster.endpoints()).await;
        let table = trainer.integers(&load.table, load.dim).await;
        let push = |seed| Pusher::start(cluster.endpoints(), load.clone(), seed);
        let pushers = (0..CLIENTS).map(push).collect();
        let run = Audited { cluster, table, dim: load.dim, pushers };
        run.goes_on(10).await;
        run
    }

    /// Waits until every client was acknowledged so many pushes more.
    pub(crate) async fn goes_on(&self, pushes: u64) {
        wait_progress(&self.pushers, pushes).await;
    }

    /// A node leads every shard.
    pub(crate) async fn lead(&self, node: u64) {
        for shard in self.cluster.shards() {
            self.cluster.transfer(shard, node).await;
        }
    }

    /// What was done to the cluster is over: all replicas are at work and have what was pushed meanwhile.
    pub(crate) async fn recovers(&self) {
        self.cluster.wait_ready().await;
        self.cluster.wait_caught_up().await;
        self.goes_on(5).await;
    }

    /// As [`Audited::finish`], where not every node has every shard.
    pub(crate) async fn finish_moved(self) {
        self.goes_on(5).await;
        let ledger = finish_all(self.pushers).await;
        ledger.assert_matches(&self.table.pull(&ledger.ids()).await.unwrap(), self.dim);
        self.cluster.assert_replicas_equal().await;
    }

    /// Ends the clients; fails the test unless every row is exact and all replicas are equal.
    pub(crate) async fn finish(self) -> (Cluster, Ledger) {
        self.recovers().await;
        let Audited { cluster, table, dim, pushers } = self;
        let ledger = finish_all(pushers).await;
        cluster.wait_caught_up().await;
        ledger.assert_matches(&table.pull(&ledger.ids()).await.unwrap(), dim);
        cluster.assert_replicas_equal().await;
        (cluster, ledger)
    }
}
