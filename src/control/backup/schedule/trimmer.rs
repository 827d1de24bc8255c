//! After a schedule's prune, removes the archived log that no checkpoint needs, or reports how much there is.
//!
//! All namespaces share the log, so the oldest checkpoint anywhere keeps it. With `is_archive_for_schedules`, only the
//! checkpoints of *running* schedules do: the cluster's, and those of jobs that have not finished.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::archive::trim_for;
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::target::Target;
use evershard_config::ServerConfig;
use evershard_health::display_name;
use evershard_meta::jobs;
use evershard_meta::targets::{self, TARGETS_MAX};
use evershard_node::replica::MetaView;
use evershard_process::ticker::sleep_unless;
use evershard_proto::v1::{MetaJob, MetaState, WorkerState};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::retention::Owner;
use super::scheduled;
use crate::backup::create::Checkpointer;
use crate::backup::target::{create_target, open_archive, open_target};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Listing a large archive is slow, so each pass is followed by a rest of this many times its duration.
const REST_FACTOR: u32 = 10;
/// An operator may have fixed what was reported.
const RECHECK_AFTER: Duration = Duration::from_mins(1);
/// Unneeded log is reported above this, if it also exceeds a checkpoint.
const EXCESS_BYTES_MIN: u64 = 16 << 20;

#[derive(new)]
pub struct ArchiveTrimmer {
    config: Arc<ServerConfig>,
    view: Arc<MetaView>,
    checkpointer: Arc<Checkpointer>,
    /// Set by a prune: its schedule's last checkpoint.
    #[new(default)]
    due: Mutex<Option<Content>>,
    #[new(default)]
    problem: Mutex<String>,
}

impl ArchiveTrimmer {
    pub(super) fn request(&self, last: Content) {
        *self.due.lock() = Some(last);
    }

