//! Several workers have the same resident rows, and the first one commits for all.

use std::time::Duration;

use evershard::resident::{Due, ResidentRows};
use evershard::{Error, ErrorKind, Job, Table, Worker};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;

use crate::support::resident::{lead, peer, uniform};
use crate::support::trainer::{Trainer, in_step};
use crate::support::{Cluster, PATIENCE};

const DIM: usize = 4;
const IDS: [u64; 6] = [1, 2, 3, 5, 8, 13];

struct Team {
    cluster: Cluster,
    job: Job,
    table: Table,
    first: Worker,
    second: Worker,
    ranks: [ResidentRows; 2],
}

impl Team {
    /// Has made one step, and has not committed it.
    async fn start() -> Self {
        let cluster = Cluster::with_shards(2).await;
        let trainer = Trainer::connect(&cluster.endpoints()).await;
        let table = trainer.integers("rows", DIM).await.table;
        let job = trainer.client.job("ml", in_step(2)).await.unwrap();
        let mut first = job.worker(0).await.unwrap();
        let mut second = job.worker(1).await.unwrap();
        let open = async |worker| ResidentRows::open(worker, &[&table], 1 << 20).await.unwrap();
        let ranks = [open(&mut first).await, open(&mut second).await];
        let team = Team { cluster, job, table, first, second, ranks };
        team.step().await;
        team
    }

    async fn step(&self) {
        lead(&self.ranks).await;
        for rows in &self.ranks {
            rows.train(&[(&self.table, &IDS, &[-1.0; IDS.len() * DIM])]).await.unwrap();
            rows.tick().unwrap();
        }
    }

    async fn commit(&mut self) -> Result<(), Error> {
        let span = self.ranks[0].cut().await?.unwrap();
        self.first.commit(&span, &[0], Vec::new(), &[peer(&self.second)]).await
    }

    async fn lookup(&self, rank: usize, ids: &[u64]) -> f32 {
        let mut weights = vec![0.0; ids.len() * DIM];
        self.ranks[rank].lookup(&[(&self.table, ids)], &mut [&mut weights]).await.unwrap();
        uniform(&weights)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_waits_until_the_first_worker_lets_go() {
    let mut team = Team::start().await;
    let other = Trainer::connect(&team.cluster.endpoints()).await;
    let table = other.table("rows").await.table;
    let mut write = tokio::spawn(async move { table.add(&IDS, &[100.0; IDS.len() * DIM]).await });
    timeout(PATIENCE, team.ranks[0].wanted()).await.expect("it hears of the writer").unwrap();
    team.commit().await.unwrap();
    assert!(timeout(Duration::from_secs(1), &mut write).await.is_err(), "the follower still has its rows");
    assert_eq!(team.ranks[0].due(), Due::Now);
    team.ranks[1].let_go().await.unwrap();
    team.ranks[0].let_go().await.unwrap();
    timeout(PATIENCE, write).await.expect("the write ends").unwrap().unwrap();
    assert_eq!(team.lookup(1, &IDS).await, 101.0);
    team.step().await;
    assert_eq!(team.lookup(1, &IDS).await, 102.0);
    team.commit().await.unwrap();

    for rows in &team.ranks {
        rows.close().await;
    }
    team.second.advance(2, &[1]).unwrap();
    tokio::try_join!(team.first.tick(&[]), team.second.tick(&[1])).unwrap();
    let successor = team.job.worker(1).await.unwrap();
    assert_eq!((successor.clock(), successor.cursor()), (3, &[1][..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_for_a_replaced_follower_changes_nothing() {
    let mut team = Team::start().await;
    team.commit().await.unwrap();
    team.step().await;
    let successor = team.job.worker(1).await.unwrap();
    assert_eq!((successor.clock(), successor.cursor()), (1, &[1][..]));
    assert_eq!(team.commit().await.unwrap_err().kind(), ErrorKind::Fenced);
    let other = Trainer::connect(&team.cluster.endpoints()).await;
    assert_eq!(uniform(&other.table("rows").await.table.pull_vec(&IDS).await.unwrap()), 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_takes_rows_from_the_first_worker_and_survives_damaged_ones() {
    let team = Team::start().await;
    let fresh = [20, 21, 22];
    team.lookup(0, &fresh).await;
    let exported = team.ranks[0].export(&[(&team.table, &fresh)]);
    let pulled = team.ranks[1].statistics().pulled_rows;
    assert_eq!(team.ranks[1].import(&exported[..exported.len() - 1]).unwrap_err().kind(), ErrorKind::Invalid);
    team.ranks[1].import(&exported).unwrap();
    assert_eq!(team.lookup(1, &fresh).await, 0.0);
    assert_eq!(team.ranks[1].statistics().pulled_rows, pulled);
    assert_eq!(team.ranks[0].grant().unwrap_err().kind(), ErrorKind::Invalid);

    let random = &mut StdRng::seed_from_u64(1);
    for _ in 0..2000 {
        let mut damaged = exported.clone();
        damaged[random.random_range(0..exported.len())] = random.random();
        let _ = team.ranks[1].import(&damaged);
    }
    assert_eq!(team.lookup(1, &IDS).await, 1.0, "no import replaces a resident row");
}
