//! The read-only calls of `AdminService`: the routing table, the node's status and its non-finite events.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use derive_new::new;
use evershard_control::backup::Backups;
use evershard_control::catalog::TableRepair;
use evershard_control::job::{Launches, Stalls};
use evershard_control::placement::Placement;
use evershard_node::Usage;
use evershard_node::incarnation::Incarnations;
use evershard_node::peer::{BRIEF_METADATA, Links, Liveness, RecoveryEpoch};
use evershard_node::replica::{MetaView, Replicas, StatusReporter};
use evershard_node::routing::routing_table;
use evershard_proto::namespace::split;
use evershard_proto::v1::{
    GetNodeStatusRequest, GetNonFiniteReply, GetNonFiniteRequest, GetRoutingRequest, NodeStatus, Routing,
    WorkerIdentity,
};
use tonic::{Request, Response, Status};

use super::non_finite::of_replica;
use crate::access::Tenant;

#[derive(new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub(crate) struct StatusHandler {
    replicas: Arc<Replicas>,
    recovery: RecoveryEpoch,
    liveness: Arc<Liveness>,
    links: Arc<Links>,
    view: Arc<MetaView>,
    reporter: Arc<StatusReporter>,
    usage: Arc<Usage>,
    backups: Arc<Backups>,
    table_repair: Arc<TableRepair>,
    incarnations: Arc<Incarnations>,
    stalls: Arc<Stalls>,
    launches: Arc<Launches>,
    placement: Arc<Placement>,
}

impl StatusHandler {
    pub(super) async fn routing(
        &self,
        request: Request<GetRoutingRequest>,
    ) -> Result<Response<Routing>, Status> {
        self.view.require_cluster()?;
        if !request.get_ref().any_version {
            self.view.expect_served_version()?;
        }
        if request.get_ref().confirmed {
            self.view.confirm_meta_state().await?;
            self.view.await_handover(&Tenant::of(&request).scope).await?;
        }
        let leaders = self.view.leaders();
        // The epoch first: a table is never said to be newer than it is.
        let recovery_epoch = self.recovery.get();
        let table = routing_table(&self.view.meta_state(), &leaders, |node| self.liveness.hears_of(node));
        Ok(Response::new(Tenant::of(&request).local_routing(Routing { recovery_epoch, ..table })))
    }

    pub(super) fn non_finite(
        &self,
        request: &Request<GetNonFiniteRequest>,
    ) -> Result<Response<GetNonFiniteReply>, Status> {
        let table = request.get_ref().table;
        Tenant::of(request).check_table(table)?;
        let state = self.view.meta_state();
        let workers = state.sessions.iter().filter_map(|known| Some((known.session, known.worker?)));
        let workers: HashMap<u64, WorkerIdentity> = workers.collect();
        let worker_of = |session| workers.get(&session).copied();
        let replicas = self.replicas.shards();
        let replicas = replicas.iter().map(|replica| of_replica(replica, table, worker_of)).collect();
        Ok(Response::new(GetNonFiniteReply { replicas }))
    }

    pub(super) async fn node(
        self: &Arc<Self>,
        request: Request<GetNodeStatusRequest>,
    ) -> Result<Response<NodeStatus>, Status> {
        let is_brief = request.metadata().contains_key(BRIEF_METADATA);
        let tenant = Tenant::of(&request);
        // Digests cover all namespaces.
        let request =
            if tenant.may_read("*") { request.into_inner() } else { GetNodeStatusRequest::default() };
        let this = self.clone();
        let status = tokio::task::spawn_blocking(move || match is_brief {
            true => this.reporter.brief(),
            false => this.complete(this.reporter.status(&request), &tenant),
        });
        let status = status.await.map_err(|_| Status::internal("the status could not be read"))?;
        let (check, archived) = self.backups.archive.report();
        Ok(Response::new(NodeStatus {
            archived,
            archive_check: Some(check),
            incarnation: self.incarnations.id,
            meta_version: self.view.meta_state().version,
            ..status
        }))
    }

    /// Adds usage, links and backup problems, and removes what the tenant may not read.
    pub(super) fn complete(&self, mut status: NodeStatus, tenant: &Tenant) -> NodeStatus {
        let state = self.view.meta_state();
        status.namespaces = self.usage.list(&state);
        status.namespaces.retain(|namespace| tenant.may_read(&namespace.name));
        status.backup_problems = self.backups.scheduler.problems();
        status.backup_problems.extend(self.backups.archive.problem());
        status.backup_problems.extend(self.backups.recovery_points.problems());
        status.lacks_checkpoint_target = self.backups.recovery_points.lacks_target();
        status.backup_problems.retain(|problem| tenant.may_read(&problem.namespace));
        status.missing_tables = self.table_repair.missing(&state);
        status.missing_tables.retain(|table| tenant.may_read(split(&table.name).0));
        (status.job_problems, status.run_problems) = self.stalls.problems();
        status.run_problems.retain(|problem| tenant.may_read(split(&problem.job).0));
        status.job_problems.retain(|problem| tenant.may_read(split(&problem.job).0));
        status.waiting_launches = self.launches.waiting();
        status.waiting_launches.retain(|launch| tenant.may_read(split(&launch.name).0));
        status.stalled_changes = self.placement.stalls.problems(Instant::now());
        status.identity_problems = self.incarnations.peers.read().problems();
        status.links = self.links.describe(|node| self.view.reaches(node));
        if tenant.may_read("*") {
            status.relayed = self.links.relayed();
            status.archive_excess = self.backups.trimmer.problem();
        } else {
            let own: Vec<u32> =
                evershard_meta::namespaces::tables(&state, &tenant.scope).map(|table| table.number).collect();
            status
                .replicas
                .iter_mut()
                .for_each(|replica| replica.tables.retain(|count| own.contains(&count.table)));
        }
        status
    }
}
