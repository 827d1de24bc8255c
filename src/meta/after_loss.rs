//! Going on after an unsafe recovery of the meta group: what only the lost replicas had in its log gave numbers away, and whoever got one still
//! has it. So every counter goes on far above, and none of these numbers is given away again.
//!
//! A shard that knows a session answers its first pushes as applied, and drops them: to a client that is given the same number, they would be
//! lost in silence. It is the same with the steps of a job, the rows of a table, the votes of a replica.
//!
//! Invariants:
//! - a number that a lost entry gave away is given to nobody else, as long as there were fewer than [`SKIPPED`] of its kind;
//! - what the shards were told of a table by lost entries is told anew, as this state has it;
//! - groups that lost entries made are not taken for groups that are gone: they may be all that is left of a restore.
//!
//! Not here: putting the command into the log before anything else (`membership/unsafe_recovery.rs`).

use evershard_proto::cluster_version::{CLUSTER_VERSION_DECIDED_STEPS, CLUSTER_VERSION_IDENTITY};
use evershard_proto::v1::{MetaOutcome, MetaState, RaiseClusterVersion};

use super::cluster_version;

/// How many numbers of each kind are skipped: more than a cluster gives away in years, and the tables' have room for thousands of recoveries.
const SKIPPED: u32 = 1 << 20;

/// Applies one raise, of the cluster version and of every counter. Again, it skips as many once more, and that does no harm.
pub(super) fn apply(state: &mut MetaState, raise: &RaiseClusterVersion) -> MetaOutcome {
    let skip = |counter: &mut u64| *counter = counter.saturating_add(u64::from(SKIPPED));
    state.skipped_groups.push(state.next_group);
    skip(&mut state.next_group);
    skip(&mut state.next_replica);
    skip(&mut state.next_session);
    skip(&mut state.next_job);
    if state.cluster_version >= CLUSTER_VERSION_IDENTITY {
        let ancestry = state.ancestry.get_or_insert_default();
        // No number is reused, so clients that saw the lost entries can continue.
        ancestry.forgotten = ancestry.count().saturating_add(SKIPPED.into());
        ancestry.ends.clear();
        // Lost sessions had random gaps between their numbers.
        state.next_session = state.next_session.saturating_add(u64::from(SKIPPED) << 26);
    }
    // Older builds have no such counter.
    if state.cluster_version >= CLUSTER_VERSION_DECIDED_STEPS {
        skip(&mut state.last_ballot);
    }
    state.next_table = state.next_table.saturating_add(SKIPPED);
    for job in state.jobs.iter_mut() {
        skip(&mut job.next_epoch);
        skip(&mut job.publications);
    }
    // One that is being restored gets its version at the end.
    for table in state.tables.iter_mut().filter(|table| !table.dropped && table.restoring == 0) {
        skip(&mut table.definition_version);
    }
    state.version += 1;
    cluster_version::apply_raise(state, raise)
}

/// Whether a lost entry may have made this group, which the state does not know.
pub(super) fn may_be_there(state: &MetaState, group: u64) -> bool {
    let is_skipped =
        |first: &u64| group.checked_sub(*first).is_some_and(|behind| behind < u64::from(SKIPPED));
    state.skipped_groups.iter().any(is_skipped)
}

#[cfg(test)]
mod tests {
    use evershard_proto::cluster_version::CLUSTER_VERSION_AFTER_LOSS;
    use evershard_proto::v1::meta_command::Command;
    use evershard_proto::v1::{
        self, CreateJob, CreateTable, JobDefinition, JoinMetaJob, MetaCommand, NodeAddress, OpenMetaSession,
        ReplaceReplica, SetTableOptimizer, TableDefinition,
    };

    use super::*;
    use crate::state::{apply, is_gone, plan_cluster};

    fn run(state: &mut MetaState, command: Command) -> MetaOutcome {
        let outcome = apply(state, MetaCommand { command: Some(command) });
        assert_eq!(outcome.error, "");
        outcome
    }

    fn sgd(lr: f32) -> Option<v1::Optimizer> {
        let kind = v1::optimizer::Kind::Sgd(v1::Sgd { lr });
        Some(v1::Optimizer { kind: Some(kind), ..Default::default() })
    }

    fn create_table(name: &str) -> Command {
        let definition =
            TableDefinition { name: name.into(), dim: 4, optimizer: sgd(0.5), ..Default::default() };
        Command::CreateTable(CreateTable { definition: Some(definition) })
    }

    fn create_job(name: &str) -> Command {
        let definition =
            JobDefinition { name: name.into(), workers: 1, lease_ms: 5000, ..Default::default() };
        Command::CreateJob(CreateJob { definition: Some(definition) })
    }

