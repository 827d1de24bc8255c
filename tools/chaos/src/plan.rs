//! What a run is to do: the options, with everything decided that they leave open.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::error::ChaosError;
use crate::fall_behind::LOG_KEPT;
use crate::fault::Fault;
use crate::options::RunArgs;

/// What servers do that are not told otherwise.
const ELECTION_MAX_MS: u64 = 200;
const LOG_RETAIN_BYTES: u64 = 64 << 20;
const REPLACE_AFTER_SECONDS: u64 = 300;
const REPLACE_AFTER: &str = "--replace-after-seconds";
/// With `lose`: longer than the timed faults, so that these rarely trigger repair.
const REPLACE_SOON_SECONDS: u64 = 8;
/// Beside two elections, until there is a leader: on a busy machine replicas take their time to begin.
const LEADER_SLACK: Duration = Duration::from_secs(4);

/// What a run does.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    /// Of a cluster of our own.
    pub(crate) nodes: u64,
    pub(crate) faults: Vec<Fault>,
    /// How often each must have happened.
    pub(crate) wanted: BTreeMap<Fault, u64>,
    pub(crate) time: Duration,
    /// Flags of every server.
    pub(crate) server_args: Vec<String>,
    /// The longest time after which they stand for election.
    pub(crate) election_max: Duration,
    /// The log that they keep of each shard.
    pub(crate) log_kept_bytes: u64,
    /// How long a server may be silent before its replicas are rebuilt; 0 is never.
    pub(crate) replace_after: Duration,
    pub(crate) converge_within: Duration,
    pub(crate) leader_within: Duration,
    pub(crate) push_within: Duration,
    /// The program that trains meanwhile, and its arguments: at least one word.
    pub(crate) train: Option<Vec<String>>,
    pub(crate) train_within: Duration,
}

impl Plan {
    pub(crate) fn new(args: &RunArgs) -> Result<Self, ChaosError> {
        let usage = |what: String| Err(ChaosError::Usage { what });
        let seed = args.seed.unwrap_or_else(|| rand::random_range(0..1_000_000));
        // Of a generator of its own: the faults of a seed are the same on 3 servers and on 3..5.
        let nodes = StdRng::seed_from_u64(!seed).random_range(args.nodes.least..=args.nodes.most);
        if args.against.is_none() && u64::from(args.replicas) > nodes {
            return usage(format!("--replicas {} needs as many servers, not {nodes}", args.replicas));
        }
        if !(args.minutes > 0.0 && args.minutes < 60.0 * 24.0 * 365.0) {
            return usage(format!("--minutes {} is not a valid duration", args.minutes));
        }
        let mut faults = args.faults.clone();
        if let Some(why) = faults.iter().find_map(|fault| hindrance(args, nodes, *fault)) {
            return usage(why);
        }
        if faults.is_empty() {
            let works = |fault: &&Fault| hindrance(args, nodes, **fault).is_none();
            faults.extend(Fault::value_variants().iter().filter(works));
        }
        faults.sort_unstable();
        faults.dedup();
        let mut wanted: BTreeMap<Fault, u64> = faults.iter().map(|fault| (*fault, fault.wanted())).collect();
        for (fault, times) in &args.require {
            match wanted.get_mut(fault) {
                Some(wanted) => *wanted = *times,
                None => return usage(format!("--require {fault}={times}, but it is not among the --faults")),
            }
        }
        let server_args = server_args(args, &faults);
        let election_max_ms = given(&server_args, "--election-max-ms").unwrap_or(ELECTION_MAX_MS);
        let election_max = Duration::from_millis(election_max_ms);
        // As a shell would, but no shell is asked: what is started is the training, and is ended when it has to be.
        let train = args.train.as_ref().map(|command| (command, shlex::split(command).unwrap_or_default()));
        if let Some((command, _)) = train.as_ref().filter(|(_, words)| words.is_empty()) {
            return usage(format!("--train {command:?} names no program, or a quote in it is not closed"));
        }
        Ok(Plan {
            seed,
            nodes,
            faults,
            wanted,
            time: Duration::from_secs_f64(args.minutes * 60.0),
            log_kept_bytes: given(&server_args, "--log-retain-bytes").unwrap_or(LOG_RETAIN_BYTES),
            replace_after: Duration::from_secs(
                given(&server_args, REPLACE_AFTER).unwrap_or(REPLACE_AFTER_SECONDS),
            ),
            server_args,
            election_max,
            converge_within: Duration::from_secs(args.converge_seconds),
            leader_within: args.leader_seconds.map_or(2 * election_max + LEADER_SLACK, Duration::from_secs),
            push_within: Duration::from_secs(args.push_seconds),
            train: train.map(|(_, words)| words),
            train_within: Duration::from_secs(args.train_seconds),
        })
    }
}

