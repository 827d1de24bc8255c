//! Which definitions of a job are valid, and which cluster version they need.

use evershard_proto::limits::{TABLE_NAME_BYTES_MAX, WORKERS_MAX};
use evershard_proto::v1::{Aggregation, DeadWorkerPolicy, JobDefinition};

use super::steps::sums_steps;

/// The shortest lease a job may give: shorter ones end by themselves on a busy machine.
const LEASE_MS_MIN: u32 = 1000;
/// The shortest time between two checkpoints of a schedule.
pub const CHECKPOINT_EVERY_MS_MIN: u64 = 1000;
/// The longest.
const LEASE_MS_MAX: u32 = 24 * 3600 * 1000;

/// Checks a definition.
///
/// # Errors
/// What is wrong with it, naming the field.
pub fn check_definition(definition: &JobDefinition) -> Result<(), String> {
    let (_, name) = evershard_proto::namespace::split(&definition.name);
    let is_bad = name.is_empty()
        || name.len() > TABLE_NAME_BYTES_MAX
        || name.chars().any(char::is_control)
        || name.trim() != name;
    if is_bad {
        return Err(format!(
            "a job's name has 1 to {TABLE_NAME_BYTES_MAX} bytes, no control characters, and no blanks at its ends: {name:?}"
        ));
    }
    if !(1..=WORKERS_MAX).contains(&definition.workers) {
        return Err(format!("job {name:?}: workers is {}, must be 1 to {WORKERS_MAX}", definition.workers));
    }
    if definition.asynchronous && definition.staleness != 0 {
        return Err(format!("job {name:?}: an asynchronous job has no staleness"));
    }
    if let Some(schedule) = definition.checkpoints.as_ref().filter(|schedule| !schedule.url.is_empty()) {
        if schedule.every_ms == 0 && schedule.every_steps == 0 {
            return Err(format!("job {name:?}: a checkpoint schedule needs an interval in seconds or steps"));
        }
        if (1..CHECKPOINT_EVERY_MS_MIN).contains(&schedule.every_ms) {
            return Err(format!(
                "job {name:?}: the checkpoint interval is {} ms, must be at least {CHECKPOINT_EVERY_MS_MIN} \
                 ms",
                schedule.every_ms
            ));
        }
    }
    if Aggregation::try_from(definition.aggregation).is_err() {
        return Err(format!("job {name:?}: aggregation {} is not known", definition.aggregation));
    }
    if sums_steps(definition) && (definition.asynchronous || definition.staleness != 0) {
        return Err(format!("job {name:?}: aggregating gradients over workers needs staleness 0"));
    }
    if definition.bf16_sums && !sums_steps(definition) {
        return Err(format!("job {name:?}: bf16 sums need staleness 0, and the aggregation sum or mean"));
    }
    if DeadWorkerPolicy::try_from(definition.dead_worker).is_err() {
        return Err(format!("job {name:?}: dead_worker {} is not known", definition.dead_worker));
    }
    if !(LEASE_MS_MIN..=LEASE_MS_MAX).contains(&definition.lease_ms) {
        return Err(format!(
            "job {name:?}: lease_ms is {}, must be {LEASE_MS_MIN} to {LEASE_MS_MAX}",
            definition.lease_ms
        ));
    }
    Ok(())
}

pub(super) fn in_words(definition: &JobDefinition) -> String {
    let mode = if definition.asynchronous {
        "no bound".to_owned()
    } else if definition.aggregation() != Aggregation::Apart {
        let sums = if definition.bf16_sums { " in bf16" } else { "" };
        format!("staleness 0, {}{sums}", definition.aggregation().as_str_name().to_lowercase())
    } else {
        format!("staleness {}", definition.staleness)
    };
    let policy = match definition.dead_worker() {
        DeadWorkerPolicy::Continue => "continue",
        DeadWorkerPolicy::Wait => "wait",
        DeadWorkerPolicy::Abort => "abort",
    };
    format!("{} workers, {mode}, {policy}, a lease of {} ms", definition.workers, definition.lease_ms)
}
