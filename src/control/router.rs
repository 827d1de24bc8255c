//! Sends a node's own calls to the leaders of their groups.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_meta::state::{find_group, group_name};
use evershard_node::error::RequestError;
use evershard_node::group::call_leader;
use evershard_node::peer::Liveness;
use evershard_node::replica::MetaView;
use evershard_proto::v1::ErrorKind;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Response, Status};

/// Long enough for a failover.
const RETRY_FOR: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(25);

#[derive(new)]
pub struct Router {
    view: Arc<MetaView>,
    liveness: Arc<Liveness>,
    /// By group, the address that answered last.
    #[new(default)]
    leaders: Mutex<HashMap<u64, String>>,
}

impl Router {
    /// Repeats an idempotent call, given an address, until the group's leader answers it.
    pub async fn call<T, F>(&self, group: u64, call: impl Fn(String) -> F) -> Result<T, RequestError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.view.require_cluster()?;
        let deadline = Instant::now() + RETRY_FOR;
        let call = &call;
        let last = self.leaders.lock().get(&group).cloned();
        let last = last.filter(|last| self.view.addresses_of_group(group).contains(last));
        let mut guesses = last.into_iter().chain(std::iter::from_fn(self.view.replicas_in_turn(group)));
        let attempt = |address: String| async move {
            let reply = call(address.clone()).await.map_err(|status| RequestError::from_status(&status))?;
            self.leaders.lock().insert(group, address);
            Ok(reply.into_inner())
        };
        let is_over = || self.is_split(group) || Instant::now() >= deadline;
        match call_leader(group, PAUSE, || guesses.next(), attempt, is_over).await {
            Err(error) if error.kind().is_transient() && self.is_split(group) => {
                let what = format!("group {group} was split: retry");
                Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon())
            }
            Err(error) if error.kind().is_transient() => Err(self.explain(group, error)),
            result => result,
        }
    }

    fn is_split(&self, group: u64) -> bool {
        self.view.meta_state().finished_splits.iter().any(|split| split.group == group)
    }

    /// Adds the shard and its nodes that are down to the last error of a call that timed out.
    fn explain(&self, group: u64, mut error: RequestError) -> RequestError {
        let state = self.view.meta_state();
        let Some(placement) = find_group(&state, group) else { return error };
        let nodes = placement.replicas.iter().map(|replica| replica.node);
        let down: Vec<_> =
            nodes.filter(|node| !self.liveness.hears_of(*node)).map(|node| format!("node {node}")).collect();
        if !down.is_empty() {
            let (name, down) = (group_name(placement), down.join(" and "));
            error.0.message +=
                &format!("; {name} is unavailable, with {down} down: restart or reconnect them");
        }
        error
    }
}