/// Why a fault cannot be done in this run, on so many servers if they are our own; nothing if it can.
fn hindrance(args: &RunArgs, nodes: u64, fault: Fault) -> Option<String> {
    if args.against.is_some() && fault.is_of_network() {
        return Some(format!(
            "{fault} needs proxies between the servers, which those of another cluster do not go through: leave --against out"
        ));
    }
    if args.against.is_some() && fault.changes_placement() {
        return Some(format!("{fault} would change another cluster for good: leave --against out"));
    }
    if args.tls && matches!(fault, Fault::Replay | Fault::Flip) {
        return Some(format!("{fault} needs to read the traffic: leave --tls out"));
    }
    if fault == Fault::Lose && given(&args.server_args, REPLACE_AFTER) == Some(0) {
        return Some(format!("{fault} needs automatic repair, which {REPLACE_AFTER} 0 turns off"));
    }
    if args.against.is_some() && fault.needs_own_servers() {
        return Some(format!("{fault} needs servers that keep little log: leave --against out"));
    }
    if args.against.is_none() && nodes < fault.servers_min() {
        return Some(format!("{fault} needs {} servers, not {nodes}", fault.servers_min()));
    }
    if fault == Fault::CutFollower && args.replicas < 2 {
        return Some(format!("{fault} needs 2 replicas: one alone has no follower"));
    }
    (matches!(fault, Fault::FallBehind | Fault::Lose) && args.replicas < 3)
        .then(|| format!("{fault} needs 3 replicas: with fewer the others have no majority without it"))
}

/// As they were given, with little log for `fall-behind` and with early repair for `lose`.
fn server_args(args: &RunArgs, faults: &[Fault]) -> Vec<String> {
    let mut all = args.server_args.clone();
    if faults.contains(&Fault::FallBehind) {
        for (flag, bytes) in LOG_KEPT.iter().filter(|(flag, _)| value_of(&args.server_args, flag).is_none()) {
            all.extend([(*flag).to_owned(), bytes.to_string()]);
        }
    }
    if faults.contains(&Fault::Lose) && value_of(&all, REPLACE_AFTER).is_none() {
        all.extend([REPLACE_AFTER.to_owned(), REPLACE_SOON_SECONDS.to_string()]);
    }
    all
}

/// What is given with a flag, as `--flag value` or `--flag=value`.
fn value_of<'a>(server_args: &'a [String], flag: &str) -> Option<&'a str> {
    let after = |word: &'a String| word.strip_prefix(flag)?.strip_prefix('=');
    let next = || {
        let at = server_args.iter().position(|word| word == flag)?;
        server_args.get(at + 1).map(String::as_str)
    };
    server_args.iter().find_map(after).or_else(next)
}

fn given(server_args: &[String], flag: &str) -> Option<u64> {
    value_of(server_args, flag)?.parse::<bytesize::ByteSize>().ok().map(|size| size.as_u64())
}

