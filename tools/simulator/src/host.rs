//! Starts `evershard server`, `evershardctl` and `evershard-doctor clone` as simulated processes.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::IntoRawFd;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use clap::{Args, FromArgMatches, Parser};
use evershard_chaos::explore::simulation::Scarcity;
use evershard_chaos::host::{Host, Process};
use evershard_config::{self as config, ServerArgs};
use evershard_node::replica::clone::make_clone;
use evershard_server::server;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::kernel::{self, ProcessId};
use crate::recorders;
use crate::system::power;

/// Where memory is scarce, scans pause after this many rows.
const SLICE_ROWS: u64 = 2;

/// The link through which each server reaches its directory.
static ALIASES: Mutex<BTreeMap<ProcessId, PathBuf>> = Mutex::new(BTreeMap::new());

type Fallible = Result<(), Box<dyn std::error::Error>>;

#[derive(Debug)]
pub(crate) struct SimulatedHost {
    is_scarce: bool,
}

impl SimulatedHost {
    /// The failpoints that scale the servers down apply to the whole simulation.
    pub(crate) fn new(scarcity: Option<Scarcity>) -> Result<Self, String> {
        // Every history sums in several key ranges, and can postpone flushes.
        fail::cfg("step::range_bytes", "return(64)")?;
        fail::cfg("flush::long_log_row_bytes", "return(1)")?;
        if let Some(Scarcity { memory_bytes, waits_for_flushes, eviction_pause_ms }) = scarcity {
            let hard_limit = if waits_for_flushes { memory_bytes } else { u64::MAX };
            for (point, action, number) in [
                ("memory::limit", "return", memory_bytes),
                ("memory::hard_limit", "return", hard_limit),
                ("log::verified_bytes", "return", 1 << 20),
                ("scan::slice_rows", "return", SLICE_ROWS),
                ("scan::between_slices", "sleep", 1),
                ("eviction::between_slices", "sleep", eviction_pause_ms),
                ("eviction::heap_max", "return", 8),
                ("eviction::batch_rows", "return", 6),
                // A compaction of a few hundred rows starts often, and takes seconds.
                ("compaction::between_rows", "sleep", 10),
                ("space::obsolete_bytes_min", "return", 16 << 10),
                ("store::runs_max", "return", 20),
                ("log::usual_retain_bytes", "return", 0),
            ] {
                fail::cfg(point, &format!("{action}({number})"))?;
            }
        }
        Ok(SimulatedHost { is_scarce: scarcity.is_some() })
    }
}

impl Host for SimulatedHost {
    fn spawn(&self, command: &mut Command, output: [File; 2]) -> io::Result<Box<dyn Process>> {
        let words: Vec<OsString> = command.get_args().map(OsString::from).collect();
        let (id, stop) = (kernel::create_process(output.map(File::into_raw_fd)), CancellationToken::new());
        let process = SimulatedProcess { id, stop: stop.clone() };
        let is_scarce = self.is_scarce;
        let main = move || {
            kernel::move_to(id);
            let code_of = |result: Fallible| {
                u8::from(result.inspect_err(|error| eprintln!("evershard: {error}")).is_err())
            };
            let code = match words.first().and_then(|word| word.to_str()) {
                Some("server") => code_of(serve(words, is_scarce, stop)),
                Some("clone") => code_of(clone(words)),
                _ => evershardctl::run([OsString::from("evershardctl")].into_iter().chain(words).collect()),
            };
            kernel::end_process(id, i32::from(code) << 8);
        };
        std::thread::Builder::new().stack_size(8 << 20).spawn(main)?;
        Ok(Box::new(process))
    }

    fn process_at(&self, caller: SocketAddr, _: SocketAddr, _: &[u32]) -> Option<u32> {
        kernel::network::owner(caller)
    }

    fn set_trap(&self, point: &str) -> Option<oneshot::Receiver<u32>> {
        let (sender, receiver) = oneshot::channel();
        let sender = Mutex::new(Some(sender));
        let spring = move || {
            let Some(sender) = sender.lock().take() else { return };
            if sender.send(kernel::process()).is_ok() {
                kernel::suspend(kernel::process());
            }
        };
        fail::cfg_callback(point, spring).ok().map(|()| receiver)
    }

