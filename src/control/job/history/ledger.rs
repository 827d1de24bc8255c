//! Derives a job's history from successive states of the job. Pure: the caller gives the time.
//!
//! Each gap between two observed steps is booked once. Its steps count at their usual duration. The rest is lost to a restart
//! if a start began or ended in the gap, and otherwise to a stall if it is long enough.

use evershard_meta::progress;
use evershard_proto::v1::job_mark::Kind;
use evershard_proto::v1::{
    HistoryTracking, JobAncestor, JobHistory, JobMark, JobStart, MetaJob, MetaWorker, RepeatedIds,
    WorkerState,
};

use crate::job::descent_of;

const STARTS_MAX: usize = 50;
const MARKS_PER_KIND_MAX: usize = 48;
/// A gap is a stall if its excess is above both of these.
const STALL_MS_MIN: f64 = 2000.0;
const STALL_STEPS_MIN: f64 = 5.0;
/// A job is reported as stalled after this long without a step, or this many times its last gap if that is longer.
const STALLED_AFTER_MS: u64 = 30_000;
const STALLED_GAPS: u64 = 5;
/// The weight of earlier gaps in the usual duration of a step.
const DECAY: f64 = 0.9;

/// Who asks for a job's restore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Initiator {
    /// The steps that follow are progress.
    #[default]
    Operator,
    /// It has lost its local state. Repeating its steps is no progress.
    Job,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Ledger {
    history: JobHistory,
    seen: HistoryTracking,
    /// Since a rank has reported the end of a start under DDP: the ranks that have not, with their labels.
    silent: Vec<(usize, String)>,
    /// The restore that this leader has begun, and the location of its checkpoint.
    restoring: (Initiator, String),
    /// The last one that the first rank has reported to this leader.
    resident_clock: u64,
    /// Something other than a step has happened since this was last reset.
    pub(super) has_news: bool,
}

/// A restore gives its workers epochs too.
fn joined(job: &MetaJob) -> impl Iterator<Item = (usize, &MetaWorker)> {
    job.workers.iter().enumerate().filter(|(_, worker)| !worker.nonce.is_empty())
}

fn stage_of(job: &MetaJob) -> Option<u64> {
    progress::position(job).map(|position| position.stage)
}

fn is_shared(job: &MetaJob) -> bool {
    job.local_states.iter().any(|state| state.shared)
}

impl Ledger {
    pub(super) fn new(mut history: JobHistory) -> Self {
        Ledger { seen: history.tracking.take().unwrap_or_default(), history, ..Ledger::default() }
    }

    /// What [`Self::new`] takes.
    pub(super) fn to_stored(&self) -> JobHistory {
        JobHistory { tracking: Some(self.seen.clone()), ..self.history.clone() }
    }

    /// Without the current gap.
    pub(super) fn booked(&self) -> &JobHistory {
        &self.history
    }

    pub(super) fn describe(&self) -> JobHistory {
        let mut now = self.clone();
        now.book(0.0);
        // The time since an end belongs to the next start.
        if self.history.starts.last().is_some_and(|start| start.end_ms > 0) {
            now.history.starts.clone_from(&self.history.starts);
        }
        now.history
    }

    pub(super) fn is_running(&self) -> bool {
        self.seen.first_epoch > 0
    }

    pub(super) fn waiting_ms(&self) -> u64 {
        Some(self.history.waiting_since_ms)
            .filter(|since| *since > 0)
            .map_or(0, |since| self.now().saturating_sub(since))
    }

    /// 0 unless the wait for a step is unusually long.
    pub(super) fn stalled_ms(&self) -> u64 {
        let limit = STALLED_AFTER_MS.max(STALLED_GAPS.saturating_mul(self.seen.last_gap_ms));
        Some(self.waiting_ms()).filter(|waiting| *waiting >= limit).unwrap_or(0)
    }

    /// Takes the report of the worker with this epoch. One of an earlier start says nothing about the current one.
    pub(super) fn note_repeated(&mut self, epoch: u64, found: RepeatedIds) {
        let is_current = self.is_running() && epoch >= self.seen.first_epoch;
        let start = self.history.starts.last_mut().filter(|start| is_current && !start.is_restore);
        if let Some(start) = start.filter(|start| found > start.repeated_ids()) {
            start.set_repeated_ids(found);
            self.has_news = true;
        }
    }

    /// Steps on resident rows end the wait for a step. They are booked only with their commit, because a restart may repeat them.
    pub(super) fn note_resident_clock(&mut self, clock: u64) {
        if self.is_running() && std::mem::replace(&mut self.resident_clock, clock) != clock {
            self.history.last_step_ms = self.now();
            self.history.waiting_since_ms = self.now();
        }
    }

    fn now(&self) -> u64 {
        self.history.as_of_ms
    }

