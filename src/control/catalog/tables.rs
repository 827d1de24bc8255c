//! Creating, changing and dropping tables: first the meta group, then a schema entry in every shard, then the meta group again.
//!
//! Invariants:
//! - a table is visible to clients (active) only when every shard has its schema;
//! - a name passes to another table only when every shard has dropped the former one (`meta::handover`);
//! - a change is there when every shard has it; shards take no older definition for a newer one, so several may tell them;
//! - a creation, change or drop that was cut off half-way is finished by the meta leader's agent: each step may be repeated.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::cluster_version::definition_entries;
use evershard_meta::state::{apply_create_table, description, find_table, serving};
use evershard_meta::table_restore::name_of;
use evershard_meta::{capacity, handover};
use evershard_model::TableSchema;
use evershard_node::error::RequestError;
use evershard_node::group::{Proposer, accepted, expect_short_name};
use evershard_node::replica::MetaView;
use evershard_process::ticker::sleep_unless;
use evershard_proto::namespace::Scope;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    ActivateTable, CreateTable, ErrorKind, MetaState, MetaTable, RemoveTable, SetOptimizerRequest,
    SetRulesRequest, SetTableOptimizer, TableDefinition, TableDescription, TableKind,
};
use evershard_shard::memory::TABLE_BYTES;
use futures_util::future::try_join_all;
use tokio_util::sync::CancellationToken;

const DEADLINE: Duration = Duration::from_secs(20);
/// A table that is incomplete for this long is finished by the meta leader: whoever created it is gone.
const FINISH_PAUSE: Duration = Duration::from_secs(3);
const DROPS_AT_ONCE: usize = 32;

/// Creates, changes and drops tables.
#[derive(new)]
pub struct Catalog {
    config: Arc<ServerConfig>,
    pub(super) view: Arc<MetaView>,
    pub(super) proposer: Arc<Proposer>,
}

