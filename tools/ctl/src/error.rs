//! What can go wrong, and the exit code that says so.

use evershard_checkpoint::archive::ArchiveError;
use evershard_checkpoint::diff::DiffError;
use evershard_checkpoint::export::ExportError;
use evershard_checkpoint::release::ReleaseError;
use evershard_checkpoint::target::TargetError;
use evershard_import::ImportError;
pub(crate) use evershard_proto::failure::detail_of;
use evershard_proto::v1::ErrorKind;
use tonic::{Code, Status};

use crate::settings::ConfigError;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CtlError {
    /// An endpoint is not a URL.
    #[error("{endpoint:?} is not an endpoint (like http://127.0.0.1:7400): {reason}")]
    Endpoint { endpoint: String, reason: String },
    /// Nobody answered.
    #[error("no node answers within {seconds} s; tried:\n{tried}")]
    Unavailable { seconds: u64, tried: String },
    /// A node answers, but no cluster was created.
    #[error("{address} runs but belongs to no cluster yet: {advice}")]
    NotInitialized { address: String, advice: String },
    /// A node refused.
    #[error("{address} refused to {action}: {message}")]
    Refused { address: String, action: &'static str, message: String },
    /// A node would have, but cannot now.
    #[error("{address} cannot {action} now: {message}")]
    NotNow { address: String, action: &'static str, message: String },
    /// Something was begun, and nobody here knows what became of it.
    #[error("{address} was asked to {action}, but reported no result ({reason}): {look}")]
    Unheard { address: String, action: &'static str, reason: String, look: &'static str },
    /// Ctrl-C.
    #[error("stopped: {look}")]
    Stopped { look: &'static str },
    /// Ctrl-C while following a placement change.
    #[error("interrupted, but the operation continues; to cancel it, run `evershardctl {command} --cancel`")]
    Detached { command: String },
    /// A placement change that the cluster is not working on.
    #[error("{command} did not finish: {reason}{obstacles}")]
    Stuck { command: String, reason: &'static str, obstacles: String },
    /// The name is not one of the cluster's.
    #[error("there is no {what} {name}; there are: {existing}")]
    Unknown { what: &'static str, name: String, existing: String },
    /// A reply that contradicts itself.
    #[error("{address} sent an invalid reply: {what}")]
    BadReply { address: String, what: String },
    /// Something was started but did not come about in time.
    #[error("{what} within {seconds} s")]
    NotDone { what: String, seconds: u64 },
    /// A hyper-parameter of another kind of optimizer.
    #[error("table {table} has the optimizer {optimizer}: there is no {flag} to change")]
    NotOfThisOptimizer { table: String, optimizer: String, flag: &'static str },
    /// A checkpoint, or what it lies in.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// The archived log behind checkpoints.
    #[error(transparent)]
    Archive(ArchiveError),
    /// `--to-latest` would stop early.
    #[error(
        "checkpoint {name} cannot reach the latest point, because {missing}. Nothing has changed. Use a later checkpoint, or \
         give up the steps after {until} UTC: `checkpoint reach` shows how far this one goes"
    )]
    ArchiveGap { name: String, missing: String, until: String },
    /// A checkpoint could not be exported.
    #[error(transparent)]
    Export(ExportError),
    /// Two versions could not be compared.
    #[error(transparent)]
    Diff(DiffError),
    /// Files that cannot be imported.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// Files of another table.
    #[error("table {table} has {has}, but the data in the files has shape {found:?}")]
    OtherShape { table: String, has: String, found: Vec<u64> },
    /// Rows that were not written, or not all.
    #[error("{0}; the rows already written remain: run the command again to write all of them")]
    NotWritten(evershard::Error),
    /// A checkpoint that is not whole.
    #[error("checkpoint {name} failed verification: {problems} problems")]
    NotWhole { name: String, problems: usize },
    /// Nothing to follow.
    #[error("there is no checkpoint at this URL for this namespace")]
    NoCheckpoint,
    /// A checkpoint that cannot be copied as it is.
    #[error("row {id} of table {table} is not finite: repair it, and create another checkpoint")]
    NotFinite { table: String, id: u64 },
    /// A run that cannot be removed yet.
    #[error("run {name} has live workers: stop them, or wait for their leases to end")]
    RunIsLive { name: String },
    /// A rewind would change another job.
    #[error(
        "job {job:?} may also train table {table:?}: remove that job, or restore both with `checkpoint restore`"
    )]
    SharedTable { job: String, table: String },
    /// A second writer.
    #[error("table {table} changed while it was copied: nothing else may write to a copy")]
    CopyChanged { table: String },
    /// The configuration file, or the environment.
    #[error("{0}")]
    Conflict(String),
    #[error("there is no channel {0} at this URL for this namespace")]
    NoChannel(String),
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Certificates or tokens.
    #[error(transparent)]
    Security(#[from] evershard_security::SecurityError),
    /// The client that reads and changes rows.
    #[error(transparent)]
    Client(#[from] evershard::Error),
    /// Options that do not go together.
    #[error("{what}")]
    Usage { what: String },
    /// The user did not say yes.
    #[error("not confirmed: {hint}")]
    NotConfirmed { hint: &'static str },
    /// stdout is gone.
    #[error("cannot write the output: {0}")]
    Output(#[from] std::io::Error),
}

impl From<ArchiveError> for CtlError {
    fn from(error: ArchiveError) -> Self {
        match error {
            ArchiveError::Target(error) => CtlError::Target(error),
            other => CtlError::Archive(other),
        }
    }
}

impl From<ReleaseError> for CtlError {
    fn from(error: ReleaseError) -> Self {
        match error {
            ReleaseError::Refused(what) => CtlError::Usage { what },
            ReleaseError::Moved { .. } => CtlError::Conflict(error.to_string()),
            ReleaseError::Target(error) => CtlError::Target(error),
        }
    }
}

impl From<DiffError> for CtlError {
    fn from(error: DiffError) -> Self {
        match error {
            DiffError::Target(error) => CtlError::Target(error),
            other => CtlError::Diff(other),
        }
    }
}

impl From<ExportError> for CtlError {
    fn from(error: ExportError) -> Self {
        match error {
            // As of every other command.
            ExportError::Target(error) => CtlError::Target(error),
            other => CtlError::Export(other),
        }
    }
}

impl CtlError {
    /// 1 failed, 2 wrong usage, 3 unavailable.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            CtlError::Endpoint { .. }
            | CtlError::Config(_)
            | CtlError::Usage { .. }
            | CtlError::NotOfThisOptimizer { .. }
            | CtlError::NotConfirmed { .. } => 2,
            CtlError::Target(
                TargetError::Url { .. } | TargetError::Directory { .. } | TargetError::Ambiguous { .. },
            ) => 2,
            CtlError::Target(error) if error.is_damage() => 1,
            CtlError::Export(error) if error.is_usage() => 2,
            CtlError::Import(ImportError::NoParquet) => 2,
            CtlError::Target(
                TargetError::Store { .. } | TargetError::Pruning { .. } | TargetError::Unsure { .. },
            )
            | CtlError::NotNow { .. }
            | CtlError::Unheard { .. }
            | CtlError::Unavailable { .. } => 3,
            CtlError::Conflict(_) => 4,
            // As a shell has it of a program that a Ctrl-C ended.
            CtlError::Stopped { .. } | CtlError::Detached { .. } => 130,
            CtlError::Client(error) | CtlError::NotWritten(error) if error.is_retryable() => 3,
            CtlError::Target(_)
            | CtlError::Archive(_)
            | CtlError::Export(_)
            | CtlError::Diff(_)
            | CtlError::Import(_)
            | CtlError::OtherShape { .. }
            | CtlError::RunIsLive { .. }
            | CtlError::SharedTable { .. }
            | CtlError::Client(_)
            | CtlError::NotWritten(_)
            | CtlError::ArchiveGap { .. }
            | CtlError::NotWhole { .. }
            | CtlError::NoCheckpoint
            | CtlError::NoChannel(_)
            | CtlError::NotFinite { .. }
            | CtlError::CopyChanged { .. }
            | CtlError::NotInitialized { .. }
            | CtlError::Refused { .. }
            | CtlError::Unknown { .. }
            | CtlError::BadReply { .. }
            | CtlError::NotDone { .. }
            | CtlError::Stuck { .. }
            | CtlError::Security(_)
            | CtlError::Output(_) => 1,
        }
    }
}

/// True when another try, there or elsewhere, may succeed.
pub(crate) fn is_transient(status: &Status) -> bool {
    if let Some(detail) = detail_of(status).filter(|detail| detail.kind() != ErrorKind::Unspecified) {
        return detail.kind().is_transient();
    }
    // Nodes say more than a code: what is unknown, a connection says that broke.
    matches!(
        status.code(),
        Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::ResourceExhausted
            | Code::Unknown
    ) && !is_plain_http(status)
}

/// True when something answers that speaks HTTP and no gRPC. There is no other sign of it than the client's own text.
fn is_plain_http(status: &Status) -> bool {
    status.message().starts_with("grpc-status header missing")
}

/// A status in words.
pub(crate) fn words(status: &Status) -> String {
    let message = status.message();
    if is_plain_http(status) {
        return "this is not a gRPC port; it may be the HTTP port of a node, for metrics and health".into();
    }
    if message.is_empty() { format!("{:?}", status.code()) } else { message.to_owned() }
}
