//! A network that is slower than the election timeout, or that leads a client to the wrong node, is not an outage.

use std::time::Duration;

use evershard_proto::v1::GetNodeStatusRequest;
use evershard_proto::v1::admin_service_client::AdminServiceClient;
use tokio::net::TcpListener;
use tonic::transport::Endpoint;

use crate::support::metrics::metric;
use crate::support::proxy::Mode;
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushes_and_reads_succeed_while_round_trips_exceed_the_lease() {
    let options = Options { shards: 2, proxied: true, ..Options::default() };
    let options =
        options.arg("--heartbeat-ms", 30).arg("--election-min-ms", 100).arg("--election-max-ms", 200);
    let cluster = Cluster::start(options).await;
    Trainer::connect(&cluster.endpoints()).await.integers("t", 1).await;
    let set = |mode| cluster.ids().into_iter().for_each(|node| cluster.proxy(node).set(mode));
    set(Mode::Delay(Duration::from_millis(120)));
    let endpoints = cluster.endpoints();
    let (writer, reader) = tokio::join!(Trainer::connect(&endpoints), Trainer::connect(&endpoints));
    let (writer, reader, ids) = (writer.table("t").await, reader.table("t").await, Vec::from_iter(0..16));
    for pushes in 1..=5u8 {
        writer.push(&ids, &[-1.0; 16]).await.unwrap();
        assert_eq!(reader.pull(&ids).await.unwrap(), [f32::from(pushes); 16]);
    }
    assert!(metric(&cluster, 1, "evershard_timer_stretch").await > 2.0);
    set(Mode::Pass);
    eventually("the timers recover", || async {
        let stretch = metric(&cluster, 1, "evershard_timer_stretch").await;
        if stretch < 2.0 { Ok(()) } else { Err(format!("{stretch}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_channel_that_reached_the_wrong_node_connects_again() {
    let cluster = Cluster::with_shards(1).await;
    // Stands for a name server whose first answer for node 1 is node 2's address.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dialled = format!("http://{}", listener.local_addr().unwrap());
    let ports = [2, 1].map(|node| cluster.node(node).settings.grpc_port);
    tokio::spawn(async move {
        for port in ports {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut node = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut node).await });
        }
    });
    let endpoint = Endpoint::from_shared(dialled).unwrap().origin(cluster.node(1).address().parse().unwrap());
    let client = AdminServiceClient::new(endpoint.connect_lazy());
    let status = eventually("an answer", || async {
        client
            .clone()
            .get_node_status(GetNodeStatusRequest::default())
            .await
            .map_err(|status| status.to_string())
    })
    .await;
    assert_eq!(status.into_inner().node, 1);
}
