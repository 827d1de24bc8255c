//! Restores a checkpoint, on the meta leader: checks the request, and hands it to one of two protocols.
//!
//! `cluster` replaces all shards, and so also lost ones. `some_tables` leaves other tables and namespaces running.

use std::sync::Arc;
use std::time::Duration;

use super::forgetting::{Forgettings, Route};
use super::lineage::origin_of;
use context::{Context, Order};
use derive_new::new;
use evershard_checkpoint::forget;
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::reader::Description;
use evershard_checkpoint::target::{Restoring, Target};
use evershard_config::ServerConfig;
use evershard_meta::lines;
use evershard_meta::state::find_table;
use evershard_meta::{jobs, namespaces, staging, table_restore};
use evershard_node::error::RequestError;
use evershard_node::replica::MetaView;
use evershard_process::ticker::sleep_unless;
use evershard_proto::namespace::{Scope, split};
use evershard_proto::run::is_named_for;
use evershard_proto::state_table::is_local_state;
use evershard_proto::v1::Line;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::restore_checkpoint_event::Event;
use evershard_proto::v1::{
    ErrorKind, MetaJob, MetaState, NamespaceRestore, RestoreCheckpointRequest, RestoreDone, RestorePlan,
    WorkerIdentity,
};
use filling::RestoreEvents;
use plan::Plan;
use tokio::sync::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;
use wanted::Wanted;

use super::target::{Markers, open_target, target_error};
use crate::job::{Histories, Initiator};

mod ages;
mod branches;
mod cluster;
pub(super) mod context;
mod copying;
pub(super) mod filling;
mod fork;
pub(super) mod moved_rows;
mod namespace;
mod outside_writes;
mod per_node;
mod plan;
pub(super) mod row_mover;
mod shards;
mod some_tables;
mod wanted;

/// Refuses to replace a job with one that lacks its local state, since neither could be loaded or resumed afterwards.
fn expect_complete(state: &MetaState, scope: &Scope, content: &Content) -> Result<(), RequestError> {
    let exists = |name: &str| scope.stored(name).is_some_and(|name| jobs::find_job(state, &name).is_some());
    let Some(job) = content.jobs.iter().find(|job| job.incomplete && exists(&job.name)) else {
        return Ok(());
    };
    let what = format!(
        "job {:?} is incomplete in checkpoint {}: its local state is missing, so it could not be loaded or resumed. \
         Restore another checkpoint or only tables, or remove the job or its run first",
        split(&job.name).1,
        content.name
    );
    Err(RequestError::new(ErrorKind::Conflict, what))
}

fn jobs_of(scope: &Scope) -> NamespaceRestore {
    NamespaceRestore { namespace: scope.to_string(), ..NamespaceRestore::default() }
}

/// Precedes the reply, because the caller may delete the checkpoint next.
async fn release(restoring: Option<Restoring>) {
    if let Some(restoring) = restoring {
        restoring.end().await;
    }
}

/// The right to drive the cluster's one restore.
type Turn<'a> = MutexGuard<'a, ()>;

/// Coordinates restores.
/// Who wants one job restored.
pub enum Asker<'a> {
    /// Is refused while another restore runs.
    Operator,
    /// The job itself, which has waited for its `turn`. `unattended` is its worker, unless the script has asked for the return.
    Job { turn: Turn<'a>, unattended: Option<WorkerIdentity> },
}

#[derive(new)]
pub struct Restorer {
    config: Arc<ServerConfig>,
    view: Arc<MetaView>,
    context: Arc<Context>,
    histories: Arc<Histories>,
    markers: Arc<Markers>,
    forgettings: Arc<Forgettings>,
    /// Held while this node drives a restore.
    #[new(default)]
    driving: Mutex<()>,
}

