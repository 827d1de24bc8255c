//! `evershardctl checkpoint ...`. All but `create`, `follow`, `reach`, `replay` and `restore` use the target alone: they need no cluster.

mod changes;
mod create;
mod diff;
mod erase;
mod events;
mod export;
mod follow;
mod list;
pub(super) mod patience;
mod point;
mod prune;
mod reach;
mod replay;
pub(crate) mod restore;
mod show;
mod verify;

use std::process::ExitCode;

use clap::Subcommand;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::target::Target;
use evershard_checkpoint::when::when;
use evershard_proto::namespace::Scope;

use crate::cli::Global;
use crate::error::CtlError;

/// Manage checkpoints in a directory or bucket.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
The commands list, show, verify, diff, export, delete, prune and erase need no cluster.

URLs: a URL is refused if a part of it would be dropped or changed, because two runs could then share a target
without knowing. That applies to # (write %23), %2F, control characters, a trailing space, a backslash in a
directory, and a port or .. in a bucket. A trailing / makes no difference.

Other files: Evershard deletes only what has its own names, directly in the folders manifests, files, writing,
pruning, schedules and archive/CLUSTER/GROUP. Another program's JSON in manifests is ignored, but a .json file
there that does not parse counts as a corrupt checkpoint.

Credentials, here and on the servers:
- S3: keys may come with AWS_SESSION_TOKEN. The profile (AWS_PROFILE or default, from ~/.aws or
  AWS_CONFIG_FILE and AWS_SHARED_CREDENTIALS_FILE) supplies the keys, region and endpoint_url that the
  environment does not set. With keys in the environment, only a named profile is read. Without AWS_REGION,
  AWS_DEFAULT_REGION or a profile's region, it is us-east-1. Refused: an unknown profile; one with role_arn,
  credential_process, SSO or login_session; AWS_ROLE_ARN alone.
- Google: a service_account or authorized_user file, also at gcloud's default path. Refused: other file types,
  such as external_account; GOOGLE_CREDENTIALS; GOOGLE_OAUTH_ACCESS_TOKEN; CLOUDSDK_AUTH_ACCESS_TOKEN.
- Azure: AZURE_STORAGE_ACCOUNT and AZURE_STORAGE_KEY also work. Refused: a connection string without a key or
  signature; AZURE_CLIENT_CERTIFICATE_PATH.
- For another endpoint, set AWS_ENDPOINT_URL or AZURE_STORAGE_ENDPOINT. Without TLS, also set
  AWS_ALLOW_HTTP=true or AZURE_ALLOW_HTTP=true. TLS uses the system's certificates.

Retries: a request times out after 60 s, or after a longer AWS_TIMEOUT, GOOGLE_TIMEOUT or AZURE_TIMEOUT (such
as 5m; use the same on every node). Timeouts, broken connections, throttling and other temporary errors are
retried until the timeout plus 20 s has passed. A checkpoint, restore or replay fails after four such periods
without progress. Other errors fail at once. None stops a node or delays another target.")]
pub(crate) enum CheckpointCommand {
    /// Create a consistent checkpoint at a step boundary of every job, while training continues.
    Create(create::CreateArgs),
    /// Replace the namespace's tables and jobs with a checkpoint.
    Restore(restore::RestoreArgs),
    /// Roll a checkpoint forward with the archived log, for example to just before a NaN.
    Replay(replay::ReplayArgs),
    /// Show the steps and times to which the archived log can take a checkpoint.
    Reach(reach::ReachArgs),
    /// Keep the tables equal to the newest checkpoint of another cluster or namespace.
    Follow(follow::FollowArgs),
    /// Write the changes of new checkpoints for the Python package.
    #[command(hide = true)]
    Changes(follow::FeedArgs),
    /// List the checkpoints in a directory or bucket.
    #[command(after_help = "Examples:
  evershardctl checkpoint list --from file:///ckpt
  evershardctl checkpoint list --from s3://bucket/model --output json | jq -r '.checkpoints[-1].name'")]
    List {
        /// The directory or bucket: file:///path, s3://bucket/path, gs://, az://.
        #[arg(long, value_name = "URL")]
        from: String,
    },
    /// Show a checkpoint's tables, shards, jobs and worker clocks.
    #[command(after_help = "Example:\n  evershardctl checkpoint show day-1 --from file:///ckpt")]
    Show {
        /// The checkpoint's name.
        name: CheckpointName,
        /// The directory or bucket.
        #[arg(long, value_name = "URL")]
        from: String,
    },
    /// Verify every byte of a checkpoint. Exits with code 1 if a file is corrupt or missing.
    #[command(
        after_help = "Reads all of its files, and counts and digests the rows as they would be restored.
An incomplete job gives a warning, and does not change the exit code.

Example:
  evershardctl checkpoint verify day-1 --from file:///ckpt"
    )]
    Verify {
        /// The checkpoint's name.
        name: CheckpointName,
        /// The directory or bucket.
        #[arg(long, value_name = "URL")]
        from: String,
    },
    /// Compare two versions of a model: its tables row by row, and its dense layers.
    Diff(diff::DiffArgs),
    /// Write a checkpoint's tables as safetensors, NumPy .npz or Parquet.
    Export(export::ExportArgs),
    /// Remove checkpoints that no retention rule keeps, and unreferenced files.
    Prune(prune::PruneArgs),
    /// Delete checkpoints by name, and the files that no other checkpoint needs.
    Delete(prune::DeleteArgs),
    Erase(erase::EraseArgs),
}

