//! Finds the runs of a namespace. Each describes itself in the table of its local state, in the layout of
//! [`evershard_proto::state_table`].

use evershard::{Client, ErrorKind, Table};
use evershard_checkpoint::reader::Description;
use evershard_proto::state_table::{Note, bytes_of, is_local_state};
use evershard_proto::v1::RunPosition;
use serde::Serialize;

use crate::cli::Global;
use crate::commands::job::{self, JobView};
use crate::connection::Connection;
use crate::error::CtlError;

pub(super) const RUNNING: &str = "running";

/// The JSON of `run list`.
#[derive(Debug, Clone, Serialize)]
pub(super) struct RunView {
    pub(super) name: String,
    /// "running", "finished", "stopped", or "no job" before its first loop and on a following cluster.
    pub(super) state: &'static str,
    pub(super) stage: Option<String>,
    /// The labels of the stages that it descends from, and of its own. A stage without one has null.
    #[serde(skip)]
    pub(super) stages: Vec<Option<String>>,
    pub(super) workers: usize,
    /// The commits of its fastest worker.
    pub(super) clock: u64,
    /// `run.step`. Null before the first commit, and for a run of release 0.6.0 or earlier.
    pub(super) step: Option<u64>,
    pub(super) epoch: Option<u64>,
    pub(super) batch: Option<u64>,
    pub(super) tables: Vec<String>,
    /// Those of `tables` that the run has only read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) read_only: Vec<String>,
    /// Why its last start commits every step, such as "has dense layers on the cluster". Null with resident rows, and if release
    /// 0.10.0 or an earlier one has made that start.
    pub(super) stepwise: Option<String>,
    /// Whether its last start has resident rows, so that the cluster knows only the steps up to its last commit.
    #[serde(skip)]
    pub(super) has_spans: bool,
    #[serde(skip)]
    pub(super) job: Option<u64>,
    #[serde(skip)]
    pub(super) state_table: String,
}

impl RunView {
    /// The tables that go back with the run.
    pub(super) fn own_tables(&self) -> Vec<String> {
        self.tables.iter().filter(|table| !self.read_only.contains(table)).cloned().collect()
    }

    /// The tables that have its name as their prefix, and that none of the other `runs` uses.
    pub(super) fn exclusive_tables(&self, runs: &[RunView]) -> Vec<String> {
        let prefix = format!("{}.", self.name);
        let is_exclusive = |table: &&String| {
            (**table == self.name || table.starts_with(&prefix))
                && runs.iter().all(|other| other.name == self.name || !other.tables.contains(table))
        };
        self.tables.iter().filter(is_exclusive).cloned().collect()
    }

    /// Makes these tables go back with the run too. False if they all do already.
    pub(super) fn claim(&mut self, tables: &[String]) -> bool {
        let before = self.own_tables();
        self.read_only.retain(|table| !tables.contains(table));
        self.tables.extend_from_slice(tables);
        self.tables.sort();
        self.tables.dedup();
        self.own_tables().len() > before.len()
    }

    pub(super) fn position(&self) -> Option<RunPosition> {
        Some(RunPosition { stage: 0, step: self.step?, epoch: self.epoch, batch: self.batch })
    }
}

/// In the order of their names.
pub(super) async fn gather(global: &Global, connection: &Connection) -> Result<Vec<RunView>, CtlError> {
    let jobs: Vec<JobView> = job::gather(connection).await?.iter().map(JobView::of).collect();
    let client = global.client(&global.endpoints.join(",")).await?;
    let mut runs = Vec::new();
    for table in &connection.routing.tables {
        let Some(table) = table.definition.as_ref().filter(|it| is_local_state(&it.name)) else { continue };
        match describe(&client, &table.name, &jobs).await {
            Ok(found) => runs.extend(found.map(|found| view(found, &table.name, &jobs))),
            Err(error) if error.kind() == ErrorKind::UnknownTable => {}
            Err(error) => return Err(error.into()),
        }
    }
    client.close().await;
    runs.sort_by(|one: &RunView, other: &RunView| one.name.cmp(&other.name));
    Ok(runs)
}