    pub(super) fn observe(&mut self, job: &MetaJob, now: u64) {
        let ((step, work), restore) = (progress::step_and_work(job), progress::restore(job));
        let is_first = std::mem::replace(&mut self.history.as_of_ms, now) == 0;
        if restore != self.seen.restore {
            self.restored(job, (!is_first).then_some(self.seen.step), (step, work));
        } else if work != self.seen.work && !is_first {
            self.stepped(step, work.saturating_sub(self.seen.work).max(1), progress::width(job));
            if let Some(start) = self.history.starts.last_mut().filter(|start| !start.is_restore) {
                start.stage = stage_of(job);
            }
            // Without a restore, less work means that the job has fewer workers.
            if work < self.seen.work || work > self.seen.highest_work {
                self.seen.highest_work = work;
                self.seen.is_repeating = false;
                self.history.failed_starts = 0;
            }
        }
        (self.seen.step, self.seen.work, self.seen.restore) = (step, work, restore);
        self.note_joins(job);
        self.note_end(job);
    }

    /// Accounts for the time since the last call, in which the job took this many steps. Returns the part that was lost.
    fn book(&mut self, steps: f64) -> u64 {
        let (since, usual) = (self.seen.booked_ms, self.history.step_ms);
        if since == 0 {
            return 0;
        }
        self.seen.booked_ms = self.now();
        let gap = self.now().saturating_sub(since);
        let excess = (gap as f64 - steps * usual).max(0.0);
        // After a change of leader, the gap has many steps, whose duration is known only roughly.
        let is_stall = usual > 0.0 && excess > STALL_MS_MIN.max(STALL_STEPS_MIN.max(steps / 4.0) * usual);
        let lost = if self.seen.is_interrupted || is_stall { excess as u64 } else { 0 };
        if self.history.first_step_ms == 0 {
            return lost;
        }
        self.history.productive_ms += gap - lost;
        if self.seen.is_interrupted {
            self.history.restart_ms += lost;
            self.history.starts.last_mut().into_iter().for_each(|start| start.lost_ms += lost);
        } else if is_stall {
            self.history.stall_ms += lost;
            self.add_mark(JobMark { time_ms: since, duration_ms: lost, ..self.mark(Kind::Stall) });
        }
        lost
    }

    fn stepped(&mut self, step: u64, work: u64, width: u32) {
        let (now, steps) = (self.now(), work as f64 / f64::from(width));
        let is_steady = !self.seen.is_interrupted && self.seen.booked_ms > 0;
        let gap = if is_steady { now.saturating_sub(self.seen.booked_ms) } else { 0 };
        let lost = self.book(steps);
        let Ledger { history, seen, .. } = self;
        if is_steady {
            // A stall counts a little, so that a lasting slowdown becomes the usual.
            let counted = (gap - lost) as f64 + (lost as f64).min(STALL_STEPS_MIN * history.step_ms);
            (seen.recent_ms, seen.recent_steps) =
                (DECAY * seen.recent_ms + counted, DECAY * seen.recent_steps + steps);
            history.step_ms = seen.recent_ms / seen.recent_steps;
        }
        if history.first_step_ms == 0 {
            history.first_step_ms = now;
        } else {
            seen.productive_work = seen.productive_work.saturating_add(work);
        }
        (history.last_step_ms, history.waiting_since_ms, seen.booked_ms) = (now, now, now);
        history.skipped_batches = 0;
        (seen.has_stepped, seen.last_gap_ms) = (true, (gap as f64 / steps.max(1.0)) as u64);
        let start = history.starts.last_mut().filter(|start| !start.is_restore);
        // A step in flight may end after its workers have. Independent workers continue without a failed one.
        seen.is_interrupted = width == 1 && start.as_ref().is_some_and(|start| start.end_ms > 0);
        start.into_iter().for_each(|start| start.end_step = step);
        self.has_news |= !is_steady;
    }

