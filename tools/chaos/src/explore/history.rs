//! A history: a cluster's setup and the steps to run on it, as saved in a file.
//!
//! Operations choose their shard, node or checkpoint modulo what exists when they run, and create what they need.
//! Any subsequence of a history is therefore a history too, which is what shortening relies on.

use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::operation::Operation;
use crate::error::ChaosError;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct History {
    pub(super) seed: u64,
    pub(super) setup: Setup,
    pub(super) steps: Vec<Step>,
}

/// The cluster at the start, and the settings of its jobs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) nodes: u64,
    pub(super) shards: u32,
    pub(super) replicas: u32,
    /// Each is `--flag=value`.
    pub(super) server_args: Vec<String>,
    pub(super) archive: bool,
    pub(super) replace_after_seconds: u64,
    /// Rows of 1 KiB in the table that makes copying a shard take time.
    pub(super) bulk_rows: u64,
    pub(super) workers: u32,
    pub(super) lease_seconds: u64,
    /// `on_dead_worker` is "wait" instead of "continue".
    pub(super) waits_for_dead_workers: bool,
    /// It has few rows and tables and light loads, so that many histories can run.
    #[serde(default)]
    pub(super) is_compact: bool,
    /// To start with; `None` is the latest.
    #[serde(default)]
    pub(super) cluster_version: Option<u32>,
    /// BSP jobs log their sums in bf16. Their gradients are powers of two, so the sums stay exact.
    #[serde(default)]
    pub(super) has_bf16_sums: bool,
    #[serde(default)]
    pub(super) scarcity: Option<Scarcity>,
    /// Unless it is 0, `whole_job` runs instead of the history's steps, with this many BSP steps per phase.
    #[serde(default)]
    pub(super) whole_job_steps: u64,
    #[serde(default)]
    pub(super) age: Option<Age>,
}

/// The past of a cluster that is old when its history begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Age {
    /// Where the clocks of jobs and pushes start.
    pub(super) clock: u64,
    pub(super) stopped_jobs: u64,
    pub(super) stream_files: u64,
    pub(super) checkpoints: u64,
}

/// Scales the servers down until a history's tables exceed their memory. Only the simulator applies it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scarcity {
    /// Each server's memory budget.
    pub memory_bytes: u64,
    /// Above the budget, entries wait for a flush. Otherwise unflushed rows may exceed it.
    pub waits_for_flushes: bool,
    /// How long an eviction scan pauses after every few rows.
    pub eviction_pause_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Step {
    /// Its name in the coverage report.
    pub(super) kind: String,
    /// It stays in progress during this many of the following steps.
    pub(super) spans: usize,
    pub(super) operation: Operation,
}

impl History {
    pub(super) fn load(path: &Path) -> Result<Self, ChaosError> {
        let failed = |source| ChaosError::File { action: "read", path: path.to_path_buf(), source };
        let text = std::fs::read_to_string(path).map_err(failed)?;
        serde_json::from_str(&text).map_err(|error| ChaosError::Usage {
            what: format!("{} is not a history: {error}", path.display()),
        })
    }

    pub(super) fn save(&self, path: &Path) -> Result<(), ChaosError> {
        let text = serde_json::to_string_pretty(self).map_err(std::io::Error::other)?;
        std::fs::write(path, text + "\n").map_err(|source| ChaosError::File {
            action: "write",
            path: path.to_path_buf(),
            source,
        })
    }

    /// Keeps some steps. Each still overlaps the same ones among them.
    pub(super) fn retain(&self, is_kept: impl Fn(usize) -> bool) -> Self {
        let kept = self.steps.iter().enumerate().filter(|(at, _)| is_kept(*at)).map(|(at, step)| {
            let spanned = (at + 1..self.steps.len()).take(step.spans);
            Step { spans: spanned.filter(|later| is_kept(*later)).count(), ..step.clone() }
        });
        History { seed: self.seed, setup: self.setup.clone(), steps: kept.collect() }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.operation)?;
        if self.spans > 0 { write!(f, ", during the next {}", self.spans) } else { Ok(()) }
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}: {:?}", self.seed, self.setup)?;
        self.steps.iter().zip(1..).try_for_each(|(step, number)| write!(f, "\n{number:>4}. {step}"))
    }
}