/// The server program: as given, beside this one, or as PATH has it.
pub(crate) fn server_program(given: Option<&Path>) -> PathBuf {
    const NAME: &str = "evershard";
    let beside = || std::env::current_exe().ok().map(|own| own.with_file_name(NAME));
    let found = given.map(Path::to_path_buf).or_else(|| beside().filter(|program| program.is_file()));
    found.unwrap_or_else(|| PathBuf::from(NAME))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::options::{Cli, Command};

    fn plan(words: &[&str]) -> Result<Plan, ChaosError> {
        let words = [&["evershard-chaos", "run"][..], words].concat();
        match Cli::parse_from(words).command {
            Command::Run(args) => Plan::new(&args),
            _ => panic!("another command"),
        }
    }

    #[test]
    fn without_faults_named_all_that_work_are_meant() {
        let own = plan(&[]).unwrap();
        assert_eq!(own.faults, Fault::value_variants());
        assert_eq!(own.wanted[&Fault::Kill], 3);
        let others = plan(&["--against", "endpoints"]).unwrap();
        assert_eq!(others.faults, [Fault::Kill, Fault::KillAll, Fault::Restart, Fault::Pause]);
        let alone = plan(&["--nodes", "1", "--replicas", "1"]).unwrap().faults;
        assert!(alone.contains(&Fault::CutClients) && !alone.contains(&Fault::Partition), "{alone:?}");
    }

    #[test]
    fn what_cannot_be_is_said_before_anything_starts() {
        for words in [
            &["--against", "endpoints", "--faults", "mute"][..],
            &["--against", "endpoints", "--faults", "fall-behind"],
            &["--nodes", "2", "--replicas", "2", "--faults", "fall-behind"],
            &["--nodes", "1", "--replicas", "1", "--faults", "partition"],
            &["--nodes", "2", "--replicas", "2", "--faults", "kill,bridge"],
            &["--replicas", "1", "--faults", "cut-follower"],
            &["--nodes", "3", "--replicas", "5"],
            &["--against", "endpoints", "--faults", "add"],
            &["--replicas", "2", "--faults", "lose"],
            &["--faults", "lose", "--", "--replace-after-seconds", "0"],
            &["--minutes", "0"],
            &["--faults", "kill", "--require", "pause=1"],
            &["--train", " "],
            &["--train", "python 'my file.py"],
        ] {
            let refused = plan(words).unwrap_err();
            assert_eq!(refused.exit_code(), 2, "{refused}");
        }
    }

    #[test]
    fn a_command_is_cut_into_words_as_a_shell_does() {
        let words = plan(&["--train", "python 'my file.py' --epochs 3"]).unwrap().train;
        assert_eq!(words.unwrap(), ["python", "my file.py", "--epochs", "3"]);
        assert_eq!(plan(&[]).unwrap().train, None);
    }

    #[test]
    fn servers_keep_little_log_when_somebody_is_to_fall_behind_unless_they_are_told_how_much() {
        let [(retain, bytes), (hold, held)] = LOG_KEPT.map(|(flag, bytes)| (flag, bytes.to_string()));
        let own = plan(&["--faults", "kill,fall-behind"]).unwrap();
        assert_eq!(own.server_args, [retain, &bytes, hold, &held]);
        assert_eq!(own.log_kept_bytes, LOG_KEPT[0].1);
        let told = plan(&["--faults", "fall-behind", "--", "--log-retain-bytes=77"]).unwrap();
        assert_eq!(told.server_args, ["--log-retain-bytes=77", hold, &held]);
        assert_eq!(told.log_kept_bytes, 77);
        let others = plan(&["--faults", "kill"]).unwrap();
        assert!(others.server_args.is_empty() && others.log_kept_bytes == LOG_RETAIN_BYTES);
        let two = plan(&["--nodes", "2", "--replicas", "2"]).unwrap();
        assert!(!two.faults.contains(&Fault::FallBehind) && two.faults.contains(&Fault::CutFollower));
    }

    #[test]
    fn repair_starts_early_only_with_lose() {
        let seconds = |words: &[&str]| plan(words).unwrap().replace_after.as_secs();
        assert_eq!(seconds(&["--faults", "kill,drain"]), 300);
        assert_eq!(seconds(&["--faults", "lose"]), 8);
        assert_eq!(seconds(&["--faults", "lose", "--", "--replace-after-seconds=2"]), 2);
    }

    #[test]
    fn slow_elections_may_take_longer() {
        let leader_ms = |words: &[&str]| plan(words).unwrap().leader_within.as_millis();
        assert_eq!(leader_ms(&[]), 4400);
        assert_eq!(leader_ms(&["--", "--election-min-ms", "600", "--election-max-ms", "1200"]), 6400);
        assert_eq!(leader_ms(&["--leader-seconds", "60"]), 60_000);
    }

    #[test]
    fn a_seed_chooses_the_number_of_servers() {
        let nodes = |seed: &str| plan(&["--nodes", "3..5", "--seed", seed]).unwrap().nodes;
        assert_eq!(nodes("1"), nodes("1"));
        assert!((3..=5).contains(&nodes("2")));
    }
}
