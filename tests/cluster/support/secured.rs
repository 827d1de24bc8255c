//! Clusters with TLS, which form by themselves.

use std::time::Duration;

use evershard::{Client, ClientOptions, Credentials, Error};
use evershard_security::{Authority, Channel, Connector};
use tempfile::TempDir;
use tonic::transport::Endpoint;

use super::{Cluster, Options, PATIENCE, eventually};

pub(crate) const HOST: &str = "127.0.0.1";

/// A CA with a certificate for this machine.
pub(crate) struct Certs {
    pub(crate) authority: Authority,
    _dir: TempDir,
}

impl Certs {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::at(dir.path());
        authority.prepare_loopback().unwrap();
        Certs { authority, _dir: dir }
    }

    /// Starts the nodes, and waits until all are ready.
    pub(crate) async fn start(&self, options: Options) -> Cluster {
        let mut cluster = self.prepare(options).await;
        cluster.start_all();
        all_ready(&cluster).await;
        cluster
    }

    pub(crate) async fn prepare(&self, options: Options) -> Cluster {
        let (shards, replicas) = (options.shards, options.replicas);
        let options = options.arg("--bootstrap-shards", shards).arg("--bootstrap-replicas", replicas);
        let mut cluster = Cluster::prepare(options).await;
        for id in cluster.ids() {
            cluster.node_mut(id).settings.server_args.extend(self.authority.server_flags(HOST));
            use_https(&mut cluster, id);
        }
        cluster
    }

    /// With the token `name`.
    pub(crate) async fn client(&self, cluster: &Cluster, name: &str) -> Client {
        connect(&cluster.endpoints(), self.authority.credentials(name)).await.unwrap()
    }
}

/// Takes effect at the node's next start.
pub(crate) fn use_https(cluster: &mut Cluster, id: u64) {
    let settings = &mut cluster.node_mut(id).settings;
    for urls in [&mut settings.advertised, &mut settings.peers] {
        *urls = urls.replace("http://", "https://");
    }
}

pub(crate) async fn connect(endpoints: &str, credentials: Credentials) -> Result<Client, Error> {
    let options = ClientOptions { deadline: PATIENCE, ..ClientOptions::default() };
    Client::connect_with(endpoints, options, credentials).await
}

pub(crate) fn channel(address: &str, connector: &Connector) -> Channel {
    connector.lazy(&Endpoint::from_shared(address.to_owned()).unwrap().timeout(Duration::from_secs(30)))
}

pub(crate) async fn all_ready(cluster: &Cluster) {
    for id in cluster.ids() {
        eventually("every node is ready", || async {
            let answer = cluster.node(id).http("/readyz").await;
            if answer.contains("200 OK") {
                Ok(())
            } else {
                Err(format!("{answer}\n{}", cluster.node(id).log_tail()))
            }
        })
        .await;
    }
}