impl Restorer {
    /// Runs until `stop`: on the meta leader, finishes or aborts restores whose coordinator is gone.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        while sleep_unless(&stop, Duration::from_millis(200)).await {
            let state = self.view.meta_state();
            let is_running = state.restore.is_some()
                || table_restore::running(&state).is_some()
                || staging::discard(&state).is_some();
            if !is_running || self.view.ready_term().is_none() {
                continue;
            }
            let Ok(_driving) = self.driving.try_lock() else { continue };
            if let Some(id) = table_restore::running(&state) {
                tracing::warn!("aborting an interrupted table restore; nothing has changed");
                some_tables::abort(&self.context, id).await;
            } else if let Some(left) = &state.restore {
                cluster::settle(&self.context, &state, left).await;
            } else if let Some(discard) = staging::discard(&state)
                && let Err(error) = self.context.record(discard).await
            {
                tracing::warn!(%error, "cannot discard the parts of an interrupted restore yet");
            }
        }
    }

    /// Restores a checkpoint of the first of `scopes` into the second, in the cluster that this node leads.
    ///
    /// # Errors
    /// INVALID for a name, a target or numbers; CORRUPT when the checkpoint is not what its manifest says; CONFLICT
    /// when something is in the cluster that the checkpoint has nothing for; UNAVAILABLE when groups or the target do not answer. Unless
    /// the stream has said that it is committed, nothing has changed.
    pub async fn restore_checkpoint_here(
        &self,
        scopes: (&Scope, &Scope),
        request: RestoreCheckpointRequest,
        events: &RestoreEvents,
    ) -> Result<(), RequestError> {
        let name = request.name.clone();
        let restored = self.restore_checkpoint_of(scopes, request, events).await;
        if let Err(error) = &restored {
            tracing::warn!(name, %error, "restore failed");
        }
        restored
    }

    async fn restore_checkpoint_of(
        &self,
        (source, scope): (&Scope, &Scope),
        mut request: RestoreCheckpointRequest,
        events: &RestoreEvents,
    ) -> Result<(), RequestError> {
        let root = request.url.clone();
        request.url = source.location(&root);
        let (target, restoring) = self.open(&request).await?;
        let part = if source.is_all() { scope } else { source };
        let mut plan =
            self.plan(&target, &request, Route { saved: source, source: part, destination: scope }).await?;
        if !request.dry_run {
            self.forgettings.remember_target(&root).await?;
        }
        namespace::adopt(&mut plan.content, source, scope)?;
        let is_wanted = |name: &String| request.tables.is_empty() || request.tables.contains(name);
        let (state, jobs) =
            (self.view.meta_state(), if request.tables.is_empty() { plan.content.jobs.len() } else { 0 });
        let wanted: Vec<_> = plan.reports().into_iter().filter(|table| is_wanted(&table.name)).collect();
        namespace::check_quota(&state, scope, &wanted, jobs)?;
        let is_alone = scope.is_default() && !source.is_all() && namespaces::has_everything(&state, scope);
        // A namespace's checkpoint lacks its discarded runs, so they stay only if the shards do.
        let needs_shards = request.shards > 0 || request.replicas > 0 || request.force;
        let is_cluster = scope.is_all() || (is_alone && (needs_shards || state.discarded.is_empty()));
        if request.tables.is_empty() {
            namespace::check_newer(&state, scope, &plan.content)?;
            expect_complete(&state, scope, &plan.content)?;
        }
        let order = Order { request: &request, target: &target, plan: &plan, events, unattended: None };
        let is_own = branches::is_own(&state, &plan.content, source, scope);
        let done = if request.tables.is_empty() && is_cluster {
            self.restore_cluster(order).await?
        } else {
            self.restore_tables(order, request.tables.is_empty().then(|| jobs_of(scope)), None).await?
        };
        let Some(done) = done else { return Ok(()) };
        if request.tables.is_empty() {
            self.record_line(scope, &plan.content).await;
        }
        if is_own && request.tables.is_empty() {
            branches::note(&self.view.meta_state(), &target, &plan.content, source, scope).await;
        }
        release(restoring).await;
        order.tell(Event::Done(done)).await
    }

    /// Waits for the restores that came earlier, each of which fails if it stalls. `None` if the caller has left meanwhile.
    pub async fn await_turn(&self, events: &RestoreEvents) -> Option<Turn<'_>> {
        tokio::select! {
            turn = self.driving.lock() => Some(turn),
            () = events.closed() => None,
        }
    }

    /// Restores one job with its local state and `request.tables`. `request.url` is the location of `source`, which is the
    /// job's namespace or the whole cluster.
    pub async fn restore_job(
        &self,
        job: &MetaJob,
        source: &Scope,
        asker: Asker<'_>,
        mut request: RestoreCheckpointRequest,
        events: &RestoreEvents,
    ) -> Result<(), RequestError> {
        let (initiator, turn, unattended) = match asker {
            Asker::Operator => (Initiator::Operator, None, None),
            Asker::Job { turn, unattended } => (Initiator::Job, Some(turn), unattended),
        };
        let scope = Scope::of(jobs::name_of(job));
        request.tables.extend(job.local_states.iter().map(|state| state.table.clone()));
        request.tables.sort_unstable();
        request.tables.dedup();
        if request.tables.is_empty() {
            return Err(RequestError::new(ErrorKind::Invalid, "the restore of a job needs its tables"));
        }
        let (target, restoring) = self.open(&request).await?;
        let route = Route { saved: source, source: &scope, destination: &scope };
        let mut plan = self.plan(&target, &request, route).await?;
        plan.content.jobs.retain(|entry| Some(entry.name.as_str()) == source.local(jobs::name_of(job)));
        namespace::adopt(&mut plan.content, source, &scope)?;
        expect_complete(&self.view.meta_state(), &scope, &plan.content)?;
        let dropped_tables =
            self.added_since(job, (&target, &plan.content), initiator, &mut request.tables).await?;
        let mut wanted = plan.reports();
        wanted.retain(|table| request.tables.contains(&table.name));
        namespace::check_quota(&self.view.meta_state(), &scope, &wanted, 1)?;
        if !request.dry_run {
            tracing::warn!(job = jobs::name_of(job), checkpoint = request.name, "restoring a job");
            self.histories.expect_restore(job.number, initiator, &request.url);
        }
        let order = Order { request: &request, target: &target, plan: &plan, events, unattended };
        let whole = NamespaceRestore { only_job: job.number, dropped_tables, ..jobs_of(&scope) };
        let Some(done) = self.restore_tables(order, Some(whole), turn).await? else { return Ok(()) };
        let state = self.view.meta_state();
        if branches::is_own(&state, &plan.content, source, &scope) {
            branches::note(&state, &target, &plan.content, source, &scope).await;
        }
        release(restoring).await;
        order.tell(Event::Done(done)).await
    }

    /// Takes those out of `tables` that the run has added since the checkpoint. Returns the numbers of the ones that have its
    /// name, which an operator's rewind drops. The others stay as they are.
    async fn added_since(
        &self,
        job: &MetaJob,
        (target, content): (&Target, &Content),
        initiator: Initiator,
        tables: &mut Vec<String>,
    ) -> Result<Vec<u32>, RequestError> {
        let state = self.view.meta_state();
        let is_missing = |name: &String| content.tables.iter().all(|table| table.name != *name);
        let may_drop = initiator == Initiator::Operator;
        let state_table = tables
            .iter()
            .find(|table| is_local_state(table))
            .filter(|_| may_drop && tables.iter().any(is_missing));
        let Some((state_table, then)) = state_table.zip(content.jobs.first()) else { return Ok(Vec::new()) };
        let described = Description::read(target, content, state_table, then.clock()).await;
        let Some(described) = described.map_err(|error| target_error(&error))? else { return Ok(Vec::new()) };
        let scope = Scope::of(jobs::name_of(job));
        let added = tables.extract_if(.., |table| is_missing(table) && !described.tables.contains(table));
        let own = added.filter(|table| is_named_for(table, &described.name));
        Ok(own.filter_map(|table| Some(find_table(&state, &scope.stored(&table)?)?.number)).collect())
    }

    /// Lets the scope's checkpoints continue the restored one's line of descent. Without that, they begin a new line, which
    /// followers skip and prunes count separately.
    async fn record_line(&self, scope: &Scope, content: &Content) {
        let state = self.view.meta_state();
        let known = lines::first_maker(&state, scope).map_or_else(|| origin_of(&state), str::to_owned);
        if known == content.line() {
            return;
        }
        let line = Line { namespace: scope.to_string(), first_maker: content.line() };
        if let Err(error) = self.context.record(Command::RecordLine(line)).await {
            tracing::warn!(%error, "cannot record where the restored tables came from; followers will need --new-source");
        }
    }

    /// The request's target, and the marker that keeps prunes from its checkpoint. A dry run writes nothing.
    async fn open(
        &self,
        request: &RestoreCheckpointRequest,
    ) -> Result<(Target, Option<Restoring>), RequestError> {
        let target = open_target(&self.config, &request.url).await?.tracked_by(self.markers.tasks.clone());
        // `plan` reports a bad name.
        let restoring = match request.name.parse() {
            Ok(name) if !request.dry_run => Some(Restoring::begin(&target, &name).await),
            _ => None,
        };
        Ok((target, restoring))
    }

    /// The checkpoint without its forgotten rows.
    async fn plan(
        &self,
        target: &Target,
        request: &RestoreCheckpointRequest,
        route: Route<'_>,
    ) -> Result<Plan, RequestError> {
        let name = request.name.parse::<CheckpointName>();
        let name = name.map_err(|error| RequestError::new(ErrorKind::Invalid, error.to_string()))?;
        let mut content = target.get_manifest(&name).await.map_err(|error| target_error(&error))?;
        let mut forgettings = 0;
        if !request.dry_run {
            forgettings = self.forgettings.exchange(target, &content, route).await?;
            forget::hide_and_count(target, &mut content).await.map_err(|error| target_error(&error))?;
        }
        Plan::of(target, content, request, forgettings).await
    }

    /// Keeps restores from beginning. UNAVAILABLE while one runs.
    pub fn exclude(&self) -> Result<Turn<'_>, RequestError> {
        let state = self.view.meta_state();
        let is_idle = state.restore.is_none() && table_restore::running(&state).is_none();
        self.driving.try_lock().ok().filter(|_| is_idle).ok_or_else(|| {
            let what = "a restore is in progress: try again when it ends";
            RequestError::new(ErrorKind::Unavailable, what).retry_soon()
        })
    }

    async fn restore_cluster(&self, order: Order<'_>) -> Result<Option<RestoreDone>, RequestError> {
        let Order { request, plan, .. } = order;
        if !request.force {
            self.context.finish_table_changes().await;
        }
        let answering = self.context.filler.answering_nodes().await;
        let (begin, outline) = plan.begin(&self.view.meta_state(), &answering, request)?;
        let deleted_runs = outline.deleted_runs.clone();
        let Some(_turn) = self.announce(order, outline, None).await? else { return Ok(None) };
        let away = cluster::restore(&self.context, order, begin).await?;
        Ok(Some(RestoreDone {
            away_ms: away.as_secs_f64() * 1e3,
            deleted_runs,
            ..plan.done(&self.view.meta_state())
        }))
    }

    /// With `whole`, the checkpoint's jobs are restored too.
    async fn restore_tables(
        &self,
        order: Order<'_>,
        whole: Option<NamespaceRestore>,
        turn: Option<Turn<'_>>,
    ) -> Result<Option<RestoreDone>, RequestError> {
        let Order { request, plan, .. } = order;
        let wanted = Wanted::of(plan, request)?;
        self.context.finish_table_changes().await;
        let (begin, outline) = wanted.begin(&self.view.meta_state(), plan, whole)?;
        let Some(_turn) = self.announce(order, outline.clone(), turn).await? else { return Ok(None) };
        let numbers = some_tables::restore(&self.context, order, &wanted.entries, begin).await?;
        let RestorePlan { rows, bytes, mut tables, jobs, .. } = outline;
        tables.iter_mut().zip(numbers).for_each(|(table, number)| table.number = number);
        Ok(Some(RestoreDone { rows, bytes, tables, jobs, ..plan.done(&self.view.meta_state()) }))
    }

    /// Tells the caller what will happen. Returns the right to do it, or `None` after a dry run.
    async fn announce<'a>(
        &'a self,
        order: Order<'_>,
        outline: RestorePlan,
        turn: Option<Turn<'a>>,
    ) -> Result<Option<Turn<'a>>, RequestError> {
        if order.request.dry_run {
            order.plan.look_at_files(order.target, &order.request.tables).await?;
        }
        order.tell(Event::Plan(outline)).await?;
        let busy = |_| {
            let what = "another restore is in progress on this node: try again when it ends";
            RequestError::new(ErrorKind::Unavailable, what).retry_soon()
        };
        if order.request.dry_run {
            return Ok(None);
        }
        let turn = turn.map_or_else(|| self.driving.try_lock().map_err(busy), Ok)?;
        if self.view.meta_state().forgettings.len() > order.plan.forgettings {
            let what = "ids were forgotten while the restore was prepared: try again";
            return Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon());
        }
        Ok(Some(turn))
    }
}
