//! Where programs run: on this machine, or in the simulator.

mod caller;

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use evershard_cli::launch::{send_signal, tie_to_this_thread};
use tokio::sync::oneshot;

/// Starts servers and `evershardctl`.
pub trait Host: Debug + Send + Sync {
    /// Starts a program with `output` as its stdout and stderr. Call it from the main thread.
    fn spawn(&self, command: &mut Command, output: [File; 2]) -> io::Result<Box<dyn Process>>;

    /// Which process made the connection from `caller` to `called`, if it is among the `candidates`. May block.
    fn process_at(&self, caller: SocketAddr, called: SocketAddr, candidates: &[u32]) -> Option<u32>;

    /// Suspends the next process that reaches a failpoint, and tells its id. `None` if this host cannot.
    fn set_trap(&self, _point: &str) -> Option<oneshot::Receiver<u32>> {
        None
    }

    /// Continues a process that a trap has suspended.
    fn resume(&self, _process: u32) {}

    /// Whether programs run only while the caller waits.
    fn is_simulated(&self) -> bool {
        false
    }

    /// Sets how far the wall clock of one simulated process, or of all, is ahead. It replaces the previous offset.
    fn offset_wall_clock(&self, _process: Option<u32>, _seconds: i64) {}

    /// Makes calls at a failpoint fail, each after the next of these numbers of calls have succeeded. False if this host cannot.
    fn fail_at(&self, _point: &str, _gaps: &[u32]) -> bool {
        false
    }

    /// From now on no sync of a log under `directory` ends. False if this host cannot.
    fn stall_syncs(&self, _directory: &Path) -> bool {
        false
    }

    /// Ends the stall as a power cut would, once the server is dead. Returns the number of writes that were lost.
    fn drop_unsynced(&self, _directory: &Path) -> io::Result<usize> {
        Ok(0)
    }

    /// The number of TCP writes that servers and clients have made so far. `None` if this host cannot count them.
    fn messages(&self) -> Option<u64> {
        None
    }
}

/// A program that was started.
pub trait Process: Debug + Send {
    /// Unique among the running processes.
    fn id(&self) -> u32;
    /// Does nothing if it has ended.
    fn signal(&mut self, signal: i32);
    /// `None` while it runs.
    fn ended(&mut self) -> Option<ExitStatus>;
}

/// Runs real processes.
#[derive(Debug)]
pub(crate) struct ThisMachine;

impl Host for ThisMachine {
    fn spawn(&self, command: &mut Command, [stdout, stderr]: [File; 2]) -> io::Result<Box<dyn Process>> {
        tie_to_this_thread(command.stdin(Stdio::null()).stdout(stdout).stderr(stderr));
        Ok(Box::new(RealProcess(command.spawn()?)))
    }

    fn process_at(&self, caller: SocketAddr, called: SocketAddr, candidates: &[u32]) -> Option<u32> {
        caller::process_at(caller, called, candidates)
    }
}

#[derive(Debug)]
struct RealProcess(Child);

impl Process for RealProcess {
    fn id(&self) -> u32 {
        self.0.id()
    }

    fn signal(&mut self, signal: i32) {
        // The id of a reaped process may be another's by now.
        if matches!(self.0.try_wait(), Ok(None)) {
            let _ = send_signal(self.0.id(), signal);
        }
    }

    fn ended(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().ok().flatten()
    }
}

impl Drop for RealProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
