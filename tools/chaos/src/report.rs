//! What a run tells in the end: for people, for programs, and as a picture.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use comfy_table::{ContentArrangement, Table, presets};
use evershard_cli::terminal::print_line;
use serde::Serialize;

use crate::checks::{Compared, Findings, Promise, Trend, Verdict, verdict};
use crate::drill::Drill;
use crate::error::ChaosError;
use crate::fault::Fault;
use crate::history::{Healing, Record};
use crate::options::RunArgs;
use crate::timeline;
use crate::training::{Training, Trainings};

/// For people, for programs, and the picture.
const FILES: [&str; 3] = ["report.txt", "report.json", "timeline.svg"];
/// For people the latest trainings will do.
const TRAININGS_SHOWN: usize = 20;

/// Fields are added, never renamed.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) verdict: Verdict,
    seed: u64,
    seconds: f64,
    /// At the end of the run.
    servers: Vec<u64>,
    /// At the end of the run.
    shards: usize,
    server_args: Vec<String>,
    /// The file that names the cluster, if it was another's.
    against: Option<PathBuf>,
    /// Where the servers' data and logs are.
    pub(crate) kept: Option<PathBuf>,
    promises: BTreeMap<Promise, Tested>,
    coverage: BTreeMap<Fault, Times>,
    /// How often kill -9 hit a server.
    processes_killed: usize,
    /// How often it led something.
    leaders_killed: usize,
    /// Shards that lost their leader by that.
    shards_orphaned: usize,
    clients: Clients,
    compared: Compared,
    /// What servers took at first, and in the end.
    trends: Vec<Trend>,
    /// Of what the user trained meanwhile, if that was asked for.
    trainings: Option<Trainings>,
    #[serde(flatten)]
    record: Record,
}

#[derive(Debug, Serialize)]
struct Tested {
    verdict: Verdict,
    #[serde(flatten)]
    findings: Findings,
}

#[derive(Debug, Serialize)]
struct Times {
    wanted: u64,
    happened: u64,
}

#[derive(Debug, Serialize)]
struct Clients {
    count: u64,
    pushes: u64,
    retries: u64,
    longest_s: f64,
}

impl Report {
    /// Of a run that is over.
    pub(crate) fn new(args: &RunArgs, drill: &Drill) -> Self {
        let record = drill.history.record();
        let findings = drill.checks.findings();
        let (happened, killed) = (drill.history.happened(), drill.history.killed());
        let times = |(fault, wanted): (&Fault, &u64)| {
            (*fault, Times { wanted: *wanted, happened: happened.get(fault).copied().unwrap_or(0) })
        };
        let seen = drill.workload.seen();
        let clients = Clients {
            count: args.clients,
            pushes: seen.pushes,
            retries: seen.retries,
            longest_s: record.samples.iter().map(|sample| sample.longest_s).fold(0.0, f64::max),
        };
        Report {
            verdict: verdict(&findings),
            seed: drill.plan.seed,
            seconds: drill.history.elapsed().as_secs_f64(),
            servers: drill.cluster.nodes(),
            shards: drill.shards(),
            server_args: drill.plan.server_args.clone(),
            against: args.against.clone(),
            kept: None,
            promises: findings
                .into_iter()
                .map(|(promise, findings)| (promise, Tested { verdict: findings.verdict(), findings }))
                .collect(),
            coverage: drill.plan.wanted.iter().map(times).collect(),
            processes_killed: killed.processes,
            leaders_killed: killed.leaders,
            shards_orphaned: killed.shards,
            clients,
            compared: drill.checks.compared(),
            trends: drill.calm.lock().trends(),
            trainings: drill.training.as_ref().map(Training::trainings),
            record,
        }
    }

    /// Writes all [`FILES`].
    pub(crate) fn write(&self, out: &Path) -> Result<(), ChaosError> {
        let picture = timeline::draw(&self.record, &self.servers, self.seconds);
        for (name, content) in FILES.into_iter().zip([self.text(), self.json()?, picture]) {
            let path = out.join(name);
            std::fs::write(&path, content + "\n").map_err(|source| ChaosError::File {
                action: "write",
                path,
                source,
            })?;
        }
        Ok(())
    }

    pub(crate) fn print(&self, as_json: bool) -> Result<(), ChaosError> {
        print(&if as_json { self.json()? } else { self.text() })
    }

