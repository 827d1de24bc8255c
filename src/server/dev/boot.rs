//! From started processes to a cluster in which every shard has a leader.

use std::time::Duration;

use evershard_proto::cluster_version::CLUSTER_VERSION_MAX;
use evershard_proto::v1::admin_service_client::AdminServiceClient;
use evershard_proto::v1::{GetRoutingRequest, InitClusterRequest, NodeAddress, RaiseVersionRequest, Routing};
use evershard_security::{Channel, Connector};
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tonic::transport::Endpoint;

use super::DevError;
use super::layout::{Layout, Settings};

const POLL: Duration = Duration::from_millis(10);
const CALL_MAX: Duration = Duration::from_secs(10);
const RAISE_WITHIN: Duration = Duration::from_secs(10);
const RAISE_EVERY: Duration = Duration::from_millis(100);

/// Creates the cluster when the directory never held one, waits until every shard has a leader, and raises
/// the cluster to the newest version.
pub(crate) async fn boot(layout: Layout, mut settings: Settings, seconds: u64) -> Result<(), DevError> {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let mut clients = Vec::new();
    for node in settings.node_ids() {
        clients.push(client(&layout, &settings.address(node))?);
    }
    if !settings.created {
        create(&mut clients[0], &settings, deadline, seconds).await?;
        settings.created = true;
        settings.save(&layout)?;
    }
    wait_for_leaders(&mut clients, deadline, seconds).await?;
    raise_version(&mut clients[0]).await;
    Ok(())
}

/// All nodes run this build, so no rollback of single nodes needs the older version. That needs an answer from each of them,
/// and one may still be starting when the others have elected all leaders.
async fn raise_version(client: &mut AdminServiceClient<Channel>) {
    let deadline = Instant::now() + RAISE_WITHIN;
    while let Err(status) = client.raise_version(RaiseVersionRequest { version: None }).await {
        if routing(client).await.is_some_and(|routing| routing.cluster_version == CLUSTER_VERSION_MAX) {
            return;
        }
        if Instant::now() >= deadline {
            tracing::warn!(
                error = status.message(),
                "the cluster keeps its version until a start with all nodes"
            );
            return;
        }
        sleep(RAISE_EVERY).await;
    }
}

fn client(layout: &Layout, address: &str) -> Result<AdminServiceClient<Channel>, DevError> {
    let endpoint = Endpoint::from_shared(address.to_owned())
        .map_err(|error| DevError::Invalid { what: format!("{address} is not an address: {error}") })?
        .connect_timeout(Duration::from_secs(1))
        .timeout(CALL_MAX);
    Ok(AdminServiceClient::new(
        Connector::for_client(layout.authority().credentials("admin")).lazy(&endpoint),
    ))
}

/// The routing table of the node at `address`, if it answers.
pub(super) async fn routing_at(layout: &Layout, address: &str) -> Option<Routing> {
    routing(&mut client(layout, address).ok()?).await
}

async fn routing(client: &mut AdminServiceClient<Channel>) -> Option<Routing> {
    let reply = timeout(Duration::from_secs(2), client.get_routing(GetRoutingRequest::default())).await;
    Some(reply.ok()?.ok()?.into_inner())
}

async fn create(
    client: &mut AdminServiceClient<Channel>,
    settings: &Settings,
    deadline: Instant,
    seconds: u64,
) -> Result<(), DevError> {
    let request = InitClusterRequest {
        nodes: settings.node_ids().map(|id| NodeAddress { id, address: settings.address(id) }).collect(),
        shards: settings.shards,
        replicas: settings.replicas,
        cluster_version: None,
    };
    loop {
        // A reply may have been lost, here or in the start before: an existing cluster is what we want.
        if let Ok(routing) =
            client.get_routing(GetRoutingRequest { any_version: true, confirmed: false }).await
            && !routing.get_ref().cluster_id.is_empty()
        {
            return Ok(());
        }
        let status = match client.init_cluster(request.clone()).await {
            Ok(_) => return Ok(()),
            Err(status) => status,
        };
        match status.code() {
            // Not up yet, or a reply lost: look again, then ask again.
            Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Unknown
            | Code::AlreadyExists => {}
            _ => return Err(DevError::Init { status: Box::new(status) }),
        }
        if Instant::now() >= deadline {
            return Err(DevError::NotReady { seconds, missing: format!("node 1 says: {status}") });
        }
        sleep(POLL).await;
    }
}

async fn wait_for_leaders(
    clients: &mut [AdminServiceClient<Channel>],
    deadline: Instant,
    seconds: u64,
) -> Result<(), DevError> {
    loop {
        let mut views = Vec::new();
        for client in clients.iter_mut() {
            views.extend(routing(client).await);
        }
        let missing = match leaderless(&views) {
            Ok(()) => return Ok(()),
            Err(missing) => missing,
        };
        if Instant::now() >= deadline {
            return Err(DevError::NotReady { seconds, missing });
        }
        sleep(POLL).await;
    }
}

/// Says which shards have no leader that any node knows of. There are as many as the newest view has: a restore may have changed their number
/// since the cluster was created.
fn leaderless(views: &[Routing]) -> Result<(), String> {
    let Some(newest) = views.iter().max_by_key(|view| view.version) else {
        return Err("no node answers".to_owned());
    };
    if newest.shards.is_empty() {
        return Err("there are no shards yet".to_owned());
    }
    let is_led = |group: u64| {
        views.iter().flat_map(|view| &view.shards).any(|known| known.group == group && known.leader_node != 0)
    };
    let without = newest.shards.iter().filter(|shard| !is_led(shard.group));
    let without: Vec<String> = without.map(|shard| shard.shard.to_string()).collect();
    if without.is_empty() { Ok(()) } else { Err(format!("no leader for shards {}", without.join(", "))) }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::ShardDescription;

    use super::*;

    /// The shards' groups, by number, begin with `first_group`.
    fn view(version: u64, first_group: u64, leaders: &[u64]) -> Routing {
        let shards = (0..)
            .zip(leaders)
            .map(|(shard, leader)| ShardDescription {
                shard,
                group: first_group + u64::from(shard),
                leader_node: *leader,
                ..Default::default()
            })
            .collect();
        Routing { version, shards, ..Default::default() }
    }

    #[test]
    fn ready_is_when_some_node_knows_the_leader_of_every_shard() {
        assert_eq!(leaderless(&[]), Err("no node answers".to_owned()));
        assert_eq!(leaderless(&[view(0, 1, &[])]), Err("there are no shards yet".to_owned()));
        assert_eq!(leaderless(&[view(1, 1, &[1, 0])]), Err("no leader for shards 1".to_owned()));
        assert_eq!(leaderless(&[view(1, 1, &[1, 0]), view(1, 1, &[0, 3])]), Ok(()));
    }

    /// The cluster was created with three shards. One of its nodes has not heard yet that they are sealed.
    #[test]
    fn a_cluster_that_was_restored_onto_fewer_shards_is_ready_with_these() {
        let before = view(4, 1, &[0, 0, 0]);
        assert_eq!(leaderless(&[before.clone(), view(9, 4, &[2])]), Ok(()));
        assert_eq!(leaderless(&[before, view(9, 4, &[0])]), Err("no leader for shards 0".to_owned()));
    }
}
