//! The `evershard` program: a node (`server`), or a whole cluster on this machine (`dev`).

use std::io::{ErrorKind, Write};
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use evershard_config::{self as config, ServerArgs};
use evershard_process::{failpoints, open_files, stderr, vital_threads};
use evershard_server::server;
use evershard_server::server::dev::{self, DevArgs};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Of RocksDB as well (`Cargo.toml`): one allocator has one lot of free pieces, and gives all of them back with time.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// A fault-tolerant parameter server for distributed ML training that loses no updates.
#[derive(Debug, Parser)]
#[command(name = "evershard", version, propagate_version = true, arg_required_else_help = true)]
#[command(after_help = "Examples:
  evershard dev --dir /tmp/es                     a cluster of 3 nodes and 8 shards on this machine
  evershard server --node-id 1 --data /data/es    one node; `evershardctl cluster init` forms the cluster
  evershard server --print-config                 every setting and its default, as TOML

Precedence, highest first: flags, environment (EVERSHARD_<FIELD>), --config FILE, defaults.")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one node of a cluster.
    Server(Box<ServerArgs>),
    /// Run a local cluster as child processes.
    Dev(Box<DevArgs>),
}

fn main() -> ExitCode {
    let matches = Cli::command().mut_subcommand("server", config::show_defaults).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let outcome = match cli.command {
        Command::Server(args) => run_server(&args),
        Command::Dev(args) => run_dev(*args),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // With nobody to tell, the exit code says it.
            let _ = writeln!(std::io::stderr(), "evershard: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Gives data to whoever reads stdout.
fn print(text: &str) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        // The reader has seen enough (`| head`).
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        other => other,
    }
}

fn run_server(args: &ServerArgs) -> Result<(), Box<dyn std::error::Error>> {
    let config = config::load(args)?;
    if args.print_config {
        print(&toml::to_string_pretty(&config)?)?;
        return Ok(());
    }
    failpoints::arm_from_environment()?;
    stderr::detach()?;
    evershard_telemetry::init_logging();
    vital_threads::end_with_them();
    open_files::raise_limit();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        runtime.worker_threads(config::HostShare::detect(args.nodes_on_host).runtime_threads());
    }
    let runtime = runtime.enable_all().build()?;
    runtime.block_on(async {
        let stop = CancellationToken::new();
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut hangup = signal(SignalKind::hangup())?;
        let mut quit_signal = signal(SignalKind::quit())?;
        let quit = CancellationToken::new();
        let mut serving = server::run(config, stop.clone(), quit.clone());
        loop {
            tokio::select! {
                // SIGQUIT counts even if a SIGTERM has followed it.
                biased;
                ended = &mut serving => return ended.map_err(Box::from),
                _ = quit_signal.recv() => quit.cancel(),
                _ = terminate.recv() => break,
                _ = interrupt.recv() => break,
                // The keyring reads its files every second anyway.
                _ = hangup.recv() => tracing::info!("SIGHUP: changed certificates and tokens apply within a second"),
            }
        }
        stop.cancel();
        serving.await.map_err(Box::from)
    })
}

fn run_dev(args: DevArgs) -> Result<(), Box<dyn std::error::Error>> {
    // One thread: children are tied to the thread that started them (PR_SET_PDEATHSIG), and this one lives as long as
    // the program.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(dev::run(args)).map_err(Box::from)
}