    fn json(&self) -> Result<String, ChaosError> {
        Ok(serde_json::to_string_pretty(self).map_err(std::io::Error::other)?)
    }

    fn text(&self) -> String {
        let promises = self.promises.iter().map(|(promise, tested)| {
            [promise.to_string(), tested.verdict.to_string(), self.told(*promise, &tested.findings)]
        });
        let coverage = self
            .coverage
            .iter()
            .map(|(fault, times)| [fault.to_string(), times.happened.to_string(), times.wanted.to_string()]);
        let trends = self.trends.iter().map(|trend| {
            let (first, last) = (trend.first_third.to_string(), trend.last_third.to_string());
            [trend.server.to_string(), trend.resource.to_owned(), first, last, trend.leaks_above.to_string()]
        });
        let mut text = format!(
            "{}: {:.1} minutes, seed {}, {} servers, {} shards\n\n{}\n\n{}\n\n{}\n\n{}\n",
            self.verdict,
            self.seconds / 60.0,
            self.seed,
            self.servers.len(),
            self.shards,
            self.counts(),
            table(["PROMISE", "VERDICT", "WHAT WAS FOUND"], promises),
            table(["FAULT", "HAPPENED", "WANTED"], coverage),
            table(["SERVER", "TAKES", "FIRST THIRD", "LAST THIRD", "A LEAK ABOVE"], trends),
        );
        if let Some(trainings) = &self.trainings {
            // Writing to a string cannot fail.
            let _ = write!(text, "\n{}\n", told_of(trainings));
        }
        for (promise, tested) in &self.promises {
            for what in tested.findings.broken.iter().chain(&tested.findings.unknown) {
                // Writing to a string cannot fail.
                let _ = write!(text, "\n{promise}: {what}");
            }
        }
        if let Some(kept) = &self.kept {
            let _ = write!(text, "\nthe servers' data and logs are in {}", kept.display());
        }
        text.trim_end().to_owned()
    }

    /// What was done to the cluster, and what became of what it had.
    fn counts(&self) -> String {
        let Compared { rows, rows_wrong, replicas, replicas_different } = self.compared;
        let rows = [
            ("servers killed (kill -9)", self.processes_killed.to_string()),
            ("of these, led a shard", self.leaders_killed.to_string()),
            ("shards that lost their leader by it", self.shards_orphaned.to_string()),
            ("pushes acknowledged", self.clients.pushes.to_string()),
            ("rows compared with them", rows.to_string()),
            ("of these, with a push lost or doubled", rows_wrong.to_string()),
            ("replicas compared", replicas.to_string()),
            ("of these, different", replicas_different.to_string()),
            ("longest wait for an answer", format!("{:.1} s", self.clients.longest_s)),
        ];
        table(["COUNTED", "TIMES"], rows.map(|(what, times)| [what.to_owned(), times]))
    }

    /// What a promise was put to, in a few words.
    fn told(&self, promise: Promise, findings: &Findings) -> String {
        let held = findings.held;
        match promise {
            Promise::Sums => format!(
                "{} acknowledged pushes, {} retries, longest {:.0} ms",
                self.clients.pushes,
                self.clients.retries,
                self.clients.longest_s * 1000.0
            ),
            Promise::Reads => format!("{held} times own rows were as acknowledged"),
            Promise::Order => format!("{held} assignments and reads of registers have an order"),
            Promise::Staleness => {
                format!("{held} reads that followers may answer were as fresh as they must be")
            }
            Promise::Replicas => format!("{held} times all digests were equal"),
            Promise::Liveness => {
                let most = |of: fn(&Healing) -> f64| self.record.healings.iter().map(of).fold(0.0, f64::max);
                format!(
                    "{held} times healed; all servers answered within {:.1} s, from then on leaders within \
                     {:.1} s and the next push within {:.1} s; replicas within {:.1} s",
                    most(|healing| healing.answering_s),
                    most(|healing| healing.leaders_s),
                    most(|healing| healing.push_s),
                    most(|healing| healing.converged_s)
                )
            }
            Promise::Processes => format!("{held} times no server had ended by itself"),
            Promise::Leaks => format!("{held} servers showed no leak"),
            Promise::Coverage => {
                format!("{held} of {} faults happened as often as wanted", self.coverage.len())
            }
            Promise::Training => format!("{held} training runs finished"),
        }
    }
}

