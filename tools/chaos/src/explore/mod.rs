//! `evershard-chaos explore`: generated histories of user operations, admin operations and faults.
//!
//! `generate` draws a `history` from the `catalog`. `execute` runs its `operations` on a new cluster and checks each
//! result against the `model`. `pairs` accumulates which operations have met, and `shorten` reduces a history that fails.

mod catalog;
mod ctl;
mod execute;
mod finding;
mod generate;
mod history;
mod model;
mod operation;
mod operations;
mod options;
mod order;
mod pairs;
mod placement;
pub(crate) mod preset;
mod report;
mod shorten;
pub mod simulation;
mod tenant;
mod turn;
mod watch;
mod whole_job;
mod world;

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::timeout;

use crate::checks::Verdict;
use crate::error::ChaosError;
use crate::host::ThisMachine;
use crate::options::Output;
use crate::plan::server_program;
use crate::report::{print, remove_earlier};
use crate::run::{Interrupts, claim};
use crate::view::say;
use catalog::{KINDS, Kind, SIMULATED};
use execute::{Executed, execute};
use finding::Stop;
use history::History;
pub(crate) use options::ExploreArgs;
use report::{Failure, Report};
use world::Settings;

const MINUTES: f64 = 5.0;

/// Must run on the main thread, which the servers' lives are tied to.
pub(crate) async fn explore(args: &ExploreArgs) -> Result<Verdict, ChaosError> {
    let mut exploration = Exploration::new(args)?;
    if args.dry_run {
        print(&exploration.history(0).to_string())?;
        return Ok(Verdict::Valid);
    }
    let _claimed = claim(&args.out)?;
    remove_earlier(&args.out)?;
    let (mut interrupts, began) = (Interrupts::watch()?, Instant::now());
    let work = async {
        exploration.run().await?;
        exploration.shorten().await
    };
    tokio::select! {
        done = work => done?,
        () = interrupts.next() => say("evershard-chaos: interrupted"),
    }
    let mut report = exploration.report;
    report.seconds = began.elapsed().as_secs_f64();
    report.conclude(args.require_pairs);
    let (text, json) =
        (report.to_string(), serde_json::to_string_pretty(&report).map_err(std::io::Error::other)?);
    for (name, content) in [("report.txt", &text), ("report.json", &json)] {
        let path = args.out.join(name);
        std::fs::write(&path, format!("{content}\n")).map_err(|source| ChaosError::File {
            action: "write",
            path,
            source,
        })?;
    }
    print(if args.output == Output::Json { &json } else { &text })?;
    Ok(report.verdict)
}

struct Exploration<'a> {
    args: &'a ExploreArgs,
    settings: Settings,
    kinds: Vec<&'static Kind>,
    saved: Option<History>,
    /// Absolute, because checkpoint URLs are.
    out: PathBuf,
    time: Duration,
    report: Report,
}

impl<'a> Exploration<'a> {
    fn new(args: &'a ExploreArgs) -> Result<Self, ChaosError> {
        let time = match (args.minutes, args.histories) {
            (None, Some(_)) => Duration::MAX,
            (minutes, _) => Duration::try_from_secs_f64(60.0 * minutes.unwrap_or(MINUTES))
                .map_err(|error| ChaosError::Usage { what: format!("--minutes: {error}") })?,
        };
        let settings = Settings {
            host: Arc::new(ThisMachine),
            server: server_program(args.evershard.as_deref()),
            server_args: args.server_args.clone(),
            heal_within: Duration::from_secs(args.heal_seconds.into()),
        };
        let saved = args.history.as_deref().map(History::load).transpose()?;
        let seed = saved.as_ref().map(|saved| saved.seed).or(args.seed);
        let report = Report {
            seed: seed.unwrap_or_else(|| rand::random_range(0..1_000_000_000)),
            is_simulated: args.simulate,
            ..Report::default()
        };
        let is_left_out = |kind: &Kind| {
            args.without.iter().any(|name| name == kind.name)
                || (SIMULATED.contains(&kind.name) && !args.simulate)
        };
        let kinds = KINDS.iter().filter(|kind| !is_left_out(kind)).collect();
        let out = std::path::absolute(&args.out).map_err(|source| ChaosError::File {
            action: "resolve",
            path: args.out.clone(),
            source,
        })?;
        let mut exploration = Exploration { args, settings, kinds, saved, out, time, report };
        exploration.update_coverage();
        exploration.report.pairs.total = exploration.report.pairs.uncovered.len();
        Ok(exploration)
    }

