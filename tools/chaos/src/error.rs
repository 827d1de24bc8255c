//! Why a run did not come about. What a run finds out is no error (`checks`).

use std::io;
use std::path::PathBuf;

/// Every message names the file, program or flag.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChaosError {
    /// The certificates for `--tls` could not be created.
    #[error(transparent)]
    Security(#[from] evershard_security::SecurityError),
    /// Options that do not go together.
    #[error("{what}")]
    Usage { what: String },
    /// A file or folder that is needed.
    #[error("cannot {action} {}: {source}", path.display())]
    File { action: &'static str, path: PathBuf, source: io::Error },
    /// The server program, or a process of it.
    #[error("cannot {action} {}: {source}; --evershard says where the program is", program.display())]
    Program { action: &'static str, program: PathBuf, source: io::Error },
    /// The program that is to train on the cluster.
    #[error("cannot start {program}, which --train names: {source}")]
    Train { program: String, source: io::Error },
    /// Somebody took the port of a door.
    #[error("cannot listen on port {port}: {source}")]
    Listen { port: u16, source: io::Error },
    /// What two runs write there would be of neither.
    #[error("another run writes its report to {}: wait for its end, or name another folder with --out", out.display())]
    Taken { out: PathBuf },
    /// Without them no run can be ended in order.
    #[error("cannot watch for signals: {source}")]
    Signals { source: io::Error },
    /// Somebody ended the run that early.
    #[error("interrupted before the cluster was ready")]
    Interrupted,
    /// A server that nothing was done to yet.
    #[error("server {node} {how}")]
    Ended { node: u64, how: String },
    /// The cluster that was named does not run, or not all of it.
    #[error("no server answers at {address}: {message}")]
    Silent { address: String, message: String },
    /// No cluster to break.
    #[error("the cluster was not ready within {seconds} s: {missing}")]
    NotReady { seconds: u64, missing: String },
    /// The cluster refused to be created.
    #[error("the cluster could not be created: {status}")]
    Init { status: Box<tonic::Status> },
    /// `evershard dev` did not do what it was asked to.
    #[error("`evershard dev {command}`: {message}")]
    Dev { command: String, message: String },
    /// The client that pushes.
    #[error(transparent)]
    Client(#[from] evershard::Error),
    /// stdout is gone.
    #[error("cannot write the output: {0}")]
    Output(#[from] io::Error),
}

impl ChaosError {
    /// 2: wrong usage; 3: nothing was found out.
    pub(crate) fn exit_code(&self) -> u8 {
        if matches!(self, ChaosError::Usage { .. }) { 2 } else { 3 }
    }
}