    /// Empty if there is none.
    pub fn problem(&self) -> String {
        self.problem.lock().clone()
    }

    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let (mut rest, mut checked, mut last) = (Duration::ZERO, Instant::now(), None);
        let mut was_for_schedules = false;
        while !self.config.archive.is_empty()
            && sleep_unless(&stop, POLL_INTERVAL + std::mem::take(&mut rest)).await
        {
            if !self.view.leads_meta() {
                self.problem.lock().clear();
                continue;
            }
            let due = self.due.lock().take();
            let is_for_schedules = self.view.meta_state().is_archive_for_schedules;
            let has_new_rule =
                std::mem::replace(&mut was_for_schedules, is_for_schedules) != is_for_schedules;
            if due.is_none()
                && !has_new_rule
                && (self.problem().is_empty() || checked.elapsed() < RECHECK_AFTER)
            {
                continue;
            }
            last = due.or(last);
            // A checkpoint that is being written needs log too, and has no manifest that says so. Later ones follow `last`.
            let is_settled = stop.run_until_cancelled(self.checkpointer.await_written()).await == Some(true);
            let Some(last) = last.as_ref().filter(|_| is_settled) else { continue };
            checked = Instant::now();
            let Some(problem) = stop.run_until_cancelled(self.pass(last)).await else { return };
            (*self.problem.lock(), rest) = (problem, checked.elapsed() * REST_FACTOR);
        }
    }

    /// Returns the problem, if there is one.
    async fn pass(&self, last: &Content) -> String {
        let state = self.view.meta_state();
        let has_rule = |job: &MetaJob| {
            job.definition.as_ref().and_then(|it| it.retention).is_some_and(|it| it.prune_archive)
        };
        let is_told = state.is_archive_for_schedules || scheduled(&state).any(|(job, _)| has_rule(job));
        match self.trim(&state, last, is_told).await {
            Ok(problem) => problem,
            Err(why) if is_told => format!("the archive is not pruned: {why}"),
            Err(why) => {
                format!("the archive is never pruned, and its unneeded log cannot be measured: {why}")
            }
        }
    }

    async fn trim(&self, state: &MetaState, last: &Content, removes: bool) -> Result<String, String> {
        let running = running_schedules(state, last);
        let archive =
            open_archive(&self.config, &self.config.archive).await.map_err(|error| error.to_string())?;
        let is_for_schedules = state.is_archive_for_schedules;
        if !is_for_schedules && !targets::is_complete(state) {
            return Err(format!("the cluster has written checkpoints to more than {TARGETS_MAX} URLs"));
        }
        let urls = if is_for_schedules {
            running.iter().map(|schedule| schedule.url).collect()
        } else {
            scheduled(state).map(|(_, schedule)| &schedule.url).chain(&state.targets).collect()
        };
        let roots = self.open(state, urls, &archive).await?;
        let schedule_of = |content: &Content| running.iter().find(|schedule| schedule.owner.owns(content));
        let is_of_live = |content: &Content| schedule_of(content).is_some_and(|schedule| !schedule.is_dead);
        // The date and a description of the oldest checkpoint that keeps this log, and is of no live job's schedule.
        let mut oldest: Option<(u64, String)> = None;
        let mut keeps_log = |target: &Target, content: &Content| {
            let schedule = schedule_of(content);
            if is_for_schedules && schedule.is_none() {
                return false;
            }
            let is_older = oldest.as_ref().is_none_or(|(date_ms, _)| content.date_ms() < *date_ms);
            if is_older && content.log_name() == last.log_name() && !is_of_live(content) {
                let place = format!("checkpoint {} at {} keeps it", content.name, target.url());
                let dead =
                    schedule.map(|it| format!(", until its dead job {:?} is removed or continues", it.name));
                oldest = Some((content.date_ms(), place + &dead.unwrap_or_default()));
            }
            true
        };
        let unneeded = trim_for(&roots, &archive, Some(last), &mut keeps_log, !removes).await;
        let unneeded = unneeded.map_err(|error| error.to_string())?.bytes;
        let limit = last.bytes_total.max(EXCESS_BYTES_MIN);
        if !removes && unneeded > limit {
            return Ok(format!("the archive has {} MiB of log that no checkpoint needs", unneeded >> 20));
        }
        let Some((_, oldest)) = oldest else { return Ok(String::new()) };
        let mut is_served = |_: &Target, content: &Content| is_of_live(content);
        let pinned = trim_for(&roots, &archive, Some(last), &mut is_served, true).await;
        Ok(match pinned.map_err(|error| error.to_string())?.bytes {
            bytes if bytes > limit => {
                format!("the archive has {} MiB of log that no running schedule needs: {oldest}", bytes >> 20)
            }
            _ => String::new(),
        })
    }

    /// The archive, and the targets at these URLs.
    async fn open(
        &self,
        state: &MetaState,
        mut urls: BTreeSet<&String>,
        archive: &Target,
    ) -> Result<Vec<Target>, String> {
        let mut roots = vec![archive.clone()];
        urls.remove(&self.config.archive);
        for url in urls {
            // A directory that has had checkpoints may only be unmounted.
            let target = if state.targets.contains(url) {
                open_target(&self.config, url).await
            } else {
                create_target(&self.config, url).await
            };
            roots.push(target.map_err(|error| error.to_string())?);
        }
        Ok(roots)
    }
}

/// The schedule of the cluster, or of a job that has not finished.
struct Running<'a> {
    owner: Owner,
    url: &'a String,
    name: String,
    /// No worker is live. The job may still be started again, so its log stays, and is only reported.
    is_dead: bool,
}

/// The schedule that made `last` counts even if its job has just finished.
fn running_schedules<'a>(state: &'a MetaState, last: &Content) -> Vec<Running<'a>> {
    let mut running = Vec::new();
    for (job, schedule) in scheduled(state) {
        let owner = Owner::of(state, job);
        let may_have_stopped = !job.workers.is_empty() && !owner.owns(last);
        let is_finished =
            may_have_stopped && job.workers.iter().all(|worker| worker.state() == WorkerState::Done);
        let is_dead =
            may_have_stopped && job.workers.iter().all(|worker| worker.state() != WorkerState::Live);
        if !is_finished {
            running.push(Running {
                owner,
                url: &schedule.url,
                name: display_name(jobs::name_of(job)),
                is_dead,
            });
        }
    }
    running
}