pub(crate) async fn run(global: &Global, command: &CheckpointCommand) -> Result<ExitCode, CtlError> {
    match command {
        CheckpointCommand::Create(args) => create::run(global, args).await,
        CheckpointCommand::Restore(args) => restore::run(global, args).await,
        CheckpointCommand::Replay(args) => replay::run(global, args).await,
        CheckpointCommand::Reach(args) => reach::run(global, args).await,
        CheckpointCommand::Follow(args) => follow::run(global, args).await,
        CheckpointCommand::Changes(args) => changes::run(global, args).await,
        CheckpointCommand::List { from } => list::run(global, &open(global, from)?).await,
        CheckpointCommand::Show { name, from } => show::run(global, &open(global, from)?, name).await,
        CheckpointCommand::Verify { name, from } => {
            verify::run(global, &open_for(global, from, name).await?, name).await
        }
        CheckpointCommand::Diff(args) => diff::run(global, args).await,
        CheckpointCommand::Export(args) => export::run(global, args).await,
        CheckpointCommand::Erase(args) => erase::run(global, args).await,
        CheckpointCommand::Prune(args) => prune::run(global, args).await,
        CheckpointCommand::Delete(args) => prune::delete(global, args).await,
    }
}

/// Tells on stderr which jobs are incomplete in a checkpoint. JSON output lists them too.
fn warn_incomplete(checkpoint: &str, jobs: &[String]) {
    for job in jobs {
        eprintln!(
            "warning: job {:?} is incomplete in checkpoint {checkpoint}, which has its tables but not its local state, \
             such as dense layers. It can resume only on a host that still has that state",
            evershard_health::display_name(job)
        );
    }
}

/// Opens the selected namespace's checkpoints under `url`.
pub(super) fn open(global: &Global, url: &str) -> Result<Target, CtlError> {
    Ok(Target::open(url)?.of_scope(&global.namespace))
}

/// The same, or those of the whole cluster if only they have this name. `run rewind` reports such checkpoints too.
async fn open_for(global: &Global, url: &str, name: &CheckpointName) -> Result<Target, CtlError> {
    let own = open(global, url)?;
    if global.namespace.is_all() || patience::within(global, &own, "manifests", own.has(name)).await? {
        return Ok(own);
    }
    let of_cluster = Target::open(url)?.of_scope(&Scope::all());
    // The caller may have the right to read only its own folder.
    if !patience::within(global, &of_cluster, "manifests", of_cluster.has(name)).await.unwrap_or(false) {
        return Ok(own);
    }
    eprintln!("{name} is a checkpoint of the whole cluster, in --namespace '*'");
    Ok(of_cluster)
}
