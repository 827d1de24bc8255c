//! Keeps the jobs' histories on the meta leader, and stores them in the meta group. Nothing but monitoring depends on them.
//!
//! Only the history of a job with local state is stored and shown. That of another job serves to notice a stall, and starts over
//! under a new leader.

mod ledger;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use derive_new::new;
use evershard_checkpoint::manifest::{Content, JobEntry};
use evershard_meta::{jobs, progress};
use evershard_node::group::{Proposer, expect_job_room};
use evershard_node::replica::MetaView;
use evershard_process::ticker::sleep_unless;
use evershard_proto::limits::{END_CAUSE_BYTES_MAX, JOB_STATE_BYTES_MAX};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    JobHistory, JobMark, MetaJob, MetaState, RecordHistory, WorkerIdentity, WorkerReport,
};
use futures_util::future::join_all;
pub use ledger::Initiator;
use ledger::Ledger;
use parking_lot::Mutex;
use prost::Message;
use tokio_util::sync::CancellationToken;

use super::streams::Streams;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A history in which only steps have happened is stored this often.
const STORE_EVERY_MS: u64 = 10_000;
const STORE_WITHIN: Duration = Duration::from_secs(1);
const STORED_AT_ONCE: usize = 32;
/// A stream is checked for events after this long without a step. One with many partitions is checked less often.
const QUIET_AFTER_MS: u64 = 1000;
const PARTITIONS_PER_MS: usize = 20;

#[derive(Default)]
struct Entry {
    ledger: Ledger,
    /// What this leader has last stored or found, and when.
    stored: (Bytes, u64),
    /// Whether the job's stream had nothing to train, and when.
    quiet: (bool, u64),
}

/// What one leader knows.
struct Term {
    number: u64,
    /// Durations do not follow jumps of the wall clock.
    began: (Duration, Instant),
    entries: HashMap<u64, Entry>,
}

impl Term {
    fn observe(&mut self, job: &MetaJob) -> &mut Entry {
        let now = (self.began.0 + self.began.1.elapsed()).as_millis() as u64;
        let former = job.former_numbers.iter().find_map(|number| self.entries.remove(number));
        let entry = self.entries.entry(job.number).or_insert_with(|| {
            let ledger = Ledger::new(JobHistory::decode(&job.history[..]).unwrap_or_default());
            former.unwrap_or(Entry { ledger, stored: (job.history.clone(), now), ..Entry::default() })
        });
        entry.ledger.observe(job, now);
        entry
    }
}

fn mark_of(content: &Content, then: &JobEntry) -> JobMark {
    JobMark {
        name: content.name.to_string(),
        step: then.position().map_or(then.clock(), |position| position.step),
        time_ms: content.rank().state_ms,
        restore: then.restore,
        clock: then.clock(),
        ..JobMark::default()
    }
}

fn is_shown(job: &MetaJob) -> bool {
    !job.local_states.is_empty() || progress::position(job).is_some()
}

#[derive(new)]
pub struct Histories {
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    streams: Arc<Streams>,
    #[new(default)]
    term: Mutex<Option<Term>>,
}

