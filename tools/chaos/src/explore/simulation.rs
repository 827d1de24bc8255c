//! Runs a history in `evershard-simulator`, one process each. Both ends of the exchange are here.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use evershard_cli::launch::tie_to_this_thread;
use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::time::timeout;

use super::execute::{Executed, execute};
use super::finding::{Finding, Stop};
use super::history::History;
pub use super::history::Scarcity;
use super::operation::{CRASH_POINTS, Operation};
use super::world::Settings;
use crate::cluster::copy_tree;
use crate::error::ChaosError;
use crate::host::Host;

/// The simulator's exit code after a panic in a client or a check.
pub const PANICKED: i32 = 101;
const ORDER: &str = "order.json";
/// The simulator's name for its directory. Paths are sent in requests, so their length must not vary.
const DIRECTORY: &str = "/proc/self/cwd";
/// In real time.
const TIME_LIMIT: Duration = Duration::from_mins(10);
const WHOLE_JOB_TIME_LIMIT: Duration = Duration::from_hours(1);
/// jemalloc's own threads and timers would run outside the simulation. Huge pages save page faults.
const ALLOCATOR_OPTIONS: &str =
    "background_thread:false,narenas:1,dirty_decay_ms:-1,muzzy_decay_ms:-1,thp:always";
/// The few variables that the simulated programs see.
const PASSED_ON: [&str; 4] = ["EVERSHARD_LOG", "EVERSHARD_MUTANT", "RUST_BACKTRACE", "LD_LIBRARY_PATH"];

/// The failpoints at which a history can kill a server. It names one by its position.
pub fn crash_points() -> impl Iterator<Item = &'static str> {
    CRASH_POINTS.into_iter().map(|(point, _)| point)
}

/// What the simulator is to run.
#[derive(Debug, Serialize, Deserialize)]
pub struct Order {
    history: History,
    server_args: Vec<String>,
    heal_within: Duration,
}

#[derive(Serialize, Deserialize)]
struct Answer {
    executed: Executed,
    finding: Option<Finding>,
}

impl Order {
    /// Reads the order from the current directory.
    pub fn receive() -> io::Result<Self> {
        let text = std::fs::read(ORDER).map_err(|error| {
            io::Error::other(format!("{ORDER}: {error}; use `evershard-chaos explore --simulate`"))
        })?;
        Ok(serde_json::from_slice(&text)?)
    }

    /// Decides everything in the simulation.
    pub fn seed(&self) -> u64 {
        self.history.seed
    }

    /// How to scale the servers down, if at all.
    pub fn scarcity(&self) -> Option<Scarcity> {
        self.history.setup.scarcity
    }

    /// Whether the simulator has to track unsynced writes.
    pub fn cuts_power(&self) -> bool {
        self.history.steps.iter().any(|step| matches!(step.operation, Operation::PowerCut { .. }))
    }

    /// Runs the history, and answers on stdout. `digest` identifies the execution.
    #[tokio::main(flavor = "current_thread")]
    pub async fn carry_out(self, host: Arc<dyn Host>, digest: fn() -> u64) -> io::Result<()> {
        let Order { history, server_args, heal_within } = self;
        let settings = Settings { host, server: PathBuf::from("evershard"), server_args, heal_within };
        let mut executed = execute(&history, &settings, Path::new(DIRECTORY)).await;
        executed.digest = Some(digest());
        let finding = match executed.stop.take() {
            Some(Stop::Tool(error)) => return Err(io::Error::other(error)),
            Some(Stop::Found(finding)) => Some(finding),
            Some(Stop::Unrecoverable) | None => None,
        };
        writeln!(io::stdout(), "{}", serde_json::to_string(&Answer { executed, finding })?)
    }
}

/// As [`execute`], on the `lane`-th core. The data and logs are left in `dir` only with `keep` or after a failure.
pub(super) async fn simulate(
    history: &History,
    settings: &Settings,
    dir: &Path,
    lane: usize,
    keep: bool,
) -> Executed {
    let program = settings.server.with_file_name("evershard-simulator");
    let order = Order {
        history: history.clone(),
        server_args: settings.server_args.clone(),
        heal_within: settings.heal_within,
    };
    let attempt = async {
        // Memory is much faster than a disk for a server's many small files.
        let scratch = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?;
        std::fs::write(scratch.path().join(ORDER), serde_json::to_vec(&order)?)?;
        let within = if history.setup.whole_job_steps > 0 { WHOLE_JOB_TIME_LIMIT } else { TIME_LIMIT };
        let answer = run(&program, scratch.path(), lane, within).await;
        if keep || !matches!(answer, Ok(Answer { finding: None, .. })) {
            copy_tree(scratch.path(), dir)?;
        }
        answer
    };
    match attempt.await {
        Ok(Answer { executed, mut finding }) => {
            if let Some(Finding { message, .. }) = &mut finding {
                *message = message.replace(DIRECTORY, &dir.to_string_lossy());
            }
            Executed { stop: finding.map(Stop::Found), ..executed }
        }
        Err(source) => {
            let stop = Some(ChaosError::File { action: "run", path: program, source }.into());
            Executed { stop, ..Executed::default() }
        }
    }
}

async fn run(program: &Path, scratch: &Path, lane: usize, within: Duration) -> io::Result<Answer> {
    let mut command =
        Command::new(if program.exists() { std::path::absolute(program)? } else { program.into() });
    let passed_on = PASSED_ON.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
    command.env_clear().envs(passed_on).env("MALLOC_CONF", ALLOCATOR_OPTIONS).env("TZ", "UTC");
    command.current_dir(scratch).stdin(Stdio::null()).kill_on_drop(true);
    tie_to_this_thread(command.as_std_mut());
    // SAFETY: `prepare` makes only system calls, and does not allocate.
    unsafe { command.as_std_mut().pre_exec(move || prepare(lane)) };
    let output = timeout(within, command.output()).await??;
    serde_json::from_slice(&output.stdout).map_err(|_| {
        io::Error::other(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim()))
    })
}

/// Pins the process to one core and fixes its addresses, because thread pools and some hash tables depend on them. Where the
/// system refuses, a history may differ from its last run.
fn prepare(lane: usize) -> io::Result<()> {
    let size = size_of::<libc::cpu_set_t>();
    // SAFETY: the pointers are to live locals, for which zeros are valid.
    unsafe {
        libc::personality(libc::ADDR_NO_RANDOMIZE as _);
        let (mut allowed, mut chosen): (libc::cpu_set_t, libc::cpu_set_t) = std::mem::zeroed();
        libc::sched_getaffinity(0, size, &raw mut allowed);
        let mut cores = (0..8 * size).filter(|core| libc::CPU_ISSET(*core, &allowed)).cycle();
        if let Some(core) = cores.nth(lane) {
            libc::CPU_SET(core, &mut chosen);
            libc::sched_setaffinity(0, size, &raw const chosen);
        }
    }
    Ok(())
}
