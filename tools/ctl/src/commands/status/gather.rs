//! Collects the status: the health survey, the jobs and, on request, the digests.

use std::time::Duration;

use evershard_health::{META_GROUP, Survey, judge};
use evershard_proto::v1::{GetNodeStatusRequest, ListJobsRequest};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::view::ClusterView;
use crate::cli::Global;
use crate::commands::health::survey;
use crate::commands::job::JobView;
use crate::connection::{Connection, Node};
use crate::error::{CtlError, is_transient, words};

const JOBS_WITHIN: Duration = Duration::from_secs(3);
const RETRY_AFTER: Duration = Duration::from_millis(50);

pub(super) async fn gather(
    global: &Global,
    with_digest: bool,
) -> Result<(ClusterView, Option<String>), CtlError> {
    let deadline = Instant::now() + global.timeout();
    let routing = match survey::find_cluster(global).await? {
        Ok(routing) => routing,
        // Retries, and then fails like every other command.
        Err(_) => Connection::open_at_any_version(global).await?.routing,
    };
    let mut survey = survey::take(global, routing).await?;
    let (report, connector) = (judge(&survey), global.connector());
    let mut nodes = Vec::new();
    for node in survey.routing.nodes.iter().filter(|node| survey.answers.contains_key(&node.id)) {
        nodes.push((node.id, Node::new(&node.address, &connector)?));
    }
    let jobs = match nodes.iter().find(|(id, _)| Some(*id) == report.groups[&META_GROUP].leader) {
        Some((_, leader)) => timeout(JOBS_WITHIN, list_jobs(leader))
            .await
            .unwrap_or_else(|_| Err("the meta leader does not answer".to_owned())),
        None => Err("the meta group has no leader".to_owned()),
    };
    if with_digest {
        add_digests(&mut survey, &nodes, deadline).await;
    }
    let view = ClusterView::merge(&survey, report);
    Ok(match jobs {
        Ok(jobs) => (ClusterView { jobs, ..view }, None),
        Err(problem) => (view, Some(problem)),
    })
}

/// Retries, because a busy leader refuses while it renews its lease.
async fn list_jobs(leader: &Node) -> Result<Vec<JobView>, String> {
    loop {
        match leader.jobs().list_jobs(ListJobsRequest::default()).await {
            Ok(reply) => return Ok(reply.get_ref().jobs.iter().map(JobView::of).collect()),
            Err(status) if is_transient(&status) => sleep(RETRY_AFTER).await,
            Err(status) => return Err(words(&status)),
        }
    }
}

async fn add_digests(survey: &mut Survey, nodes: &[(u64, Node)], deadline: Instant) {
    let replies = nodes.iter().map(|(id, node)| async move {
        let request = GetNodeStatusRequest { with_digest: true, scrub_id: 0 };
        (*id, timeout_at(deadline, node.admin().get_node_status(request)).await)
    });
    for (id, reply) in join_all(replies).await {
        match reply {
            Ok(Ok(status)) => _ = survey.record(id, Ok(status.into_inner())),
            Ok(Err(status)) => eprintln!("node {id} is shown without digests: {}", words(&status)),
            Err(_) => {
                eprintln!("node {id} had not read all rows in time: it is shown without digests (--timeout)")
            }
        }
    }
}