    fn join(job: &str) -> Command {
        Command::JoinJob(JoinMetaJob { job: job.into(), nonce: vec![1; 16].into(), ..Default::default() })
    }

    /// Three nodes with two shards, a table and a job.
    fn cluster() -> MetaState {
        let nodes = (1..=3).map(|id| NodeAddress { id, address: format!("http://n{id}:1") }).collect();
        let mut state = MetaState::default();
        run(&mut state, Command::Init(plan_cluster("c".into(), nodes, 2, 3)));
        run(&mut state, create_table("items"));
        run(&mut state, create_job("ml"));
        state
    }

    /// Has a number of each kind given away: of a session, a replica, a table, a definition, a job and a worker.
    fn give_away(state: &mut MetaState) -> [u64; 6] {
        let open = OpenMetaSession {
            namespace: String::new(),
            nonce: vec![2; 16].into(),
            worker: None,
            follows_splits: true,
            is_late: false,
        };
        let session = run(state, Command::OpenSession(open)).session;
        let old = state.groups[1].replicas[0].replica;
        let replica = run(state, Command::ReplaceReplica(ReplaceReplica { group: 1, old })).replica;
        let table = run(state, create_table("users")).table.expect("a table").number;
        let set =
            SetTableOptimizer { name: "items".into(), optimizer: sgd(0.25), ..SetTableOptimizer::default() };
        let changed = run(state, Command::SetOptimizer(set)).table.expect("a table").definition_version;
        run(state, create_job("other"));
        let job = run(state, join("other")).worker.expect("a worker").job;
        let epoch = run(state, join("ml")).worker.expect("a worker").epoch;
        [session, replica, u64::from(table), changed, job, epoch]
    }

    #[test]
    fn what_lost_entries_gave_away_is_not_given_away_again() {
        let survivor = cluster();
        let lost = give_away(&mut survivor.clone());
        assert_eq!(give_away(&mut survivor.clone()), lost, "as it would be");

        let mut state = survivor;
        let raise = RaiseClusterVersion { version: CLUSTER_VERSION_AFTER_LOSS };
        run(&mut state, Command::RaiseAfterLoss(raise));
        assert_eq!(state.cluster_version, CLUSTER_VERSION_AFTER_LOSS);
        let items = &state.tables[0];
        assert!(items.told_version < items.definition_version, "the shards are told again");
        assert_eq!(give_away(&mut state), lost.map(|number| number + u64::from(SKIPPED)));
    }

    #[test]
    fn a_cluster_of_a_lower_version_is_raised_by_the_same_command() {
        let mut state = cluster();
        let raise = |version| RaiseClusterVersion { version };
        run(&mut state, Command::RaiseVersion(raise(CLUSTER_VERSION_AFTER_LOSS - 1)));
        let lost = give_away(&mut state.clone());
        // Some node's build did not know the command, so the group went on without it, and clients were not stopped.
        assert_eq!(give_away(&mut state), lost);
        let version = state.version;
        run(&mut state, Command::RaiseAfterLoss(raise(CLUSTER_VERSION_AFTER_LOSS)));
        assert_eq!(state.cluster_version, CLUSTER_VERSION_AFTER_LOSS);
        assert!(state.version > version, "a routing table shows it");
        let open = OpenMetaSession {
            namespace: String::new(),
            nonce: vec![3; 16].into(),
            worker: None,
            follows_splits: true,
            is_late: false,
        };
        let session = run(&mut state, Command::OpenSession(open)).session;
        assert_eq!(session, lost[0] + 1 + u64::from(SKIPPED));
        run(&mut state, Command::RaiseAfterLoss(raise(CLUSTER_VERSION_AFTER_LOSS - 1)));
        assert_eq!(state.cluster_version, CLUSTER_VERSION_AFTER_LOSS, "it does not go down");
    }

    #[test]
    fn a_group_of_lost_entries_is_not_taken_for_one_that_is_gone() {
        let mut state = cluster();
        let lost = state.next_group;
        for _ in 0..2 {
            let raise = RaiseClusterVersion { version: CLUSTER_VERSION_AFTER_LOSS };
            run(&mut state, Command::RaiseAfterLoss(raise));
            // One that a restore made, and gave up.
            state.next_group += 1;
            assert!(is_gone(&state, state.next_group - 1));
        }
        assert!(!is_gone(&state, lost) && !is_gone(&state, lost + u64::from(SKIPPED) - 1));
        assert!(is_gone(&state, lost + u64::from(SKIPPED)));
        state.groups.retain(|group| group.group != 1);
        assert!(is_gone(&state, 1), "it was known before");
    }
}