impl Histories {
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        while sleep_unless(&stop, POLL_INTERVAL).await {
            let (due, deadline) =
                (self.with_term(|term, state| self.poll(term, state)), Instant::now() + STORE_WITHIN);
            let store = |record| self.proposer.propose_meta(Command::RecordHistory(record), deadline);
            // After a failure, the next poll finds that the stored history differs.
            join_all(Vec::from_iter(due.into_iter().flatten().map(store))).await;
        }
    }

    /// `None` unless this node leads. The state is read under the lock, so that a ledger sees no older one than before.
    fn with_term<T>(&self, look: impl FnOnce(&mut Term, &MetaState) -> T) -> Option<T> {
        let (mut term, number) = (self.term.lock(), self.view.ready_term());
        term.take_if(|term| Some(term.number) != number);
        let (number, began) = (number?, (UNIX_EPOCH.elapsed().unwrap_or_default(), Instant::now()));
        Some(look(
            term.get_or_insert_with(|| Term { number, began, entries: HashMap::new() }),
            &self.view.meta_state(),
        ))
    }

    fn with_ledger<T>(&self, job: u64, look: impl FnOnce(&mut Ledger, &MetaJob) -> T) -> Option<T> {
        self.with_term(|term, state| {
            state.jobs.numbered(job).map(|job| look(&mut term.observe(job).ledger, job))
        })?
    }

    /// Returns the histories to store.
    fn poll(&self, term: &mut Term, state: &MetaState) -> Vec<RecordHistory> {
        let down =
            Vec::from_iter(state.nodes.iter().map(|node| node.id).filter(|node| !self.view.reaches(*node)));
        let (mut due, mut has_room) = (Vec::new(), None);
        for job in &state.jobs {
            let entry = term.observe(job);
            entry.ledger.note_down_nodes(&down);
            self.excuse_if_quiet(entry, job);
            let now = entry.ledger.booked().as_of_ms;
            let is_old = entry.ledger.is_running() && now.saturating_sub(entry.stored.1) >= STORE_EVERY_MS;
            if (entry.ledger.has_news || is_old || entry.stored.0 != job.history)
                && due.len() < STORED_AT_ONCE
                && is_shown(job)
                // Histories must not take the room of cursors and partitions.
                && *has_room.get_or_insert_with(|| expect_job_room(state, 0, JOB_STATE_BYTES_MAX / 4).is_ok())
            {
                (entry.stored, entry.ledger.has_news) =
                    ((entry.ledger.to_stored().encode_to_vec().into(), now), false);
                due.push(RecordHistory { job: job.number, history: entry.stored.0.clone() });
            }
        }
        term.entries.retain(|job, _| state.jobs.numbered(*job).is_some());
        due
    }

    /// A stream ends no steps without events.
    fn excuse_if_quiet(&self, Entry { ledger, quiet, .. }: &mut Entry, job: &MetaJob) {
        let Some(data) = job.data.as_ref().filter(|data| data.stream.is_some()) else { return };
        if !ledger.is_running() || ledger.waiting_ms() < QUIET_AFTER_MS {
            return;
        }
        let now = ledger.booked().as_of_ms;
        if now.saturating_sub(quiet.1) >= (data.open.len() / PARTITIONS_PER_MS) as u64 {
            let mut described = jobs::describe(job, false);
            self.streams.annotate(&mut described);
            *quiet = (described.ready_lag().unwrap_or(0) == 0, now);
        }
        if quiet.0 {
            ledger.excuse();
        }
    }

    /// Call it when a worker has joined or left, because a start may be shorter than the poll's interval.
    pub fn refresh(&self, job: u64) {
        self.with_ledger(job, |_, _| ());
    }

    pub fn report(&self, worker: &WorkerIdentity, report: &WorkerReport) {
        self.with_ledger(worker.job, |ledger, job| {
            let end = &report.end[..report.end.floor_char_boundary(END_CAUSE_BYTES_MAX)];
            let cause =
                if job.workers.len() > 1 { format!("rank {}: {end}", worker.rank) } else { end.to_owned() };
            ledger.report(
                job,
                worker.rank as usize,
                report.skipped_batches,
                (!end.is_empty()).then_some(&cause),
            );
            ledger.note_repeated(worker.epoch, report.repeated_ids());
        });
    }

    /// See `WorkerReport`.
    pub fn report_resident_clock(&self, job: u64, clock: u64) {
        self.with_ledger(job, |ledger, _| ledger.note_resident_clock(clock));
    }

    /// `url` is the checkpoint's location.
    pub(crate) fn add_checkpoint(&self, content: &Content, url: &str) {
        for then in content.jobs.iter().filter(|then| !then.incomplete) {
            self.with_ledger(then.number, |ledger, job| {
                if job.id == 0 || then.restore == progress::restore(job) {
                    ledger.add_checkpoint(mark_of(content, then), url);
                }
            });
        }
    }

    /// The location and name of the job's last complete checkpoint, if both are known.
    pub(crate) fn last_checkpoint(&self, job: u64) -> Option<(String, String)> {
        self.with_ledger(job, |ledger, _| ledger.last_checkpoint())?
    }

    /// The job's last checkpoint was `deleted`. `instead` is an older one, with its location.
    pub(crate) fn replace_checkpoint(&self, job: u64, deleted: &str, instead: Option<(String, Content)>) {
        self.with_ledger(job, |ledger, job| {
            let name = evershard_proto::namespace::split(jobs::name_of(job)).1;
            let instead = instead.and_then(|(url, content)| {
                Some((url, mark_of(&content, content.jobs.iter().find(|then| then.name == name)?)))
            });
            ledger.replace_checkpoint(deleted, instead);
        });
    }

    /// Precedes the restore of one job, from a checkpoint at `url`.
    pub(crate) fn expect_restore(&self, job: u64, initiator: Initiator, url: &str) {
        self.with_ledger(job, |ledger, _| ledger.expect_restore(initiator, url));
    }

    pub fn describe(&self, job: u64) -> Option<JobHistory> {
        self.with_ledger(job, |ledger, job| is_shown(job).then(|| ledger.describe()))?
    }

    /// What the last poll has found, for callers that ask often.
    pub(super) fn pulse(&self, job: &MetaJob) -> Pulse {
        let term = self.term.lock();
        let Some(Entry { ledger, .. }) = term.as_ref().and_then(|term| term.entries.get(&job.number)) else {
            return Pulse::default();
        };
        let history = ledger.booked();
        let trouble = (history.problem().is_some() && is_shown(job)).then(|| history.clone());
        Pulse { stalled_ms: ledger.stalled_ms(), step_ms: history.step_ms, trouble }
    }
}

#[derive(Default)]
pub(super) struct Pulse {
    pub(super) stalled_ms: u64,
    pub(super) step_ms: f64,
    /// The history, if it has a problem.
    pub(super) trouble: Option<JobHistory>,
}
