//! One look at the cluster: what every node says of itself, and its counters.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::metrics::Counters;
use crate::cli::Global;
use crate::commands::status::ClusterView;
use crate::connection::Node;
use crate::error::CtlError;

/// The cluster at a moment.
#[derive(Debug)]
pub(super) struct Look {
    pub(super) at: Instant,
    pub(super) cluster: ClusterView,
    /// Why the jobs are not there.
    pub(super) jobs_problem: Option<String>,
    /// Of the nodes that answer.
    pub(super) counters: BTreeMap<u64, Counters>,
}

impl Look {
    pub(super) async fn take(global: &Global) -> Result<Self, CtlError> {
        let (cluster, jobs_problem) = ClusterView::look(global, false).await?;
        let at = Instant::now();
        let asked = cluster.nodes.iter().map(|node| async move {
            let connected = Node::new(&node.address, &global.connector()).ok()?;
            Some((node.id, Counters::ask(&connected).await?))
        });
        let counters = join_all(asked).await.into_iter().flatten().collect();
        Ok(Look { at, cluster, jobs_problem, counters })
    }
}