/// Removes the report of an earlier run: one that comes to no report must not leave another's.
pub(crate) fn remove_earlier(out: &Path) -> Result<(), ChaosError> {
    for path in FILES.map(|name| out.join(name)).into_iter().filter(|path| path.is_file()) {
        std::fs::remove_file(&path).map_err(|source| ChaosError::File { action: "remove", path, source })?;
    }
    Ok(())
}

/// The latest trainings, with what each said in the end.
fn told_of(trainings: &Trainings) -> String {
    let latest = (1..=trainings.completed).rev().zip(trainings.latest.iter().rev()).take(TRAININGS_SHOWN);
    let rows = latest.map(|(number, trained)| {
        let seconds = format!("{:.0}", trained.ends_s - trained.begins_s);
        [number.to_string(), seconds, trained.said.clone()]
    });
    table(["TRAINING", "SECONDS", "WHAT IT SAID"], rows)
}

/// Without lines, so that scripts can cut it too.
pub(crate) fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(head);
    table.add_rows(rows);
    table.trim_fmt()
}

/// Prints data to stdout.
pub(crate) fn print(text: &str) -> Result<(), ChaosError> {
    Ok(print_line(text.trim_end()).map(drop)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::Calm;
    use crate::resources::Resources;
    use crate::training::Trained;

    #[test]
    fn the_verdict_comes_first_and_what_is_wrong_last() {
        let broken = Findings { held: 2, broken: vec!["row 7 is wrong".into()], unknown: Vec::new() };
        let trained = Trained { begins_s: 10.0, ends_s: 71.0, said: "AUC 0.78".into() };
        let mut calm = Calm::new(4, 0);
        calm.add(2, Resources { threads: 29, ..Resources::default() }, true);
        let report = Report {
            verdict: Verdict::Invalid,
            seed: 42,
            seconds: 90.0,
            servers: vec![1, 2, 3],
            shards: 4,
            server_args: Vec::new(),
            against: None,
            kept: Some("chaos-report/cluster-x".into()),
            promises: BTreeMap::from([(
                Promise::Sums,
                Tested { verdict: broken.verdict(), findings: broken },
            )]),
            coverage: BTreeMap::from([(Fault::KillAll, Times { wanted: 1, happened: 2 })]),
            processes_killed: 5,
            leaders_killed: 4,
            shards_orphaned: 6,
            clients: Clients { count: 4, pushes: 1000, retries: 3, longest_s: 0.5 },
            compared: Compared { rows: 512, rows_wrong: 1, replicas: 24, replicas_different: 0 },
            trends: calm.trends(),
            trainings: Some(Trainings { completed: 12, latest: [trained].into() }),
            record: Record::default(),
        };
        let text = report.text();
        assert!(text.starts_with("invalid: 1.5 minutes, seed 42, 3 servers"), "{text}");
        assert!(text.contains("sums: row 7 is wrong\n"), "{text}");
        assert!(text.ends_with("in chaos-report/cluster-x"), "{text}");
        let json: serde_json::Value = serde_json::from_str(&report.json().unwrap()).unwrap();
        assert_eq!(json["verdict"], "invalid");
        assert_eq!(json["promises"]["sums"]["broken"][0], "row 7 is wrong");
        assert_eq!(json["coverage"]["kill-all"]["happened"], 2);
        assert!(json["samples"].is_array());
        assert_eq!(json["processes_killed"], 5);
        assert_eq!(json["compared"]["rows_wrong"], 1);
        assert_eq!(json["trends"][1]["last_third"]["most"], 29);
        let counted = |what: &str| text.lines().find(|line| line.contains(what)).unwrap().to_owned();
        assert!(counted("of these, with a push lost or doubled").ends_with(" 1"), "{text}");
        assert!(counted("replicas compared").ends_with(" 24"), "{text}");
        assert_eq!(json["trainings"]["latest"][0]["said"], "AUC 0.78");
        let line = text.lines().find(|line| line.ends_with("AUC 0.78")).unwrap();
        assert_eq!(line.split_ascii_whitespace().take(2).collect::<Vec<&str>>(), ["12", "61"]);
    }
}