    fn update_coverage(&mut self) {
        let names: Vec<&str> = self.kinds.iter().map(|kind| kind.name).collect();
        self.report.pairs.uncovered = self.report.pairs.met.uncovered(&names);
    }

    fn history(&self, number: u64) -> History {
        let (seed, covered) = (self.report.seed.wrapping_add(number), &self.report.pairs.met);
        let covered = (!self.args.no_bias).then_some(covered);
        let size = (
            self.args.steps.map_or(if self.args.simulate { 8 } else { 24 }, usize::from),
            self.args.simulate,
        );
        self.saved.clone().unwrap_or_else(|| {
            let mut history = generate::generate(seed, &self.kinds, size, covered);
            if self.args.aged || (self.args.simulate && generate::is_aged(seed)) {
                generate::age(&mut history, &self.kinds);
            }
            history
        })
    }

    async fn run(&mut self) -> Result<(), ChaosError> {
        let (args, settings, began) = (self.args, self.settings.clone(), Instant::now());
        let count = args.histories.unwrap_or(if self.saved.is_some() { 1 } else { u64::MAX });
        let first_seed = self.report.seed;
        let mut numbers = (0..u64::MAX)
            .filter(|number| !args.scarce || generate::is_scarce(first_seed.wrapping_add(*number)))
            .take(usize::try_from(count).unwrap_or(usize::MAX));
        let (mut running, mut lanes) =
            (FuturesUnordered::new(), Vec::from_iter(0..usize::from(args.parallel)));
        loop {
            let has_failed = !self.report.findings.is_empty() || !self.report.errors.is_empty();
            // When nothing could be run so far, the next history will not do better.
            let goes_on = !has_failed || (args.keep_going && self.report.histories > 0);
            while goes_on
                && let Some(&lane) = lanes.last()
                && began.elapsed() < self.time
                && let Some(number) = numbers.next()
            {
                let (history, settings) = (self.history(number), &settings);
                let dir = new_directory(&self.out, &format!("seed-{}", history.seed))?;
                history.save(&dir.join("history.json"))?;
                lanes.pop();
                running.push(async move {
                    (run_one(&history, args, settings, &dir.join("run"), lane).await, history, dir, lane)
                });
            }
            let Some((executed, history, dir, lane)) = running.next().await else { return Ok(()) };
            lanes.push(lane);
            let (seed, outcome) = (history.seed, self.record(executed, &history, &dir));
            let (seconds, pairs) = (began.elapsed().as_secs_f64(), &self.report.pairs);
            say(format_args!(
                "{seconds:>7.1} s  {} of {} pairs  seed {seed}: {outcome}",
                pairs.covered(),
                pairs.total
            ));
        }
    }

