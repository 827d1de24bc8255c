//! The options of `evershard-chaos explore`.

use std::path::PathBuf;

use clap::builder::PossibleValuesParser;
use clap::{Args, value_parser};

use super::catalog::KINDS;
use crate::options::Output;

#[derive(Debug, Args)]
#[command(args_override_self = true)]
#[command(after_help = "Examples:
  evershard-chaos explore                                   fresh seeds for 5 minutes, until a finding
  evershard-chaos explore --minutes 45 --parallel 3 --keep-going --require-pairs
  evershard-chaos explore --seed 7 --histories 1 --no-bias  one history, given by its seed alone
  evershard-chaos explore --simulate --histories 1000       small histories in simulated time
  evershard-chaos explore --history chaos-report/seed-7/shortened.json

The verdict, in report.txt and report.json under --out, and as the exit code:
  0  valid: every result matched the model
  1  invalid: a guarantee was violated; the history and the servers' data and logs are kept
  3  unknown: a history could not be run, or --require-pairs was not met
  2  usage error

Ctrl-C abandons the histories in progress and reports the others.")]
pub(crate) struct ExploreArgs {
    /// Run each history in one process, in simulated time, where it repeats exactly. Needs evershard-simulator next to
    /// the server binary.
    #[arg(long)]
    pub(super) simulate: bool,
    /// Start every simulated history from an aged cluster, instead of 3 in 20.
    #[arg(long, requires = "simulate", conflicts_with = "history")]
    pub(super) aged: bool,
    /// Run only the simulated histories whose tables exceed memory, which are 1 in 3.
    #[arg(long, requires = "simulate", conflicts_with = "history")]
    pub(super) scarce: bool,
    /// Start new histories for this long [default: 5, or no limit with --histories].
    #[arg(long, value_name = "M")]
    pub(super) minutes: Option<f64>,
    /// Start at most this many histories [default: no limit, or 1 with --history].
    #[arg(long, value_name = "N")]
    pub(super) histories: Option<u64>,
    /// Seed of the first history; the next ones count up from it [default: random].
    #[arg(long, value_name = "S")]
    pub(super) seed: Option<u64>,
    /// Run a saved history instead of generating new ones.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "steps", "without", "no_bias"])]
    pub(super) history: Option<PathBuf>,
    /// Random steps in each history, after a few that create data [default: 24, or 8 with --simulate].
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(0..=1000))]
    pub(super) steps: Option<u16>,
    /// Histories to run at once, each on its own cluster.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = value_parser!(u16).range(1..=64))]
    pub(super) parallel: u16,
    /// Kinds of operations to leave out.
    #[arg(long, value_name = "KIND,KIND", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(KINDS.iter().map(|kind| kind.name)))]
    pub(super) without: Vec<String>,
    /// Do not aim at uncovered pairs, so that each history depends on its seed alone.
    #[arg(long)]
    pub(super) no_bias: bool,
    /// Start more histories after a finding.
    #[arg(long)]
    pub(super) keep_going: bool,
    /// Make the verdict `unknown` unless every pair of operations was covered.
    #[arg(long)]
    pub(super) require_pairs: bool,
    /// Time limit for shortening the first history of each kind of finding, after the run; 0 turns it off.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    pub(super) shorten_seconds: u32,
    /// Without a fault, an operation must make progress and the cluster must become healthy within this time.
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = value_parser!(u32).range(1..))]
    pub(super) heal_seconds: u32,
    /// Server binary; evershardctl must be next to it [default: next to this binary, or on PATH].
    #[arg(long, value_name = "PROGRAM", env = "EVERSHARD_BIN")]
    pub(super) evershard: Option<PathBuf>,
    /// Directory for the report, the histories and server data.
    #[arg(long, value_name = "DIR", default_value = "chaos-report")]
    pub(super) out: PathBuf,
    /// Keep server data and logs of histories that pass too.
    #[arg(long)]
    pub(super) keep: bool,
    /// Format of the final report on stdout.
    #[arg(long, value_enum, default_value_t = Output::Text)]
    pub(super) output: Output,
    /// Print the first history without running it.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Flags for every server, in place of those that the seed chose.
    #[arg(last = true, value_name = "SERVER FLAGS")]
    pub(super) server_args: Vec<String>,
}
