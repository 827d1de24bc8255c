//! A replica answers no read from a copy that is still being made.

use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::{Consistency, ErrorKind, PullRequest, ReplicaMove, RestoreCheckpointRequest};

use crate::support::checkpoint::{Place, restore};
use crate::support::gate::Gate;
use crate::support::placement::change;
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually, raw};

const ID: u64 = 7;

async fn read(cluster: &Cluster, node: u64, table: u32, terms: PullRequest) -> Result<Vec<f32>, ErrorKind> {
    let reply = raw::pull_as(cluster, node, table, &[ID], terms).await;
    reply.map(|reply| raw::floats(&reply)).map_err(|status| raw::kind(&status))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_voter_answers_only_with_the_rows_from_before_its_promotion() {
    let home = tempfile::tempdir().unwrap();
    let promotion = Gate::new(home.path(), "move::after_promote");
    let apply = Gate::new(home.path(), "apply::before_batch");
    let environment = vec![Gate::environment(&[&promotion])];
    let mut cluster =
        Cluster::start(Options { nodes: 4, shards: 1, environment, ..Options::default() }).await;
    let table = Trainer::connect(&cluster.endpoints()).await.integers("items", 1).await;
    let number = table.table.number();
    let shard = raw::shard_of(&cluster, number, ID).await;
    let to_node = (1..=4).find(|node| shard.replicas.iter().all(|placed| placed.node != *node)).unwrap();
    cluster.kill(to_node);
    cluster.node_mut(to_node).start(Some(&Gate::environment(&[&apply]).1));
    cluster.wait_ready().await;
    // The push below must not need the meta group for a session.
    table.set(&[ID], &[1.0]).await.unwrap();
    let written = cluster.replica(cluster.leader_of(0).await, 0).await.unwrap().applied;

    promotion.close();
    change(&cluster, Change::Move(ReplicaMove { shard: 0, to_node, ..Default::default() })).await;
    promotion.reached().await;
    eventually("the learner has the table", || async {
        let replica = cluster.replica(to_node, 0).await.ok_or("no replica")?;
        if replica.applied >= written { Ok(()) } else { Err(format!("{replica:?}")) }
    })
    .await;
    apply.close();
    table.set(&[ID], &[2.0]).await.unwrap();
    promotion.open();
    eventually("the promotion is in its log", || async {
        let replica = cluster.replica(to_node, 0).await.ok_or("no replica")?;
        if replica.role().votes() { Ok(()) } else { Err(format!("{replica:?}")) }
    })
    .await;

    let any = PullRequest { group: shard.group, consistency: Consistency::Any.into(), ..Default::default() };
    assert_eq!(read(&cluster, to_node, number, any.clone()).await, Err(ErrorKind::Unavailable));
    apply.open();
    let first = eventually("it answers", || async {
        read(&cluster, to_node, number, any.clone()).await.map_err(|kind| format!("{kind:?}"))
    });
    assert_eq!(first.await, [2.0]);
}

/// A lagging follower is in this state when clients already know the restored table.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_that_a_restore_is_loading_is_not_read() {
    let place = Place::new();
    let loading = Gate::new(place.home.path(), "some_tables::begun");
    let environment = vec![Gate::environment(&[&loading])];
    let cluster =
        Cluster::start(Options { nodes: 1, replicas: 1, shards: 1, environment, ..Options::default() }).await;
    let table = Trainer::connect(&cluster.endpoints()).await.integers("items", 1).await;
    table.set(&[ID], &[1.0]).await.unwrap();
    place.create(&cluster, 1, "day-1").await.unwrap();
    let group = raw::shard_of(&cluster, table.table.number(), ID).await.group;
    let restored = table.table.number() + 1;
    let terms = [(Consistency::Any, 0), (Consistency::Bounded, 60_000)].map(|(level, max_staleness_ms)| {
        PullRequest { group, consistency: level.into(), max_staleness_ms, ..Default::default() }
    });

    loading.close();
    let reading = async {
        loading.reached().await;
        for terms in terms.clone() {
            assert_eq!(read(&cluster, 1, restored, terms).await, Err(ErrorKind::Unavailable));
        }
        loading.open();
    };
    let (url, tables) = (place.url.clone(), vec!["items".into()]);
    let request = RestoreCheckpointRequest { url, name: "day-1".into(), tables, ..Default::default() };
    let (done, ()) = tokio::join!(restore(&cluster, 1, request), reading);
    done.unwrap();
    for terms in terms {
        assert_eq!(read(&cluster, 1, restored, terms).await, Ok(vec![1.0]));
    }
}