    /// Returns the outcome in words.
    fn record(&mut self, executed: Executed, history: &History, dir: &Path) -> String {
        self.report.pairs.met.record(&executed.operations);
        self.update_coverage();
        let report = &mut self.report;
        for (kind, _) in executed.operations {
            *report.operations.entry(kind).or_default() += 1;
        }
        report.comparisons += executed.comparisons;
        report.linearizability.add(history.seed, &executed.row_checks);
        report.cut_short += u64::from(executed.is_cut_short);
        report.digests.extend(executed.digest.map(|digest| (history.seed, format!("{digest:016x}"))));
        report.longest_healing_s = report.longest_healing_s.max(executed.healing.as_secs_f64());
        report.histories += u64::from(!matches!(executed.stop, Some(Stop::Tool(_))));
        let (file, kept) = (dir.join("history.json"), dir.join("run"));
        match executed.stop {
            None | Some(Stop::Unrecoverable) => {
                if !self.args.keep && executed.row_checks.unknown.is_empty() {
                    // A simulated history is cheap to run again, and there are thousands.
                    remove(if self.args.simulate { dir } else { &kept });
                }
                match executed.row_checks.unknown.len() {
                    0 if executed.is_cut_short => "cut short: too much was lost for a recovery".to_owned(),
                    0 => "valid".to_owned(),
                    rows => format!("no finding, but the linearizability of {rows} rows is unknown"),
                }
            }
            Some(Stop::Found(finding)) => {
                let words = finding.to_string();
                report.findings.push(Failure {
                    finding,
                    history: history.retain(|at| at < executed.started),
                    file,
                    kept,
                });
                words
            }
            Some(Stop::Tool(error)) => {
                report.errors.push(format!("seed {}: {error}; see {}", history.seed, kept.display()));
                error.to_string()
            }
        }
    }

    async fn shorten(&mut self) -> Result<(), ChaosError> {
        let within = Duration::from_secs(self.args.shorten_seconds.into());
        for at in 0..self.report.findings.len() {
            let (earlier, rest) = self.report.findings.split_at_mut(at);
            let failure = &mut rest[0];
            if within.is_zero() || earlier.iter().any(|other| other.finding.is_like(&failure.finding)) {
                continue;
            }
            let (wanted, file) = (failure.finding.clone(), failure.file.with_file_name("shortened.json"));
            let (scratch, attempts) = (file.with_file_name("attempts"), Cell::new(0));
            let failed = RefCell::new(Vec::new());
            let fails = async |history: &History| {
                let attempt = attempts.replace(attempts.get() + 1);
                let dir = scratch.join(attempt.to_string());
                match run_one(history, self.args, &self.settings, &dir, attempt).await.stop {
                    Some(Stop::Found(finding)) if finding.is_like(&wanted) => {
                        say(format_args!(
                            "seed {} also fails with {} steps",
                            history.seed,
                            history.steps.len()
                        ));
                        failed.borrow_mut().push((history.clone(), finding, dir));
                        true
                    }
                    _ => {
                        remove(&dir);
                        false
                    }
                }
            };
            let mut history = failure.history.clone();
            // When the time is up, the shortest so far is the result.
            let _ = timeout(within, shorten::shorten(&mut history, self.args.parallel.into(), fails)).await;
            if let Some((history, finding, dir)) =
                failed.take().into_iter().min_by_key(|one| one.0.steps.len())
            {
                history.save(&file)?;
                let kept = file.with_file_name("shortened-run");
                std::fs::rename(&dir, &kept).map_err(|source| ChaosError::File {
                    action: "move",
                    path: dir,
                    source,
                })?;
                *failure = Failure { finding, history, file, kept };
            }
            remove(&scratch);
        }
        Ok(())
    }
}

async fn run_one(
    history: &History,
    args: &ExploreArgs,
    settings: &Settings,
    dir: &Path,
    lane: usize,
) -> Executed {
    if args.simulate {
        simulation::simulate(history, settings, dir, lane, args.keep).await
    } else {
        execute(history, settings, dir).await
    }
}

/// Creates `out/name`, or `out/name-2` and so on: an earlier run's findings are never overwritten.
fn new_directory(out: &Path, name: &str) -> Result<PathBuf, ChaosError> {
    let mut path = out.join(name);
    for number in 2.. {
        if !path.exists() {
            break;
        }
        path = out.join(format!("{name}-{number}"));
    }
    std::fs::create_dir(&path).map_err(|source| ChaosError::File {
        action: "create",
        path: path.clone(),
        source,
    })?;
    Ok(path)
}

fn remove(dir: &Path) {
    // What stays only takes space.
    let _ = std::fs::remove_dir_all(dir);
}