    fn resume(&self, process: u32) {
        kernel::resume(process);
    }

    fn is_simulated(&self) -> bool {
        true
    }

    fn offset_wall_clock(&self, process: Option<u32>, seconds: i64) {
        kernel::clock::offset_wall(process, seconds);
    }

    fn fail_at(&self, point: &str, gaps: &[u32]) -> bool {
        let actions = String::from_iter(gaps.iter().map(|gap| format!("{gap}*off->1*return->")));
        fail::cfg(point, &(actions + "off")).is_ok()
    }

    fn stall_syncs(&self, directory: &Path) -> bool {
        power::stall(directory)
    }

    fn drop_unsynced(&self, directory: &Path) -> io::Result<usize> {
        power::cut(directory)
    }

    fn messages(&self) -> Option<u64> {
        // A proxy repeats each one.
        Some(kernel::with_network(|network| network.writes) / 2)
    }
}

#[derive(Parser)]
struct CloneArgs {
    data: PathBuf,
    #[arg(long)]
    cluster_id: String,
    #[arg(long, value_delimiter = ',')]
    peers: Vec<String>,
}

fn clone(words: Vec<OsString>) -> Fallible {
    let CloneArgs { data, cluster_id, peers } = CloneArgs::try_parse_from(words)?;
    let parse =
        |peer: &String| peer.split_once('=').and_then(|(id, url)| Some((id.parse().ok()?, url.to_owned())));
    let peers = peers.iter().map(parse).collect::<Option<_>>().ok_or("each peer must be ID=URL")?;
    Ok(make_clone(&data, &cluster_id, &peers)?)
}

fn serve(words: Vec<OsString>, is_scarce: bool, stop: CancellationToken) -> Fallible {
    let matches = ServerArgs::augment_args(clap::Command::new("server")).try_get_matches_from(words)?;
    let mut config = config::load(&ServerArgs::from_arg_matches(&matches)?)?;
    // The real kernel does not know the users of simulated connections.
    config.insecure = true;
    if is_scarce {
        (config.direct_reads_above_bytes, config.log_cache_bytes) = (0, 64 << 10);
    }
    // RocksDB remembers the paths that a killed server had open, so each start uses a new name for its directory.
    if let (Some(parent), Some(name)) = (config.data.parent(), config.data.file_name()) {
        let alias = parent.join(format!("as-{}", kernel::process()));
        std::os::unix::fs::symlink(".", &alias)?;
        config.data = alias.join(name);
        ALIASES.lock().insert(kernel::process(), alias);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(server::run_with(config, recorders::create()?, stop))?)
}

#[derive(Debug)]
struct SimulatedProcess {
    id: ProcessId,
    stop: CancellationToken,
}

impl Process for SimulatedProcess {
    fn id(&self) -> u32 {
        self.id
    }

    fn signal(&mut self, signal: i32) {
        // Other processes must not be left waiting for a lock in RocksDB's global state.
        kernel::await_idle();
        match signal {
            libc::SIGTERM => self.stop.cancel(),
            libc::SIGSTOP => kernel::suspend(self.id),
            libc::SIGCONT => kernel::resume(self.id),
            _ => {
                // Its compaction runs on a thread that all servers share, and must not reach the files after the kill.
                let alias = ALIASES.lock().remove(&self.id);
                let _ = alias.map(std::fs::remove_file);
                kernel::end_process(self.id, signal);
            }
        }
    }

    fn ended(&mut self) -> Option<ExitStatus> {
        kernel::wait_status(self.id).map(ExitStatus::from_raw)
    }
}

/// As on a real host, a program is killed when its caller stops waiting for it.
impl Drop for SimulatedProcess {
    fn drop(&mut self) {
        if self.ended().is_none() {
            self.signal(libc::SIGKILL);
        }
    }
}
