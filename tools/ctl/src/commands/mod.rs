//! The commands: a folder per noun, a file per verb.

pub(crate) mod certs;
pub(crate) mod channel;
pub(crate) mod checkpoint;
pub(crate) mod cluster;
pub(crate) mod completions;
pub(crate) mod context;
pub(crate) mod health;
pub(crate) mod job;
pub(crate) mod man;
pub(crate) mod namespace;
pub(crate) mod node;
pub(crate) mod release;
pub(crate) mod runs;
pub(crate) mod scrub;
pub(crate) mod shard;
pub(crate) mod status;
pub(crate) mod table;
mod tokens;
pub(crate) mod top;

use std::process::ExitCode;

use crate::cli::{AnyCommand, Cli, Command, Global, LocalCommand};
use crate::error::CtlError;
use crate::sandbox::{Sandbox, TRIPWIRE};
use crate::settings::{ConfigFile, Settings};

/// Carries out the command line.
pub(crate) async fn run(cli: Cli, sandbox: Option<Sandbox>) -> Result<ExitCode, CtlError> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| value != TRIPWIRE);
    match &cli.command {
        AnyCommand::Local(LocalCommand::Completions(args)) => completions::run(args),
        AnyCommand::Local(LocalCommand::Certs(args)) => certs::run(&cli.flags, args),
        AnyCommand::Local(LocalCommand::Man(args)) => man::run(args),
        AnyCommand::Local(LocalCommand::Context(command)) => context::run(&cli.flags, command, variable),
        // These name their nodes themselves.
        AnyCommand::Cluster(Command::Cluster(
            cluster::ClusterCommand::Init(_) | cluster::ClusterCommand::UnsafeRecover(_),
        )) if sandbox.is_some() => {
            eprintln!("skipped: this command runs in a test, whose cluster is ready");
            Ok(ExitCode::SUCCESS)
        }
        AnyCommand::Cluster(command) => {
            let file = ConfigFile::read(variable, false)?;
            let mut global = Settings::resolve(&cli.flags, variable, &file)?.global();
            global.shows_internal = cli.flags.internal;
            if let Some(sandbox) = sandbox {
                global = sandbox.redirect_cluster(global);
            }
            ask(&global, command).await
        }
    }
}

async fn ask(global: &Global, command: &Command) -> Result<ExitCode, CtlError> {
    match command {
        Command::Status(args) => status::run(global, args).await,
        Command::Health(args) => health::run(global, args).await,
        Command::Top(args) => top::run(global, args).await,
        Command::Node(command) => node::run(global, command).await,
        Command::Shard(command) => shard::run(global, command).await,
        Command::Namespace(command) => namespace::run(global, command).await,
        Command::Table(command) => table::run(global, command).await,
        Command::Job(command) => job::run(global, command).await,
        Command::Run(command) => runs::run(global, command).await,
        Command::Checkpoint(command) => checkpoint::run(global, command).await,
        Command::Release(command) => release::run(global, command).await,
        Command::Channel(command) => channel::run(global, command).await,
        Command::Scrub(args) => scrub::run(global, args).await,
        Command::Cluster(command) => cluster::run(global, command).await,
    }
}