    /// `from` is the step before, unless the history begins here.
    fn restored(&mut self, job: &MetaJob, from: Option<u64>, (step, work): (u64, u64)) {
        self.end("the job was restored", false);
        let (initiator, url) = std::mem::take(&mut self.restoring);
        let descent = descent_of(job);
        let (now, Ledger { history, seen, .. }) = (self.now(), &mut *self);
        let discarded = seen.work.saturating_sub(work).min(seen.productive_work);
        let share = discarded as f64 / seen.productive_work.max(1) as f64;
        let lost_ms = (history.productive_ms as f64 * share) as u64;
        history.productive_ms -= lost_ms;
        history.discarded_ms += lost_ms;
        seen.productive_work -= discarded;
        history.skipped_batches = 0;
        seen.first_epoch = 0;
        seen.checkpoint_url = url;
        seen.is_repeating = initiator == Initiator::Job;
        if seen.is_repeating {
            seen.highest_work = seen.highest_work.max(seen.work);
        } else {
            seen.highest_work = work;
            history.failed_starts = 0;
        }
        let time_ms = job.lineage.as_ref().map_or(now, |lineage| lineage.state_ms);
        let mut restored = JobMark { step, time_ms, ..Default::default() };
        for mark in history.marks.iter_mut().filter(|mark| mark.kind() == Kind::Checkpoint) {
            let place = JobAncestor { restore: mark.restore, clock: mark.clock, state_ms: mark.time_ms };
            // Without the descent or the checkpoint's place in it, only the step tells.
            let descends = descent.contains(place.into()).filter(|_| mark.clock > 0);
            mark.abandoned = descends.map_or(mark.abandoned || mark.step > step, |descends| !descends);
            if (mark.step, mark.time_ms) == (step, time_ms) {
                mark.abandoned = false;
                restored.name.clone_from(&mark.name);
            }
        }
        history.last_checkpoint =
            evershard_meta::local_state::unsaved(job).next().is_none().then_some(restored);
        let copy_of = job.lineage.as_ref().map(|lineage| lineage.copy_of.clone()).unwrap_or_default();
        self.add_start(JobStart {
            is_restore: true,
            time_ms: now,
            end_ms: now,
            step: from.unwrap_or(step),
            end_step: step,
            lost_ms,
            stage: stage_of(job),
            is_promotion: from.is_some() && !copy_of.is_empty(),
            copy_of,
            ..Default::default()
        });
    }

    fn note_joins(&mut self, job: &MetaJob) {
        let from = |epoch| joined(job).map(|(_, worker)| worker).filter(move |worker| worker.epoch >= epoch);
        let Some(first) = from(self.seen.epoch + 1).min_by_key(|worker| worker.epoch) else { return };
        self.seen.epoch = from(0).map(|worker| worker.epoch).max().unwrap_or(0);
        let HistoryTracking { epoch, first_epoch, step, has_stepped, .. } = self.seen;
        let has_rank_rejoined = epoch - first_epoch >= from(first_epoch).count() as u64;
        let is_late = has_stepped && !is_shared(job) && epoch > job.workers.len() as u64;
        if self.is_running() && !has_rank_rejoined && !is_late {
            return;
        }
        self.end("its workers were replaced without a report, as after a kill", true);
        let time_ms = self.now();
        if self.seen.booked_ms == 0 {
            (self.seen.booked_ms, self.history.waiting_since_ms) = (time_ms, time_ms);
        }
        (self.seen.first_epoch, self.seen.has_stepped, self.seen.is_interrupted) = (first.epoch, false, true);
        self.history.starts_total += 1;
        self.add_start(JobStart {
            time_ms,
            worker: first.name.clone(),
            step,
            end_step: step,
            ..Default::default()
        });
    }

    fn note_end(&mut self, job: &MetaJob) {
        if !self.is_running() {
            return;
        }
        let first_epoch = self.seen.first_epoch;
        let dead = joined(job).find(|(_, it)| it.epoch >= first_epoch && it.state() == WorkerState::Dead);
        if let Some((rank, worker)) = dead {
            self.end(&format!("the lease of rank {rank} ({}) expired", worker.name), true);
        }
        if job.workers.iter().any(|worker| worker.state() == WorkerState::Live) {
            return;
        }
        // Independent workers may have finished without the dead one.
        let has_failed =
            dead.is_some() && (is_shared(job) || joined(job).all(|(_, it)| it.state() != WorkerState::Done));
        if has_failed {
            self.name_silent_ranks();
        } else {
            self.silent.clear();
            if self.history.skipped_batches > 0 {
                self.book(0.0);
                self.end("finished, but its last batches had no steps", false);
            }
            self.end("finished", false);
            (self.seen.booked_ms, self.history.waiting_since_ms, self.history.failed_starts) = (0, 0, 0);
        }
        (self.seen.first_epoch, self.seen.is_interrupted, self.has_news) = (0, true, true);
    }

    /// Only the first cause of a start's end counts.
    fn end(&mut self, cause: &str, has_failed: bool) {
        let now = self.now();
        let Some(start) = self.history.starts.last_mut().filter(|start| start.end_ms == 0) else { return };
        (start.end_ms, start.cause, self.seen.is_interrupted, self.has_news) =
            (now, cause.to_owned(), true, true);
        if has_failed && (!self.seen.has_stepped || self.seen.is_repeating) {
            self.history.failed_starts += 1;
        }
        if has_failed && !self.seen.has_stepped {
            self.book(0.0);
        }
    }

