//! Sets runs aside and brings them back, on the meta leader. `evershard_meta::discarded` has the rules.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::{discarded, namespaces, progress, recoveries};
use evershard_node::Usage;
use evershard_node::error::RequestError;
use evershard_node::group::{Proposer, expect_short_name};
use evershard_node::replica::MetaView;
use evershard_process::{now_ms, random_id};
use evershard_proto::cluster_version::CLUSTER_VERSION_HISTORIES;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    DiscardedRun, ListKeptReply, MetaState, Recovery, RecoveryPoints, SetAside, SwapRun, SwapRunRequest,
};

use crate::catalog::Catalog;
use crate::job::MirrorFinder;

const RECORD_WITHIN: Duration = Duration::from_secs(10);

/// See [`SwapRun::id`].
pub(super) fn swap_id(state: &MetaState) -> u64 {
    if state.cluster_version >= CLUSTER_VERSION_HISTORIES { random_id() } else { 0 }
}

#[derive(new)]
pub struct Discarding {
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    catalog: Arc<Catalog>,
    usage: Arc<Usage>,
    mirrors: Arc<MirrorFinder>,
}

impl Discarding {
    /// The request has the run's stored name.
    pub async fn swap(&self, request: SwapRunRequest) -> Result<(), RequestError> {
        let SwapRunRequest { name, job, tables, stopped_epoch, returning_job } = request;
        expect_short_name(&name)?;
        self.view.expect_current().await?;
        // A node drops the mirror of a job that is gone.
        self.mirrors.await_stored(&[job]).await;
        let scope = Scope::of(&name).narrowed_to(tables);
        let tables = namespaces::tables(&self.view.meta_state(), &scope).map(|table| table.number).collect();
        self.record(Command::SwapRun(SwapRun {
            name,
            job,
            tables,
            stopped_epoch,
            returning_job,
            at_ms: now_ms(),
            id: swap_id(&self.view.meta_state()),
        }))
        .await
    }

    /// Does nothing unless that job was set aside under this stored name.
    pub async fn remove(&self, name: &str, job: u64) -> Result<(), RequestError> {
        self.view.expect_current().await?;
        if self.view.meta_state().discarded.numbered(job).is_none_or(|run| discarded::name_of(run) != name) {
            return Ok(());
        }
        self.record(Command::RemoveDiscardedRun(job)).await
    }

    async fn record(&self, command: Command) -> Result<(), RequestError> {
        let deadline = Instant::now() + RECORD_WITHIN;
        self.proposer.propose_meta(command, deadline).await?;
        self.catalog.finish_changes(deadline).await
    }

    /// What the cluster keeps for the runs of a scope, beside their tables.
    pub async fn list(&self, scope: &Scope) -> Result<ListKeptReply, RequestError> {
        self.view.expect_current().await?;
        let state = self.view.meta_state();
        let local = |stored: &str| scope.local(stored).unwrap_or_default().to_owned();
        let describe = |run: &SetAside| DiscardedRun {
            name: local(discarded::name_of(run)),
            job: run.number,
            discarded_ms: run.at_ms,
            step: run.job.as_ref().map_or(0, |job| progress::step_and_work(job).0),
            bytes: self.usage.count(&state, discarded::tables(&state, run)).unwrap_or(0),
            tables: run.tables.iter().map(|former| local(&former.name)).collect(),
        };
        let points = |recovery: &Recovery| RecoveryPoints {
            name: local(&recovery.job),
            last: recovery.last.clone(),
            is_discarded: recoveries::job_of(&state, recovery).is_none(),
        };
        let needed =
            state.recoveries.iter().filter(|it| scope.contains(&it.job) && recoveries::is_needed(&state, it));
        Ok(ListKeptReply {
            discarded: discarded::runs(&state, scope).map(describe).collect(),
            recovery_points: needed.map(points).collect(),
        })
    }
}
