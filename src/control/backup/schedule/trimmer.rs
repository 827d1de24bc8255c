//! After a schedule's prune, removes the archived log that no checkpoint needs, or reports how much there is.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::archive::trim_for;
use evershard_checkpoint::manifest::Content;
use evershard_config::ServerConfig;
use evershard_meta::targets::{self, TARGETS_MAX};
use evershard_node::replica::MetaView;
use evershard_process::ticker::sleep_unless;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::scheduled;
use crate::backup::create::Checkpointer;
use crate::backup::target::{create_target, open_archive, open_target};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Listing a large archive is slow, so each pass is followed by a rest of this many times its duration.
const REST_FACTOR: u32 = 10;
/// An operator may have fixed what was reported.
const RECHECK_AFTER: Duration = Duration::from_secs(60);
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
        while !self.config.archive.is_empty()
            && sleep_unless(&stop, POLL_INTERVAL + std::mem::take(&mut rest)).await
        {
            if !self.view.leads_meta() {
                self.problem.lock().clear();
                continue;
            }
            let due = self.due.lock().take();
            if due.is_none() && (self.problem().is_empty() || checked.elapsed() < RECHECK_AFTER) {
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

    async fn pass(&self, last: &Content) -> String {
        let is_told = scheduled(&self.view.meta_state()).any(|(job, _)| {
            job.definition.as_ref().and_then(|it| it.retention).is_some_and(|it| it.prune_archive)
        });
        match self.trim(last, is_told).await {
            Ok(bytes) if !is_told && bytes > last.bytes_total.max(EXCESS_BYTES_MIN) => {
                format!("the archive has {} MiB of log that no checkpoint needs", bytes >> 20)
            }
            Err(why) if is_told => format!("the archive is not pruned: {why}"),
            Err(why) => {
                format!("the archive is never pruned, and its unneeded log cannot be measured: {why}")
            }
            Ok(_) => String::new(),
        }
    }

    /// Returns the unneeded bytes.
    async fn trim(&self, last: &Content, removes: bool) -> Result<u64, String> {
        let state = self.view.meta_state();
        if !targets::is_complete(&state) {
            return Err(format!("the cluster has written checkpoints to more than {TARGETS_MAX} URLs"));
        }
        let archive =
            open_archive(&self.config, &self.config.archive).await.map_err(|error| error.to_string())?;
        let mut roots = vec![archive.clone()];
        let mut urls =
            BTreeSet::from_iter(scheduled(&state).map(|(_, schedule)| &schedule.url).chain(&state.targets));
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
        let trimmed = trim_for(&roots, &archive, Some(last), !removes).await;
        trimmed.map(|trimmed| trimmed.bytes).map_err(|error| error.to_string())
    }
}
