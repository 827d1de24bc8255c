//! An attempt of an operator's command that arrives after its retry is refused, and so is the retry of a restore that is done.

use evershard::services::Services;
use evershard_proto::ATTEMPT_METADATA;
use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::{
    ChangePlacementRequest, DropTableRequest, Quota, RemoveJobRequest, ReplicaMove, RestoreCheckpointRequest,
    TransferLeaderRequest,
};
use tonic::{Request, Response, Status};

use crate::support::checkpoint::Place;
use crate::support::trainer::{Trainer, in_step};
use crate::support::{Cluster, eventually};

/// Sends a call's retry and then its first attempt, which must be refused. Returns the reply to the retry.
async fn retry_first<M: Clone, T>(
    message: M,
    send: impl AsyncFn(Request<M>) -> Result<Response<T>, Status>,
) -> T {
    let call: u64 = rand::random();
    let attempt = |number: u32| {
        let mut request = Request::new(message.clone());
        request.metadata_mut().insert(ATTEMPT_METADATA, format!("{call}:{number}").parse().unwrap());
        request
    };
    let what = std::any::type_name::<M>();
    let reply = send(attempt(1)).await.unwrap_or_else(|status| panic!("{what}: {status}"));
    let Err(late) = send(attempt(0)).await else { panic!("{what}: the late attempt was accepted") };
    assert!(late.message().contains("a later attempt"), "{what}: {late}");
    reply.into_inner()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_refuses_an_attempt_that_its_retry_has_overtaken() {
    let (cluster, place) = (Cluster::with_shards(1).await, Place::new());
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let number = trainer.integers("items", 1).await.table.number();
    trainer.client.job("job", in_step(1)).await.unwrap();
    let meta_leader = eventually("a meta leader", || async {
        cluster
            .routing(1)
            .await
            .map(|it| it.meta_leader_node)
            .filter(|node| *node != 0)
            .ok_or_else(String::new)
    })
    .await;
    // Calls through another node are forwarded.
    let other = |node: u64| Services(cluster.channel(node % 3 + 1));
    let (leader, follower) = (Services(cluster.channel(meta_leader)), other(meta_leader));

    let quota = Quota { namespace: "ads".into(), tables: 1, ..Quota::default() };
    retry_first(quota, async |it| follower.namespaces().set_quota(it).await).await;
    let fulfilled = Change::Move(ReplicaMove { shard: 0, to_node: 1, ..ReplicaMove::default() });
    for change in [Change::CancelDrain(1), fulfilled] {
        let request = ChangePlacementRequest { change: Some(change) };
        retry_first(request, async |it| leader.cluster().change_placement(it).await).await;
    }
    let to_node = cluster.leader_of(0).await;
    let transfer = TransferLeaderRequest { shard: 0, to_node };
    retry_first(transfer, async |it| other(to_node).admin().transfer_leader(it).await).await;
    let remove = RemoveJobRequest { name: "job".into() };
    retry_first(remove, async |it| follower.jobs().remove_job(it).await).await;

    let create = async |it| follower.checkpoints().create_checkpoint(it).await;
    let mut events = retry_first(place.request("day-1"), create).await;
    while events.message().await.unwrap().is_some() {}
    let drop = DropTableRequest { name: "items".into(), number };
    retry_first(drop, async |it| follower.admin().drop_table(it).await).await;
    let restore =
        RestoreCheckpointRequest { url: place.url.clone(), name: "day-1".into(), ..Default::default() };
    retry_first(restore, async |it| follower.checkpoints().restore_checkpoint(it).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_retry_of_a_committed_restore_keeps_the_pushes_since() {
    let (cluster, place) = (Cluster::with_shards(1).await, Place::new());
    let client = Trainer::connect(&cluster.endpoints()).await.client;
    let items = evershard::definition::sparse("items", 1, None);
    client.create_table(items).await.unwrap().assign(&[1], &[1.0]).await.unwrap();
    client.checkpoint(&place.url, "day-1", Default::default()).await.unwrap();
    let node = Services(cluster.channel(1));
    for (call, tables) in [(1, vec![]), (2, vec!["items".to_owned()])] {
        let restore = async |attempt: u32| {
            let (url, name, tables) = (place.url.clone(), "day-1".into(), tables.clone());
            let mut request =
                Request::new(RestoreCheckpointRequest { url, name, tables, ..Default::default() });
            request.metadata_mut().insert(ATTEMPT_METADATA, format!("{call}:{attempt}").parse().unwrap());
            let mut events = node.checkpoints().restore_checkpoint(request).await.unwrap().into_inner();
            while events.message().await?.is_some() {}
            Ok::<_, Status>(())
        };
        restore(0).await.unwrap();
        let table = Trainer::connect(&cluster.endpoints()).await.client.table("items").await.unwrap();
        assert_eq!(table.pull_vec(&[1]).await.unwrap(), [1.0]);
        table.assign(&[1], &[2.0]).await.unwrap();
        let retried = restore(1).await.unwrap_err();
        assert!(retried.message().contains("has committed the restore"), "{retried}");
        assert_eq!(table.pull_vec(&[1]).await.unwrap(), [2.0]);
    }
}
