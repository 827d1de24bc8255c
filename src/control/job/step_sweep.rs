//! Frees what this node's shards keep of BSP steps that will never need it: buffered parts, prepared sums, and the holds
//! of workers that are gone.

use std::sync::Arc;
use std::time::Duration;

use evershard_meta::decisions::{is_abandoned, is_holder_gone};
use evershard_model::{StepAttempt, StepTable};
use evershard_node::replica::{MetaView, Replicas, ShardReplica};
use evershard_process::ticker::sleep_unless;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::prepared_entry::Action;
use evershard_proto::v1::{HoldEntry, PreparedEntry};
use tokio_util::sync::CancellationToken;

const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// A job that has been silent for this long has no worker waiting for a step.
const IDLE: Duration = Duration::from_mins(2);

/// Runs until `stop`.
pub(super) async fn run(replicas: Arc<Replicas>, view: Arc<MetaView>, stop: CancellationToken) {
    while sleep_unless(&stop, SWEEP_EVERY).await {
        for replica in replicas.shards() {
            let leadership = replica.raft.leadership();
            let is_over = |job, step| replica.machine.step_progress(job).is_some_and(|known| known.has(step));
            replica.steps.sweep(leadership.is_self.then_some(leadership.term), is_over, IDLE);
            if leadership.is_self {
                discard_abandoned(&view, &replica);
                end_orphaned_holds(&view, &replica);
                keep_more_jobs(&replica);
            }
        }
    }
}

fn end_orphaned_holds(view: &MetaView, replica: &ShardReplica) {
    let mut ended = Vec::new();
    let state = view.meta_state();
    for (table, hold) in replica.machine.holds().iter() {
        // A write to a table that a restore has replaced would be lost. The drop ends this hold.
        let is_dropped = state.tables.numbered(table.into()).is_some_and(|table| table.dropped);
        if !is_dropped && !ended.contains(&hold) && is_holder_gone(&state, hold) {
            ended.push(hold);
            let entry = HoldEntry { hold: Some(hold.into()), ..HoldEntry::default() };
            // If this fails, or the worker's last commit is still being applied, the next sweep repeats it.
            let _ = replica.raft.propose(ShardCommand::Hold(entry).encode());
        }
    }
}

fn keep_more_jobs(replica: &ShardReplica) {
    let is_needed = replica.machine.lock_state().metadata.steps.should_keep_more();
    if is_needed {
        // If this fails, the next sweep repeats it.
        let _ = replica.raft.propose(StepTable::keep_more_entry().encode());
    }
}

fn discard_abandoned(view: &MetaView, replica: &ShardReplica) {
    let prepared: Vec<_> = {
        let state = replica.machine.lock_state();
        state.metadata.steps.prepared().iter().map(|(job, sum)| (*job, sum.attempt)).collect()
    };
    for (job, StepAttempt { ballot, step }) in prepared {
        if is_abandoned(&view.meta_state(), job, ballot) {
            let entry = PreparedEntry { job, step, ballot, action: Some(Action::Discard(true)) };
            // If this fails, the next sweep finds the sum again.
            let _ = replica.raft.propose(ShardCommand::Prepared(entry).encode());
        }
    }
}
