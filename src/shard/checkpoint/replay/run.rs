//! Applying archived entries until a point is reached.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use evershard_checkpoint::archive::{Batch, Entries, Entry};
use evershard_proto::push_body::KIND_PUSH;
use evershard_proto::shard_command::{KIND_CUT, KIND_SCRUB, ShardCommand};
use evershard_raft::committed_entry;
use evershard_raft::state_machine::{CommittedEntry, EntryContent, StateMachine};
use tokio::runtime::Handle;

use super::{ReplayError, Stop};
use crate::ShardMachine;

/// Between two looks at an archive that has not come far enough yet.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Where a replay has come to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reached {
    /// Entries applied.
    pub entries: u64,
    /// When the last of them was proposed, by the wall clock; 0 when none says.
    pub time_ms: u64,
}

/// Scrubs and cuts change nothing that belongs to a checkpoint but the replicated clock, and nobody is here to run their scans.
fn without_scan(command: &Bytes) -> Option<Bytes> {
    let moves_the_clock =
        || ShardCommand::Evict { table: 0, clock_ms: 0, step: 0, rows: Vec::new() }.encode();
    matches!(command.first(), Some(&(KIND_SCRUB | KIND_CUT))).then(moves_the_clock)
}

/// An entry as its replicas were given it.
///
/// # Errors
/// [`ReplayError::Entry`]: it is of another build.
pub fn entry_at(group: u64, index: u64, entry: Entry) -> Result<CommittedEntry, ReplayError> {
    let Entry { term, leader, time_ms, kind, payload } = entry;
    let entry = evershard_storage::log::Entry { index, term, leader, kind, time_ms, payload };
    committed_entry(entry).map_err(|source| ReplayError::Entry { group, index, source })
}

/// Applies entries until `stop`, on this thread, which blocks on the archive and the disk. Waits until `deadline` for what is not archived
/// yet. `tell` hears of every batch, and answers whether to go on.
///
/// # Errors
/// [`ReplayError`]: the archive lacks something before the point, or the point is before the replica's.
pub fn replay(
    machine: &ShardMachine,
    mut archived: Entries,
    stop: &Stop,
    deadline: Instant,
    tell: &mut dyn FnMut(Reached) -> bool,
) -> Result<Reached, ReplayError> {
    let (runtime, group) = (Handle::current(), machine.identity().group);
    let at = || machine.applied().map_or(0, |position| position.index);
    let past = || ReplayError::Past { wanted: stop.in_words() };
    let lag_at_cut = if stop.time_ms > 0 { runtime.block_on(archived.recall_lag_ms()) } else { None };
    let is_later = |lag_ms| {
        let was_made_by_then = (1..=stop.time_ms).contains(&stop.made_by_ms);
        stop.time_ms > 0 && !was_made_by_then && machine.clock_ms().saturating_add(lag_ms) > stop.time_ms
    };
    let is_before = match stop.index {
        0 => is_later(lag_at_cut.unwrap_or(0)),
        index => index < at(),
    };
    // A half begins with the state that its parent's replay reached before the point.
    let is_half = stop.began_at > 0;
    if !is_half && (is_before || stop.is_past(|job| machine.step_progress(job)).is_some()) {
        return Err(past());
    }
    let (mut reached, mut lag_ms) = (Reached::default(), 0);
    let mut next: VecDeque<CommittedEntry> = VecDeque::new();
    // The last push that was taken for its time alone.
    let mut last_push = 0;
    loop {
        if stop.frozen_at > 0 && at() >= stop.frozen_at {
            break;
        }
        let lacks = if at() < stop.began_at {
            Some(format!("entry {}, which completes its split", stop.began_at))
        } else if stop.index > 0 {
            (at() < stop.index).then(|| format!("entry {}", stop.index))
        } else {
            let lacks = stop.lacks(|job| machine.step_progress(job));
            lacks.map(|(job, steps)| format!("the end of step {steps} of job number {job}"))
        };
        if lacks.is_none() && (stop.index > 0 || stop.time_ms == 0) {
            return Ok(reached);
        }
        if next.is_empty() {
            if !tell(reached) {
                return Err(ReplayError::Unwanted);
            }
            if let Some(Batch { first, lag_ms: lag, entries }) = runtime.block_on(archived.next())? {
                lag_ms = lag;
                // The lag of later entries is only an upper bound: it grows while the group has no leader.
                if reached.entries == 0 && !is_half && lag_at_cut.is_none() && is_later(lag_ms) {
                    return Err(past());
                }
                for (index, entry) in (first..).zip(entries) {
                    next.push_back(entry_at(group, index, entry)?);
                }
                for entry in &next {
                    if let EntryContent::Command { command, .. } = &entry.content {
                        machine.announced(command);
                    }
                }
                continue;
            }
            // All that was answered by then is there, and nothing more was.
            if lacks.is_none() && runtime.block_on(archived.until_ms())? >= stop.time_ms {
                break;
            }
            if Instant::now() >= deadline {
                let wanted = lacks.unwrap_or_else(|| stop.in_words());
                return Err(ReplayError::Ends { group, index: archived.position() - 1, wanted });
            }
            runtime.block_on(tokio::time::sleep(LOOK_EVERY));
            continue;
        }
        let Some(entry) = next.front() else { continue };
        if lacks.is_none() && !stop.takes(entry, lag_ms) {
            break;
        }
        let Some(mut entry) = next.pop_front() else { continue };
        if let EntryContent::Command { time_ms, command } = &mut entry.content {
            reached.time_ms = time_ms.saturating_add(lag_ms);
            if lacks.is_none() && command.first() == Some(&KIND_PUSH) {
                last_push = entry.position.index;
            }
            if let Some(instead) = without_scan(command) {
                *command = instead;
            }
        }
        machine.apply(&[entry]).map_err(|halt| ReplayError::Halt { group, halt })?;
        reached.entries += 1;
        // No other replayed entry sets this: cuts are left out.
        if is_half && at() == stop.began_at && machine.remembered_above() != Some(stop.began_at) {
            return Err(ReplayError::NoSplit { group, index: stop.began_at });
        }
    }
    archived.expect_proposed_by(last_push, stop.time_ms)?;
    Ok(reached)
}
