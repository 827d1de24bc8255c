//! kill -9 of servers, again and again, under four pushing clients: by turns of one that leads a shard, of the one that leads
//! least, and of any. Nothing acknowledged is lost, nothing is applied twice, replicas stay bit-identical, and every node
//! reopens.

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::support::pusher::{Load, Pusher, finish_all, wait_progress};
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, setting};

const DIM: usize = 8;
const CLIENTS: u64 = 4;

/// Whom the next kill hits.
async fn next_victim(cluster: &Cluster, kill: usize, random: &mut StdRng) -> u64 {
    let mut leaders = Vec::new();
    for shard in cluster.shards() {
        leaders.push(cluster.leader_of(shard).await);
    }
    let ids = cluster.ids();
    let leads = |id: &u64| leaders.iter().filter(|leader| *leader == id).count();
    let victim = match kill % 3 {
        0 => leaders.get(kill / 3 % leaders.len()).copied(),
        1 => ids.iter().copied().min_by_key(leads),
        _ => ids.choose(random).copied(),
    };
    victim.expect("there are servers and shards")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_servers_lose_nothing_and_double_nothing() {
    let kills = setting("EVERSHARD_KILLS", 10);
    // The default timers: failover is what this is about.
    let options =
        Options { shards: 4, server_args: Vec::new(), ..Options::default() }.arg("--flush-interval-ms", 500);
    let mut cluster = Cluster::start(options).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("audit", DIM).await;
    let pushers: Vec<Pusher> = (0..CLIENTS)
        .map(|seed| Pusher::start(cluster.endpoints(), Load::small("audit", DIM), seed))
        .collect();
    wait_progress(&pushers, 1).await;

    let mut random = StdRng::seed_from_u64(7);
    for kill in 0..kills {
        let victim = next_victim(&cluster, kill, &mut random).await;
        cluster.kill(victim);
        wait_progress(&pushers, 5).await;
        cluster.restart(victim);
        // A majority of every shard must be there before the next one goes.
        cluster.wait_ready().await;
        cluster.wait_caught_up().await;
        wait_progress(&pushers, 1).await;
    }

    let ledger = finish_all(pushers).await;
    eprintln!("{kills} kills, {} acknowledged pushes", ledger.pushes);
    ledger.assert_matches(&table.pull(&ledger.ids()).await.unwrap(), DIM);
    cluster.assert_replicas_equal().await;

    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready().await;
    ledger.assert_matches(&table.pull(&ledger.ids()).await.unwrap(), DIM);
    cluster.assert_replicas_equal().await;
}
