//! The cluster version: which log entries and which kinds of rows may be used, because every node's build knows them.
//! A replica halts at an entry that it does not know, since skipping it would make the replicas differ.
//!
//! Invariants:
//! - it never goes down;
//! - what needs a version is refused while the cluster is of a lower one;
//! - a build that does not know a version halts where it is raised.
//!
//! Not here: finding out what the nodes' builds know (`group/cluster_version.rs`).

use evershard_model::needed_cluster_version;
use evershard_model::optimizer::Arithmetic;
use evershard_proto::cluster_version::CLUSTER_VERSION_SAFE_DEFAULTS;
use evershard_proto::cluster_version::{
    CLUSTER_VERSION_AFTER_LOSS, CLUSTER_VERSION_ELASTIC_JOBS, CLUSTER_VERSION_EXACT_COPIES,
    CLUSTER_VERSION_HISTORIES, CLUSTER_VERSION_IDENTITY, CLUSTER_VERSION_MAX, CLUSTER_VERSION_MIN,
};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::age_entry::Change;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{MetaOutcome, MetaState, RaiseClusterVersion, TableDefinition, TableDescription};

use super::state::refused;

/// Applies one raise. The answer is the same from every build that knows the command.
pub(super) fn apply_raise(state: &mut MetaState, raise: &RaiseClusterVersion) -> MetaOutcome {
    if raise.version > state.cluster_version {
        state.cluster_version = raise.version;
        state.version += 1;
    }
    MetaOutcome::default()
}

/// The command that brings an older cluster to the lowest version that this build serves.
///
/// Below version 5, an unsafe recovery could not log that the counters must skip ahead, so this raise does it.
#[must_use]
pub fn upgrade_command(state: &MetaState, was_recovered: bool) -> Command {
    let raise = RaiseClusterVersion { version: CLUSTER_VERSION_MIN };
    if was_recovered && state.cluster_version < CLUSTER_VERSION_AFTER_LOSS {
        return Command::RaiseAfterLoss(raise);
    }
    Command::RaiseVersion(raise)
}

/// Why a table may not be created yet, if it may not.
pub(super) fn check_definition(state: &MetaState, definition: &TableDefinition) -> Option<MetaOutcome> {
    let needed = needed_cluster_version(definition);
    (needed > state.cluster_version).then(|| {
        refused(format!(
            "table {:?}: its definition needs cluster version {needed}, the cluster is of version {}",
            definition.name, state.cluster_version
        ))
    })
}

/// Whether a table that is created now gets [`evershard_proto::v1::MetaTable::ordered`].
pub(super) fn orders(state: &MetaState, definition: &TableDefinition) -> bool {
    state.cluster_version >= CLUSTER_VERSION_EXACT_COPIES
        && definition.eviction.is_some_and(|eviction| eviction.max_rows > 0)
}

/// The entry that gives a shard the arithmetic of this cluster version, and that arithmetic.
#[must_use]
pub fn arithmetic_entry(state: &MetaState) -> Option<(ShardCommand, Arithmetic)> {
    match state.cluster_version {
        CLUSTER_VERSION_HISTORIES.. => Some((ShardCommand::OutsideWrites, Arithmetic::Saturating)),
        CLUSTER_VERSION_SAFE_DEFAULTS.. => Some((ShardCommand::Saturating, Arithmetic::Saturating)),
        CLUSTER_VERSION_IDENTITY.. => Some((ShardCommand::LongRun, Arithmetic::LongRun)),
        _ => None,
    }
}

/// The entries that define a table on a shard, in order.
#[must_use]
pub fn definition_entries(
    state: &MetaState,
    table: TableDescription,
    is_ordered: bool,
    dropped: bool,
) -> Vec<ShardCommand> {
    let eviction = table.definition.as_ref().and_then(|definition| definition.eviction.as_ref());
    let counts_steps =
        eviction.is_some_and(|eviction| eviction.steps_to_live > 0 || eviction.half_life_steps > 0);
    let enable = counts_steps && state.cluster_version >= CLUSTER_VERSION_ELASTIC_JOBS;
    enable
        .then_some(ShardCommand::RelativeClocks)
        .into_iter()
        .chain(arithmetic_entry(state).filter(|_| !dropped).map(|(entry, _)| entry))
        .chain((is_ordered && !dropped).then_some(ShardCommand::Age(Change::Order(table.number))))
        .chain([ShardCommand::Schema { table, dropped }])
        .collect()
}

/// Why this build must halt at a command, if it must: what follows may be what it does not know.
pub(super) fn beyond_this_build(command: &Command) -> Option<String> {
    match command {
        Command::RaiseVersion(raise) | Command::RaiseAfterLoss(raise)
            if raise.version > CLUSTER_VERSION_MAX =>
        {
            Some(format!(
                "the cluster is of version {} from here on, this build knows versions up to \
                 {CLUSTER_VERSION_MAX}: upgrade this node",
                raise.version
            ))
        }
        Command::Placement(placement) if placement.change.is_none() => {
            Some("a placement change of a newer version".into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{Admission, CreateTable, MetaCommand};

    use super::*;
    use crate::state::apply;

    #[test]
    fn an_upgrade_skips_numbers_only_after_a_recovery_that_could_not() {
        for (cluster_version, was_recovered, skips) in [(4, true, true), (4, false, false), (5, true, false)]
        {
            let mut state = MetaState { cluster_version, ..Default::default() };
            let command = Some(upgrade_command(&state, was_recovered));
            apply(&mut state, MetaCommand { command });
            assert_eq!((state.cluster_version, state.next_session > 0), (CLUSTER_VERSION_MIN, skips));
        }
    }

    #[test]
    fn a_table_with_rules_waits_for_the_cluster_version_that_knows_them() {
        let mut state = MetaState { next_table: 1, ..Default::default() };
        let mut run = |command| apply(&mut state, MetaCommand { command: Some(command) });
        let raise = |version| Command::RaiseVersion(RaiseClusterVersion { version });
        let create = |admission| {
            let definition =
                TableDefinition { name: format!("{admission:?}"), dim: 1, admission, ..Default::default() };
            Command::CreateTable(CreateTable { definition: Some(definition) })
        };
        assert_eq!(run(create(None)).error, "");
        let rules = Some(Admission { filter_freq: 3, ..Default::default() });
        let refused = run(create(rules));
        assert!(refused.table.is_none() && refused.error.contains("cluster version 1"), "{}", refused.error);
        assert_eq!(run(raise(1)), MetaOutcome::default());
        assert_eq!(run(raise(0)), MetaOutcome::default(), "it does not go down");
        assert_eq!(run(create(rules)).error, "");
        assert_eq!(beyond_this_build(&raise(CLUSTER_VERSION_MAX)), None);
        assert!(beyond_this_build(&raise(CLUSTER_VERSION_MAX + 1)).is_some());
    }
}
