//! The checkpoint schedule of the whole cluster. It is stored as a job without workers, outside every namespace, so that
//! the scheduler treats it like the others and no restore changes it.

use evershard_proto::v1::{CheckpointSchedule, JobDefinition, MetaJob, MetaOutcome, MetaState};

/// No real job has it.
pub const NUMBER: u64 = 0;

/// Its name begins those of the checkpoints.
fn definition(schedule: CheckpointSchedule) -> JobDefinition {
    JobDefinition { name: "cluster".into(), checkpoints: Some(schedule), ..JobDefinition::default() }
}

pub(super) fn apply_set(state: &mut MetaState, schedule: CheckpointSchedule) -> MetaOutcome {
    let job = state.cluster_schedule.get_or_insert_with(|| MetaJob { number: NUMBER, ..MetaJob::default() });
    job.definition = Some(definition(schedule));
    MetaOutcome::default()
}
