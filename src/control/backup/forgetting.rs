//! Records forgotten ids on the meta leader, and keeps the cluster's records and those of its targets complete.
//!
//! A reader of checkpoints obeys only the records at their target. So a record goes to each known target when it is made, and to
//! any other before a checkpoint is written or restored there. A restore also brings the target's records into the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::forget;
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::target::{Target, TargetError};
use evershard_config::ServerConfig;
use evershard_meta::state::find_table;
use evershard_meta::{bookkeeping, forgettings, targets};
use evershard_node::error::RequestError;
use evershard_node::group::{Proposer, expect_short_name};
use evershard_node::replica::MetaView;
use evershard_process::now_ms;
use evershard_proto::cluster_version::CLUSTER_VERSION_RELEASES;
use evershard_proto::namespace::{DEFAULT, Scope, split};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    ErrorKind, ForgetReply, ForgetRequest, Forgetting, ListForgettingsReply, ListForgettingsRequest,
    MetaState,
};

use super::schedule::recovery;
use super::target::{open_target, target_error};

const RECORD_WITHIN: Duration = Duration::from_secs(20);
/// A target that takes longer is reported, and gets the record with its next checkpoint or restore.
const TARGET_WITHIN: Duration = Duration::from_secs(20);

/// The scopes of a restore.
#[derive(Debug, Clone, Copy)]
pub(super) struct Route<'a> {
    /// Of the checkpoint.
    pub(super) saved: &'a Scope,
    /// Of the part that is restored.
    pub(super) source: &'a Scope,
    pub(super) destination: &'a Scope,
}

#[derive(new)]
pub struct Forgettings {
    config: Arc<ServerConfig>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
}

/// A record as the checkpoints of `saved` have it, if their tables are in `namespace`.
fn at_target(record: &Forgetting, saved: &Scope, namespace: &str) -> Forgetting {
    let namespace = if saved.is_all() { namespace } else { DEFAULT };
    Forgetting { namespace: namespace.to_owned(), is_finished: false, ..record.clone() }
}

/// Gives the scope's folder of a target the scope's records.
pub(super) async fn publish(state: &MetaState, scope: &Scope, target: &Target) -> Result<(), TargetError> {
    let records = forgettings::of(state, scope).map(|record| at_target(record, scope, &record.namespace));
    forget::publish(target, &Vec::from_iter(records)).await
}

