//! The command line.
//!
//! Not here: what it comes to (`plan`).

use std::path::PathBuf;
use std::str::FromStr;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::explore::ExploreArgs;
use crate::fault::Fault;

/// Inject faults into an Evershard cluster under load and check its guarantees.
#[derive(Debug, Parser)]
#[command(
    name = "evershard-chaos",
    version,
    after_help = "Start with `evershard-chaos run --minutes 2`. `evershard-chaos faults` lists the faults."
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// What can be done.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a cluster, or use a running one, and inject faults while clients push.
    ///
    /// Starts real servers on this machine, routes client pushes through proxies, and injects faults in
    /// rounds. After each round all faults are healed and the cluster must recover. Gradients are integers,
    /// so the sums in the table show exactly whether a push was lost or applied twice.
    Run(Box<RunArgs>),
    /// Run generated histories of user operations, admin operations and faults against a reference model.
    ///
    /// Each history gets a new cluster whose shape and settings come from its seed. The report lists which
    /// pairs of operations have met, and a shortened history for each finding.
    Explore(Box<ExploreArgs>),
    /// List the faults, their effects and where they are supported.
    Faults,
}

/// The options of a run.
#[derive(Debug, Args)]
#[command(args_override_self = true)]
#[command(after_help = "Examples:
  evershard-chaos run                                          5 minutes of every fault on 3 servers
  evershard-chaos run --minutes 1 --faults kill --seed 42      only kill -9; the seed fixes the fault schedule
  evershard-chaos run --seed 42 --dry-run                      print the fault schedule
  evershard-chaos run --nodes 5 --replicas 5 --shards 16 --faults partition,mute,deaf,cut-clients
  evershard-chaos run --require kill=50 --minutes 60           require at least 50 kills
  evershard-chaos run --train 'python train.py --epochs 3'     your training program must also succeed
  evershard-chaos run -- --durability memory                   flags for every server
  evershard-chaos run --against /tmp/es/endpoints --faults kill,pause
                                                               target `evershard dev --dir /tmp/es`

The verdict, in report.txt, report.json and timeline.svg under --out, and as the exit code:
  0  valid: every guarantee was tested and held
  1  invalid: a guarantee was violated; the servers' data and logs are kept
  3  unknown: a required test condition did not occur, or there was no cluster to test
  2  usage error

Ctrl-C, SIGTERM or a terminal hangup (without nohup) stops fault injection and checks the run so far. A second
signal exits immediately, without a report.

On a slow or busy machine raise the election timeouts
(-- --heartbeat-ms 100 --election-min-ms 600 --election-max-ms 1200)
and the recovery timeouts (--converge-seconds, --leader-seconds, --push-seconds).")]
pub(crate) struct RunArgs {
    /// Number of servers, or a range from which the seed chooses (3..5).
    #[arg(long, value_name = "N|A..B", default_value = "3")]
    pub(crate) nodes: NodeCount,
    /// Number of shards, each a Raft group.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) shards: u32,
    /// Replicas per shard.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=7))]
    pub(crate) replicas: u32,
    /// Duration of fault injection. The run is extended until every requested fault has had a turn.
    #[arg(long, value_name = "M", default_value_t = 5.0)]
    pub(crate) minutes: f64,
    /// Faults to inject [default: all; with --against: kill, kill-all, restart, pause].
    #[arg(long, value_name = "FAULT,FAULT", value_enum, value_delimiter = ',')]
    pub(crate) faults: Vec<Fault>,
    /// Minimum injections of a fault; with fewer, the verdict is `unknown` [default: kill=3, the others 1].
    #[arg(long, value_name = "FAULT=N", value_delimiter = ',', value_parser = requirement)]
    pub(crate) require: Vec<(Fault, u64)>,
    /// Seed for the fault schedule [default: random, shown in the report].
    #[arg(long, value_name = "S")]
    pub(crate) seed: Option<u64>,
    /// Number of clients that push and pull.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=64))]
    pub(crate) clients: u64,
    /// Training program to run during the test. It connects as an external client through EVERSHARD_ENDPOINTS
    /// and is restarted whenever it exits with 0; any other exit is a violation. The report includes its last
    /// stdout line; its latest output is in training.out and training.err under --out. The command is split
    /// with shell quoting rules but is not run by a shell. The Python package and evershardctl use the test's
    /// cluster and empty checkpoint targets, whichever the program names. Files that it changes through Python
    /// are restored at the end.
    #[arg(long, value_name = "COMMAND")]
    pub(crate) train: Option<String>,
    /// Time allowed for the training program to finish after fault injection ends.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    pub(crate) train_seconds: u64,
    /// Test a running `evershard dev` cluster, given the `endpoints` file in its directory. Its data is kept;
    /// two tables and two tensors are added. Network and placement faults work only on clusters that this
    /// tool starts.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["nodes", "shards", "replicas", "server_args"])]
    pub(crate) against: Option<PathBuf>,
    /// Secure the cluster with TLS and tokens. With --against, credentials come from EVERSHARD_TLS_CA and
    /// EVERSHARD_TOKEN_FILE, or else from that cluster's directory.
    #[arg(long, conflicts_with = "against")]
    pub(crate) tls: bool,
    /// Server binary [default: next to this binary, or on PATH].
    #[arg(long, value_name = "PROGRAM", env = "EVERSHARD_BIN")]
    pub(crate) evershard: Option<PathBuf>,
    /// Directory for the report, and for server data during the run.
    #[arg(long, value_name = "DIR", default_value = "chaos-report")]
    pub(crate) out: PathBuf,
    /// Keep server data and logs even if the run passes.
    #[arg(long)]
    pub(crate) keep: bool,
    /// Timeout for every shard to have a leader and identical replicas after all faults are healed, and for
    /// each step of a placement change.
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    pub(crate) converge_seconds: u64,
    /// Timeout for every shard to have a leader once all faults are healed and all servers respond
    /// [default: 4 seconds plus twice the servers' --election-max-ms].
    #[arg(long, value_name = "SECONDS")]
    pub(crate) leader_seconds: Option<u64>,
    /// Timeout for the next push to be acknowledged once all faults are healed and all servers respond.
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    pub(crate) push_seconds: u64,
    /// Format of the final report on stdout.
    #[arg(long, value_enum, default_value_t = Output::Text)]
    pub(crate) output: Output,
    /// Print the fault schedule for the seed without running it.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Flags passed unchanged to every server. With fall-behind, servers retain little log unless these
    /// include --log-retain-bytes or --log-hold-bytes. With lose, --replace-after-seconds defaults to 8.
    #[arg(last = true, value_name = "SERVER FLAGS")]
    pub(crate) server_args: Vec<String>,
}

