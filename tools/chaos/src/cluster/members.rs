//! Adds and destroys servers, and calls the meta leader's placement service.

use std::time::Duration;

use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::{
    ChangePlacementRequest, GetPlacementRequest, ListNamespacesRequest, Placement, Quota,
};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::{Code, Response};

use super::look::Observer;
use super::own::OwnServers;
use super::{Cluster, Keeper};
use crate::error::ChaosError;

const ANSWER_WITHIN: Duration = Duration::from_secs(2);

impl Cluster {
    pub(super) fn own(&self) -> Result<&OwnServers, ChaosError> {
        match &self.keeper {
            Keeper::Own(own) => Ok(own),
            Keeper::Dev(_) => {
                Err(ChaosError::Usage { what: "nodes cannot be added or removed with --against".to_owned() })
            }
        }
    }

    /// Prepares a server without starting it.
    pub(super) async fn create_node(&self) -> Result<u64, ChaosError> {
        let (own, network) = (self.own()?, self.network.as_ref().expect("own servers have proxies"));
        let (node, server) = own.create(network).await?;
        self.observers.lock().insert(
            node,
            crate::cluster::look::observer(&own.url(server.address().port()), own.credentials())?,
        );
        Ok(node)
    }

    /// Starts a new server, which then joins by itself.
    pub(crate) async fn add_node(&self) -> Result<u64, ChaosError> {
        let node = self.create_node().await?;
        self.start_node(node).await?;
        Ok(node)
    }

    /// Kills a server for good and deletes its data. Its log stays.
    pub(crate) async fn destroy(&self, node: u64) -> Result<(), ChaosError> {
        self.wipe(node).await?;
        self.observers.lock().remove(&node);
        self.own()?.remove(node);
        self.down.lock().remove(&node);
        Ok(())
    }

    /// The URL of one server, for clients.
    pub(crate) fn endpoint(&self, node: u64) -> String {
        let server = self.own().ok().and_then(|own| own.get(node));
        server.map(|server| server.advertised().to_owned()).unwrap_or_default()
    }

    /// Kills a server and deletes its data. It can be started again, empty.
    pub(crate) async fn wipe(&self, node: u64) -> Result<(), ChaosError> {
        self.kill(node).await?;
        let Some(server) = self.own()?.get(node).filter(|server| server.data().exists()) else {
            return Ok(());
        };
        let deleted = spawn_blocking({
            let data = server.data();
            move || std::fs::remove_dir_all(data)
        });
        let deleted = deleted.await.unwrap_or_else(|error| Err(error.into()));
        deleted.map_err(|source| ChaosError::File { action: "delete", path: server.data(), source })
    }

    /// Frees the proxy and the ports of a destroyed server that the cluster no longer lists.
    pub(crate) fn release(&self, node: u64) {
        if let (Keeper::Own(own), Some(network)) = (&self.keeper, &self.network) {
            network.remove(node);
            own.release_ports(node);
        }
    }

    /// Reads the placement, after recording `change` if there is one. Asks every server once, because only the
    /// meta leader answers.
    pub(crate) async fn placement(&self, change: Option<Change>) -> Result<Placement, String> {
        let ask = |observer: Observer| async move {
            match change {
                Some(_) => observer.cluster().change_placement(ChangePlacementRequest { change }).await,
                None => observer.cluster().get_placement(GetPlacementRequest {}).await,
            }
        };
        self.ask_all(ask).await
    }

    pub(crate) async fn set_quota(&self, quota: Quota) -> Result<Quota, String> {
        // Only one server gets it, or a late copy could undo the next change.
        let leader =
            self.look().await.meta_leader().and_then(|node| self.observers.lock().get(&node).cloned());
        let reply = leader.ok_or("a meta leader")?.namespaces().set_quota(quota).await;
        reply.map(Response::into_inner).map_err(|status| status.to_string())
    }

    /// As the first server that answers knows them.
    pub(crate) async fn namespaces(&self) -> Result<Vec<String>, String> {
        let list =
            async |observer: Observer| observer.namespaces().list_namespaces(ListNamespacesRequest {}).await;
        Ok(self.ask_all(list).await?.namespaces.into_iter().map(|namespace| namespace.name).collect())
    }

    /// The first reply.
    async fn ask_all<T>(
        &self,
        ask: impl AsyncFn(Observer) -> tonic::Result<Response<T>>,
    ) -> Result<T, String> {
        let observers = self.observers.lock().clone();
        let mut answers: FuturesUnordered<_> =
            observers.into_values().map(|observer| timeout(ANSWER_WITHIN, ask(observer))).collect();
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(Ok(reply)) => return Ok(reply.into_inner()),
                Ok(Err(status)) if matches!(status.code(), Code::InvalidArgument | Code::Unimplemented) => {
                    return Err(status.to_string());
                }
                _ => {}
            }
        }
        Err("no server answers as the meta leader".to_owned())
    }
}