    /// What a live worker says of itself.
    pub(super) fn report(&mut self, job: &MetaJob, rank: usize, skipped_batches: u64, end: Option<&str>) {
        if skipped_batches > 0 {
            self.has_news |= std::mem::replace(&mut self.history.skipped_batches, skipped_batches) == 0;
        }
        // Ranks of an earlier start may outlive its replacement's beginning.
        let is_current = job.workers.get(rank).is_some_and(|worker| worker.epoch >= self.seen.first_epoch);
        let Some(cause) = end.filter(|_| is_current || self.seen.has_stepped) else { return };
        if is_shared(job) && self.history.starts.last().is_some_and(|start| start.end_ms == 0) {
            let live = joined(job)
                .filter(|(_, it)| it.epoch >= self.seen.first_epoch && it.state() == WorkerState::Live);
            self.silent = live.map(|(rank, worker)| (rank, worker.name.clone())).collect();
        }
        self.silent.retain(|(other, _)| *other != rank);
        self.end(cause, true);
    }

    /// A killed rank reports nothing, while the others report their broken connections.
    fn name_silent_ranks(&mut self) {
        let silent = std::mem::take(&mut self.silent);
        if let Some(((rank, name), start)) = silent.first().zip(self.history.starts.last_mut()) {
            let others =
                if silent.len() > 1 { format!(" and {} more", silent.len() - 1) } else { String::new() };
            start.cause += &format!("; no report from rank {rank} ({name}){others}, as after a kill");
        }
    }

    /// The job has had nothing to train since it was last booked.
    pub(super) fn excuse(&mut self) {
        if self.seen.is_interrupted
            && self.seen.booked_ms < self.history.starts.last().map_or(0, |it| it.time_ms)
        {
            self.book(0.0);
        }
        (self.seen.booked_ms, self.history.waiting_since_ms) = (self.now(), self.now());
    }

    pub(super) fn note_down_nodes(&mut self, down: &[u64]) {
        let known = std::mem::replace(&mut self.seen.down_nodes, down.to_vec());
        for &node in down.iter().filter(|node| !known.contains(node)) {
            if self.is_running() {
                self.add_mark(JobMark { node, ..self.mark(Kind::Failover) });
            }
        }
    }

    /// A complete one.
    pub(super) fn add_checkpoint(&mut self, mark: JobMark, url: &str) {
        let last = self.history.last_checkpoint.as_ref();
        // A stopped job is in every checkpoint of its namespace.
        if last.is_none_or(|last| last.step < mark.step || (last.step == mark.step && self.is_running())) {
            self.history.last_checkpoint = Some(mark.clone());
            url.clone_into(&mut self.seen.checkpoint_url);
            self.add_mark(mark);
        }
    }

    /// Its location and name.
    pub(super) fn last_checkpoint(&self) -> Option<(String, String)> {
        let name = &self.history.last_checkpoint.as_ref()?.name;
        let url = &self.seen.checkpoint_url;
        (!name.is_empty() && !url.is_empty()).then(|| (url.clone(), name.clone()))
    }

    pub(super) fn replace_checkpoint(&mut self, deleted: &str, instead: Option<(String, JobMark)>) {
        if self.history.last_checkpoint.as_ref().is_some_and(|last| last.name == deleted) {
            let (url, mark) = instead.unzip();
            self.history.last_checkpoint = mark;
            self.seen.checkpoint_url = url.unwrap_or_default();
            self.has_news = true;
        }
    }

    pub(super) fn expect_restore(&mut self, initiator: Initiator, url: &str) {
        self.restoring = (initiator, url.to_owned());
    }

    fn mark(&self, kind: Kind) -> JobMark {
        JobMark { kind: kind.into(), time_ms: self.now(), step: self.seen.step, ..Default::default() }
    }

    /// Makes room where the marks of this kind are densest for their age, so that the recent past keeps the most detail.
    fn add_mark(&mut self, mark: JobMark) {
        let (kind, now, marks) = (mark.kind, self.now(), &mut self.history.marks);
        marks.insert(marks.partition_point(|other| other.time_ms <= mark.time_ms), mark);
        let same = Vec::from_iter((0..marks.len()).filter(|at| marks[*at].kind == kind));
        let worth = |three: &&[usize]| {
            let (span, mark) = (marks[three[2]].time_ms - marks[three[0]].time_ms, &marks[three[1]]);
            (span as f64 * (1.0 + mark.duration_ms as f64) / (1.0 + now.saturating_sub(mark.time_ms) as f64))
                .to_bits()
        };
        if let Some(three) = same.windows(3).min_by_key(worth).filter(|_| same.len() > MARKS_PER_KIND_MAX) {
            marks.remove(three[1]);
        }
        self.has_news = true;
    }

    fn add_start(&mut self, start: JobStart) {
        self.name_silent_ranks();
        let starts = &mut self.history.starts;
        starts.push(start);
        starts.drain(..starts.len().saturating_sub(STARTS_MAX));
        self.has_news = true;
    }
}