impl Forgettings {
    /// The request has the table's stored name. No restore may run meanwhile. The record also covers forks in other namespaces.
    pub async fn record(&self, request: &ForgetRequest) -> Result<Vec<String>, RequestError> {
        expect_short_name(&request.table)?;
        self.view.expect_current().await?;
        let state = self.view.meta_state();
        if state.cluster_version < CLUSTER_VERSION_RELEASES {
            let what = format!("forgetting ids needs cluster version {CLUSTER_VERSION_RELEASES}");
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        let definition = find_table(&state, &request.table).and_then(|table| table.definition.as_ref());
        if bookkeeping::has(&request.table) || definition.is_some_and(|it| it.tensor.is_some()) {
            let what = "only the rows of your own tables can be forgotten, and not those of a dense tensor";
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        let record = Forgetting {
            id: request.id,
            ids: request.ids.clone(),
            created_ms: now_ms(),
            ..forgettings::for_table(&state, &request.table)
        };
        if forgettings::tables(&state, &record).is_empty() {
            let what = format!("there is no table {:?}", split(&request.table).1);
            return Err(RequestError::new(ErrorKind::UnknownTable, what));
        }
        let others = forgettings::other_namespaces(&state, &record);
        let mut namespaces = Vec::new();
        let of_fork = |namespace| Forgetting { namespace, table: String::new(), ..record.clone() };
        for one in others.into_iter().map(of_fork).chain([record.clone()]) {
            namespaces.push(one.namespace.clone());
            self.propose(Command::RecordForgetting(one)).await?;
        }
        Ok(namespaces)
    }

    /// Writes the records of these namespaces to the known targets, to their recovery points, and to `urls`.
    pub async fn spread(
        &self,
        namespaces: Vec<String>,
        urls: Vec<String>,
    ) -> Result<ForgetReply, RequestError> {
        self.view.confirm_meta_state().await?;
        let state = self.view.meta_state();
        let scopes =
            Vec::from_iter(namespaces.iter().filter_map(|name| name.parse().ok()).chain([Scope::all()]));
        let mut reply = ForgetReply { namespaces, ..ForgetReply::default() };
        if !targets::is_complete(&state) {
            let what = format!("the cluster remembers only its first {} targets", targets::TARGETS_MAX);
            reply.failures.push(what);
        }
        let recoveries =
            state.recoveries.iter().filter(|recovery| scopes.contains(&Scope::of(&recovery.job)));
        let points =
            Vec::from_iter(recoveries.filter_map(|recovery| recovery::url_of(&self.config, recovery)));
        let all = BTreeSet::from_iter(urls.iter().chain(&state.targets).chain(&points));
        let state = &state;
        let scopes = &scopes;
        let attempts = all.into_iter().map(|url| async move {
            (url, tokio::time::timeout(TARGET_WITHIN, self.spread_to(state, scopes, url)).await)
        });
        for (url, outcome) in futures_util::future::join_all(attempts).await {
            match outcome {
                Ok(Ok(false)) => {}
                Ok(Ok(true)) => reply.urls.push(url.clone()),
                // Its directory was deleted.
                Ok(Err(error)) if error.kind() == ErrorKind::Invalid && !urls.contains(url) => {}
                Ok(Err(error)) => reply.failures.push(error.to_string()),
                Err(_) => reply.failures.push(format!("{url} does not answer")),
            }
        }
        Ok(reply)
    }

    /// Returns whether the target has checkpoints of one of the scopes.
    async fn spread_to(&self, state: &MetaState, scopes: &[Scope], url: &str) -> Result<bool, RequestError> {
        let root = open_target(&self.config, url).await?;
        let mut is_used = false;
        for scope in scopes {
            let target = root.clone().of_scope(scope);
            if target.is_in_use().await.map_err(|error| target_error(&error))? {
                publish(state, scope, &target).await.map_err(|error| target_error(&error))?;
                is_used = true;
            }
        }
        Ok(is_used)
    }

    /// The request has the table's stored name.
    pub async fn list(
        &self,
        scope: &Scope,
        request: &ListForgettingsRequest,
    ) -> Result<ListForgettingsReply, RequestError> {
        self.view.expect_current().await?;
        let state = self.view.meta_state();
        let mut reply = ListForgettingsReply::default();
        let is_wanted = |record: &&Forgetting| {
            request.table.is_empty() || forgettings::covers(&state, record, &request.table)
        };
        for record in forgettings::of(&state, scope).filter(is_wanted) {
            if request.id == 0 {
                let Forgetting { id, is_finished, .. } = *record;
                reply.forgettings.push(Forgetting { id, is_finished, ..Forgetting::default() });
            } else if request.id == record.id {
                reply.forgettings.push(record.clone());
                reply.tables.extend(forgettings::tables(&state, record));
            }
        }
        Ok(reply)
    }

    pub async fn finish(&self, scope: &Scope, id: u64) -> Result<(), RequestError> {
        self.view.expect_current().await?;
        if forgettings::of(&self.view.meta_state(), scope).all(|record| record.id != id) {
            return Err(RequestError::new(ErrorKind::Invalid, "there is no such record of forgotten ids"));
        }
        let record = Forgetting { id, namespace: scope.to_string(), ..Forgetting::default() };
        self.propose(Command::FinishForgetting(record)).await
    }

    /// Precedes the restore of `content`. The target and the cluster each get those of the other's records that cover it.
    /// Returns how many records the cluster has then, unless one was made meanwhile.
    pub(super) async fn exchange(
        &self,
        target: &Target,
        content: &Content,
        route: Route<'_>,
    ) -> Result<usize, RequestError> {
        let Route { saved, source, destination } = route;
        let state = self.view.meta_state();
        let mut count = state.forgettings.len();
        if state.cluster_version < CLUSTER_VERSION_RELEASES {
            return Ok(count);
        }
        let own = forgettings::of(&state, source).chain(forgettings::of(&state, destination));
        let placed = own.map(|record| {
            at_target(record, saved, if source.is_all() { &record.namespace } else { source.as_str() })
        });
        let needed = Vec::from_iter(placed.filter(|record| forget::hides_rows(record, content)));
        forget::publish(target, &needed).await.map_err(|error| target_error(&error))?;

        let known = BTreeSet::from_iter(forgettings::of(&state, destination).map(|record| record.id));
        let is_new = |id| destination.is_all() || !known.contains(&id);
        let mut found = forget::records(target, is_new).await.map_err(|error| target_error(&error))?;
        // A saved state names the records that it obeys by their order.
        found.sort_by_key(|record| record.created_ms);
        for mut record in found {
            let is_of_source = !saved.is_all() || source.is_all() || record.namespace == source.as_str();
            if !is_of_source || forget::covered(&record, content).next().is_none() {
                continue;
            }
            if !(saved.is_all() && destination.is_all()) {
                record.namespace = if destination.is_all() { source } else { destination }.to_string();
            }
            if !forgettings::has(&state, &record) {
                // Otherwise the next `forget` removes the rows, and until then each checkpoint hides them.
                record.is_finished = forgettings::tables(&state, &record).is_empty();
                self.propose(Command::RecordForgetting(record)).await?;
                count += 1;
            }
        }
        Ok(count)
    }

    /// Lets later records reach a target that the cluster has used.
    pub(super) async fn remember_target(&self, url: &str) -> Result<(), RequestError> {
        let state = self.view.meta_state();
        if state.cluster_version >= CLUSTER_VERSION_RELEASES && targets::is_new(&state, url) {
            self.propose(Command::RecordTarget(url.to_owned())).await?;
        }
        Ok(())
    }

    async fn propose(&self, command: Command) -> Result<(), RequestError> {
        self.proposer.propose_meta(command, Instant::now() + RECORD_WITHIN).await.map(drop)
    }
}