impl Catalog {
    /// Runs until `stop`: on the meta group's leader, finishes tables for others. An agent of its own: while a shard has no leader, each table
    /// takes seconds, and lost replicas and dead workers must not wait with it.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        while sleep_unless(&stop, FINISH_PAUSE).await {
            if !self.view.leads_meta() {
                continue;
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.finish_tables() => {}
            }
        }
    }

    /// Creates a table, or finds that it exists with this definition.
    ///
    /// # Errors
    /// INVALID for a definition that makes no sense, CONFLICT for another one under the same name.
    pub async fn create_table(
        &self,
        mut definition: TableDefinition,
    ) -> Result<TableDescription, RequestError> {
        definition.id_type = definition.id_type().into();
        let id_type = definition.id_type;
        let deadline = Instant::now() + DEADLINE;
        let is_tensor = self.validate(&definition)?.tensor().is_some();
        let create = CreateTable { definition: Some(definition) };
        let create = if is_tensor { Command::CreateTensor(create) } else { Command::CreateTable(create) };
        let outcome = self.proposer.propose_meta(create, deadline).await?;
        let table = outcome.table.ok_or_else(|| {
            RequestError::new(ErrorKind::Internal, "the meta group's reply contains no table")
        })?;
        self.complete_handover(&table, deadline).await?;
        let active = self.view.meta_state().tables.iter().any(|t| t.number == table.number && t.active);
        if !active {
            self.tell_shards(&table, deadline).await?;
        }
        if let Some(known) = table.definition.as_ref().filter(|known| known.id_type < id_type) {
            let raise = SetRulesRequest {
                name: known.name.clone(),
                number: table.number,
                id_type,
                ..Default::default()
            };
            return Box::pin(self.set_rules(raise)).await;
        }
        Ok(table)
    }

    /// Fails as [`Catalog::create_table`] would for a new table, but on a copy of the meta state.
    pub fn try_create(&self, definition: &TableDefinition) -> Result<TableSchema, RequestError> {
        let (schema, mut state) = (self.validate(definition)?, MetaState::clone(&self.view.meta_state()));
        if find_table(&state, &definition.name).is_none() {
            accepted(apply_create_table(&mut state, CreateTable { definition: Some(definition.clone()) }))?;
        }
        Ok(schema)
    }

    fn validate(&self, definition: &TableDefinition) -> Result<TableSchema, RequestError> {
        self.view.require_cluster()?;
        let schema =
            TableSchema::new(0, definition).map_err(|e| RequestError::new(e.kind(), e.to_string()))?;
        if definition.kind() == TableKind::Dense && schema.tensor().is_none() {
            let what = format!("tensor {}: a table of kind DENSE needs a shape", definition.name);
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        self.expect_room(&definition.name)?;
        let state = self.view.meta_state();
        if find_table(&state, &definition.name).is_none() {
            capacity::check_table_shards(&state, 1, 0)
                .map_err(|what| RequestError::new(ErrorKind::Invalid, what))?;
        }
        Ok(schema)
    }

    /// Refuses a new table if the tables alone would take over half of the fullest node's memory budget. Nodes are assumed
    /// to have this node's budget.
    fn expect_room(&self, name: &str) -> Result<(), RequestError> {
        let (state, budget) = (self.view.meta_state(), self.config.memory_budget);
        let mut replicas: HashMap<u64, u64> = HashMap::new();
        for placed in serving(&state).flat_map(|group| &group.replicas) {
            *replicas.entry(placed.node).or_default() += 1;
        }
        let (tables, replicas) = (state.tables.len() as u64 + 1, replicas.into_values().max().unwrap_or(0));
        let needed = 2 * tables * replicas * TABLE_BYTES;
        if budget == 0 || needed <= budget || find_table(&state, name).is_some() {
            return Ok(());
        }
        let what = format!(
            "table {name:?} was not created: {tables} tables on {replicas} shards per node need a memory_budget of {needed} \
             bytes, and it is {budget}. Raise it, add nodes or drop tables"
        );
        Err(RequestError::new(ErrorKind::Invalid, what))
    }

    /// Gives a table other hyper-parameters; they are in force on every shard when this returns.
    ///
    /// # Errors
    /// CONFLICT for another kind of optimizer or an expected version that is not the table's, INVALID for numbers that make no
    /// sense, UNKNOWN_TABLE; passing ones: it may or may not be changed.
    pub async fn set_optimizer(
        &self,
        request: SetOptimizerRequest,
    ) -> Result<TableDescription, RequestError> {
        let SetOptimizerRequest { name, number, optimizer, expected_version } = request;
        let set = SetTableOptimizer { name: name.clone(), number, optimizer, expected_version };
        self.redefine(&name, number, Command::SetOptimizer(set)).await
    }

    /// The same for admission and eviction.
    pub async fn set_rules(&self, mut request: SetRulesRequest) -> Result<TableDescription, RequestError> {
        self.view.require_cluster()?;
        request.id_type = request.id_type().into();
        self.redefine(&request.name.clone(), request.number, Command::SetRules(request)).await
    }

    async fn redefine(
        &self,
        name: &str,
        number: u32,
        change: Command,
    ) -> Result<TableDescription, RequestError> {
        self.view.require_cluster()?;
        let deadline = Instant::now() + DEADLINE;
        expect_short_name(name)?;
        // A checkpoint of another cluster may have given the number to another table.
        let is_another = |table: &MetaTable| table.number == number && name_of(table) != name;
        if !name.is_empty() && self.view.meta_state().tables.iter().any(is_another) {
            let what = format!("table {name:?} (number {number}) was dropped");
            return Err(RequestError::new(ErrorKind::UnknownTable, what));
        }
        let outcome = self.proposer.propose_meta(change, deadline).await?;
        let table = outcome.table.ok_or_else(|| {
            RequestError::new(ErrorKind::Internal, "the meta group's reply contains no table")
        })?;
        self.complete_handover(&table, deadline).await?;
        fail::fail_point!("set_optimizer::before_telling");
        // Whoever set the same before may not have come to telling the shards.
        let is_told = |t: &MetaTable| {
            t.number == table.number && t.active && t.told_version >= table.definition_version
        };
        if !self.view.meta_state().tables.iter().any(is_told) {
            self.tell_shards(&table, deadline).await?;
        }
        Ok(table)
    }

    /// Which table has this name now, through the log: its permanent number.
    ///
    /// # Errors
    /// UNKNOWN_TABLE; INVALID for what is no table's name.
    pub async fn find_table_to_drop(&self, name: &str) -> Result<u32, RequestError> {
        self.view.require_cluster()?;
        expect_short_name(name)?;
        let find = Command::RemoveTable(RemoveTable { name: name.into(), number: 0 });
        let outcome =
            self.proposer.propose_meta(find, Instant::now() + DEADLINE).await.map_err(|e| {
                match e.kind() {
                    ErrorKind::Invalid => RequestError::new(ErrorKind::UnknownTable, e.to_string()),
                    _ => e,
                }
            })?;
        let table = outcome.table;
        table.map(|t| t.number).ok_or_else(|| RequestError::new(ErrorKind::Internal, "no table was named"))
    }

    /// Drops the table with this number, and its rows; one that is gone is dropped. By number, because a drop whose
    /// outcome is unknown is tried again, and by then the name may be another table's.
    ///
    /// # Errors
    /// Passing ones: it may or may not be dropped.
    pub async fn drop_table(&self, name: &str, number: u32) -> Result<(), RequestError> {
        self.view.require_cluster()?;
        expect_short_name(name)?;
        let deadline = Instant::now() + DEADLINE;
        let remove = Command::RemoveTable(RemoveTable { name: name.into(), number });
        if self.proposer.propose_meta(remove, deadline).await?.table.is_none() {
            return Ok(());
        }
        let is_dropped = |state: &MetaState| state.tables.iter().all(|t| t.number != number || t.dropped);
        self.await_state(deadline, number, is_dropped).await?;
        self.finish_drops(deadline).await
    }

    /// Has the shards drop every table that the meta group has dropped, and then the meta group forget them.
    pub(crate) async fn finish_drops(&self, deadline: Instant) -> Result<(), RequestError> {
        let state = self.view.meta_state();
        let dropped: Vec<&MetaTable> = state.tables.iter().filter(|table| table.dropped).collect();
        for some in dropped.chunks(DROPS_AT_ONCE) {
            try_join_all(
                some.iter().map(|table| self.propose_definition(&state, description(table), true, deadline)),
            )
            .await?;
        }
        for some in dropped.chunks(DROPS_AT_ONCE) {
            let forget = |table: &&MetaTable| {
                let (number, definition_version) = (table.number, table.definition_version);
                let forget = ActivateTable { number, dropped: true, definition_version };
                self.proposer.propose_meta(Command::ActivateTable(forget), deadline)
            };
            try_join_all(some.iter().map(forget)).await?;
        }
        let is_forgotten = |old: &MetaTable| dropped.iter().all(|table| table.number != old.number);
        let are_gone =
            |state: &MetaState| state.tables.iter().filter(|table| table.dropped).all(is_forgotten);
        self.view.wait_for_meta(deadline, are_gone).await;
        Ok(())
    }

    /// Returns when no shard serves a former table of this one's name.
    async fn complete_handover(
        &self,
        table: &TableDescription,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let is_filled =
            |state: &MetaState| state.tables.iter().all(|t| t.number != table.number || t.restoring == 0);
        let state = self.await_state(deadline, table.number, is_filled).await?;
        let name = table.definition.as_ref().map_or("", |definition| &definition.name);
        let has_former = state.tables.iter().any(|former| former.dropped && name_of(former) == name);
        if has_former || handover::is_pending(&state, &Scope::of(name)) {
            self.finish_drops(deadline).await?;
        }
        Ok(())
    }

    /// This node's copy of the meta state, once that has had the table of this number and `fits`.
    async fn await_state(
        &self,
        deadline: Instant,
        number: u32,
        fits: impl Fn(&MetaState) -> bool,
    ) -> Result<Arc<MetaState>, RequestError> {
        let is_known = |state: &MetaState| state.next_table > number && fits(state);
        self.view.wait_for_meta(deadline, is_known).await;
        Some(self.view.meta_state()).filter(|state| is_known(state)).ok_or_else(|| {
            let what = format!("this node has not yet received table {number} from the meta group");
            RequestError::new(ErrorKind::Unavailable, what).retry_soon()
        })
    }

    async fn propose_definition(
        &self,
        state: &MetaState,
        table: TableDescription,
        dropped: bool,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        // Only the meta state says how the rows are laid out.
        let is_ordered = state.tables.iter().any(|known| known.number == table.number && known.ordered);
        // A learning rate may change in every step, which must cost only one entry.
        let is_change = table.definition_version > 0;
        let entries = definition_entries(state, table, is_ordered, dropped);
        let is_arithmetic = |entry: &ShardCommand| {
            matches!(entry, ShardCommand::LongRun | ShardCommand::Saturating | ShardCommand::OutsideWrites)
        };
        for entry in entries.into_iter().filter(|entry| !is_change || !is_arithmetic(entry)) {
            try_join_all(serving(state).map(|g| self.proposer.propose_to_shard(g.group, &entry, deadline)))
                .await?;
        }
        Ok(())
    }

    /// Schema entries to all shards, then the mark that they have it.
    async fn tell_shards(&self, table: &TableDescription, deadline: Instant) -> Result<(), RequestError> {
        self.propose_definition(&self.view.meta_state(), table.clone(), false, deadline).await?;
        // An eviction under the old rules may be queued behind that entry, but not behind a second one.
        if table.definition_version > 0 && table.definition.as_ref().is_some_and(|it| it.eviction.is_some()) {
            self.propose_definition(&self.view.meta_state(), table.clone(), false, deadline).await?;
        }
        let (number, definition_version) = (table.number, table.definition_version);
        let activate = Command::ActivateTable(ActivateTable { number, dropped: false, definition_version });
        self.proposer.propose_meta(activate, deadline).await?;
        self.view
            .wait_for_meta(deadline, |state| {
                let told = |t: &MetaTable| t.active && t.told_version >= definition_version;
                state.tables.iter().find(|t| t.number == number).is_none_or(told)
            })
            .await;
        Ok(())
    }

    /// Tells the shards of all drops and changed definitions now, instead of leaving that to [`Self::run`].
    pub(crate) async fn finish_changes(&self, deadline: Instant) -> Result<(), RequestError> {
        self.finish_drops(deadline).await?;
        let state = self.view.meta_state();
        let changed =
            state.tables.iter().filter(|table| table.active && table.told_version < table.definition_version);
        for some in Vec::from_iter(changed.map(description)).chunks(DROPS_AT_ONCE) {
            try_join_all(some.iter().map(|table| self.tell_shards(table, deadline))).await?;
        }
        Ok(())
    }

    /// What the meta leader finishes for others: tables that are neither here nor gone, and definitions that not every shard has.
    async fn finish_tables(&self) {
        let state = self.view.meta_state();
        // A forced restore replaces the tables, and its new shards must not get these changes.
        if state.restore.is_none()
            && let Err(error) = self.finish_drops(Instant::now() + DEADLINE).await
        {
            tracing::warn!(%error, "a dropped table is not gone from every shard yet");
        }
        let is_incomplete = |table: &&MetaTable| {
            !table.dropped
                && table.restoring == 0
                && (!table.active || table.told_version < table.definition_version)
        };
        for table in state.tables.iter().filter(is_incomplete) {
            let now = self.view.meta_state();
            if now.restore.is_some() || now.tables.numbered(table.number.into()) != Some(table) {
                continue;
            }
            let deadline = Instant::now() + Duration::from_secs(2);
            if let Err(error) = self.tell_shards(&description(table), deadline).await {
                tracing::warn!(
                    table = table.number, %error,
                    "a table change has not reached every shard yet"
                );
            }
        }
    }
}