pub(super) fn find<'a>(runs: &'a [RunView], name: &str) -> Result<&'a RunView, CtlError> {
    runs.iter().find(|run| run.name == name).ok_or_else(|| {
        let names: Vec<&str> = runs.iter().map(|run| run.name.as_str()).collect();
        let existing = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        CtlError::Unknown { what: "run", name: name.to_owned(), existing }
    })
}

/// Names the runs whose tables are about to be restored without them.
pub(crate) async fn warn_of_users(global: &Global, connection: &Connection, tables: &[String]) {
    let mut all = connection.routing.tables.iter().filter_map(|table| table.definition.as_ref());
    if tables.is_empty() || !all.any(|table| is_local_state(&table.name)) {
        return;
    }
    let runs = gather(global, connection).await;
    let runs =
        runs.inspect_err(|error| eprintln!("warning: cannot tell which runs use these tables: {error}"));
    for run in runs.iter().flatten().filter(|run| run.tables.iter().any(|table| tables.contains(table))) {
        eprintln!(
            "warning: this changes tables of run {:?}, whose layers and step stay as they are",
            run.name
        );
    }
}

/// `None` for the state of a job that is not a run.
async fn describe(
    client: &Client,
    table: &str,
    jobs: &[JobView],
) -> Result<Option<Description>, evershard::Error> {
    let table = client.table(table).await?;
    // In this order, because the next one becomes the description before it is cleared.
    let next = read_note(&table, Note::Next).await?;
    let text = read_note(&table, Note::Description).await?;
    let job =
        Description::at(u64::MAX, &text, &next).and_then(|run| jobs.iter().find(|job| job.name == run.name));
    let clock = job.and_then(|job| job.workers.first()).map_or(0, |worker| worker.clock);
    Ok(Description::at(clock, &text, &next))
}

pub(super) async fn read_note(table: &Table, note: Note) -> Result<Vec<u8>, evershard::Error> {
    let mut text = Vec::<u8>::new();
    for id in note.ids() {
        text.extend(bytes_of(&table.pull_vec(&[id]).await?));
        if text.last() == Some(&0) {
            break;
        }
    }
    text.retain(|byte| *byte != 0);
    Ok(text)
}

fn view(description: Description, state_table: &str, jobs: &[JobView]) -> RunView {
    let has_spans = description.has_spans();
    let Description { name, tables, read_only, rest } = description;
    let stage = rest.get("stage").and_then(|stage| stage.as_str()).map(str::to_owned);
    let stages = rest.get("stages").and_then(|stages| stages.as_array()).into_iter().flatten();
    let stages = stages.map(|stage| stage.as_str().map(str::to_owned)).collect();
    let stepwise = rest.get("stepwise").and_then(|reason| reason.as_str()).map(str::to_owned);
    let job = jobs.iter().find(|job| job.name == name);
    let workers = job.map(|job| job.workers.as_slice()).unwrap_or_default();
    let state = match job {
        None => "no job",
        Some(_) if workers.iter().any(|worker| worker.state == "live") => RUNNING,
        Some(_) if workers.iter().all(|worker| worker.state == "done") => "finished",
        Some(_) => "stopped",
    };
    let position = job.and_then(|job| job.position);
    RunView {
        name,
        state,
        stage,
        stages,
        workers: workers.len(),
        clock: workers.iter().map(|worker| worker.clock).max().unwrap_or(0),
        step: position.map(|it| it.step),
        epoch: position.and_then(|it| it.epoch),
        batch: position.and_then(|it| it.batch),
        tables,
        read_only,
        stepwise,
        has_spans,
        job: job.map(|job| job.number),
        state_table: state_table.to_owned(),
    }
}