/// How the report is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable text.
    Text,
    /// Machine-readable JSON.
    Json,
}

/// How many servers there may be; both ends count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NodeCount {
    pub(crate) least: u64,
    pub(crate) most: u64,
}

impl FromStr for NodeCount {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (least, most) = text.split_once("..").unwrap_or((text, text));
        let number = |text: &str| text.parse::<u64>().map_err(|_| format!("{text:?} is not a number"));
        let count = NodeCount { least: number(least)?, most: number(most)? };
        if (1..=9).contains(&count.least) && (count.least..=9).contains(&count.most) {
            Ok(count)
        } else {
            Err("from 1 to 9 servers".to_owned())
        }
    }
}

/// `kill=3`.
fn requirement(text: &str) -> Result<(Fault, u64), String> {
    let (fault, times) = text.split_once('=').ok_or("a fault and a number, like kill=3")?;
    let times = times.parse::<u64>().map_err(|_| format!("{times:?} is not a number"))?;
    Ok((Fault::from_str(fault, false)?, times))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn run_args(words: &[&str]) -> Result<RunArgs, clap::Error> {
        let words = [&["evershard-chaos", "run"][..], words].concat();
        match Cli::try_parse_from(words)?.command {
            Command::Run(args) => Ok(*args),
            _ => panic!("another command"),
        }
    }

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_words_of_the_help_are_understood() {
        let words = ["--nodes", "3..5", "--faults", "kill,cut-clients", "--require", "kill=50,pause=2"];
        let args = run_args(&words).unwrap();
        assert_eq!(args.nodes, NodeCount { least: 3, most: 5 });
        assert_eq!(args.faults, [Fault::Kill, Fault::CutClients]);
        assert_eq!(args.require, [(Fault::Kill, 50), (Fault::Pause, 2)]);
        let args = run_args(&["--", "--durability", "memory"]).unwrap();
        assert_eq!(args.server_args, ["--durability", "memory"]);
    }

    #[test]
    fn the_later_value_counts_and_lists_grow() {
        let twice = ["--push-seconds", "60", "--faults", "kill", "--push-seconds", "7", "--faults", "pause"];
        let args = run_args(&twice).unwrap();
        assert_eq!(args.push_seconds, 7);
        assert_eq!(args.faults, [Fault::Kill, Fault::Pause]);
    }

    #[test]
    fn what_makes_no_sense_is_refused() {
        for words in [
            &["--nodes", "5..3"][..],
            &["--nodes", "0"],
            &["--faults", "rain"],
            &["--require", "kill"],
            &["--against", "endpoints", "--nodes", "5"],
        ] {
            assert!(run_args(words).is_err(), "{words:?}");
        }
    }
}
