//! The checkpoint schedule of the whole cluster. It is stored as a job without workers, outside every namespace, so that
//! the scheduler treats it like the others and no restore changes it.

use evershard_proto::v1::{CheckpointSchedule, JobDefinition, MetaJob, MetaOutcome, MetaState, Retention};

/// No real job has it.
pub const NUMBER: u64 = 0;

pub(super) fn apply_set(
    state: &mut MetaState,
    checkpoints: Option<CheckpointSchedule>,
    retention: Option<Retention>,
) -> MetaOutcome {
    let job = state.cluster_schedule.get_or_insert_with(|| MetaJob { number: NUMBER, ..MetaJob::default() });
    // Its name begins those of the checkpoints.
    job.definition =
        Some(JobDefinition { name: "cluster".into(), checkpoints, retention, ..JobDefinition::default() });
    MetaOutcome::default()
}
