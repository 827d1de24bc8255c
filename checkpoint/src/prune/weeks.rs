//! Weeks of history at real targets, on a fake clock, against a model that remembers the path of each run.
//!
//! Three runs in two namespaces train, begin stages, are rewound and restored, and finish. Schedules and an operator make
//! and prune checkpoints. Every row of a checkpoint says which checkpoint it belongs to.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use evershard_proto::v1::JobDefinition;
use proptest::prelude::*;
use prost::Message;

use super::*;
use crate::manifest::{Ancestor, Descent, JobEntry, WorkerEntry, sample};
use crate::reader::{Batch, Selection, TableRows};
use crate::target::{JobKey, note_branches};
use crate::testing::{TABLE, content_of, directory, put_rows};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The last, hourly and daily rules of every schedule.
const RULES: (usize, usize, usize) = (3, 2, 4);

#[derive(Debug, Clone)]
enum Event {
    /// So many steps, in which no step may succeed, and then a scheduled checkpoint.
    Train(u64),
    NamedCheckpoint,
    NextStage,
    /// To any checkpoint of the run, also an abandoned one. The schedule may be down, and make no checkpoint then.
    Restore {
        to: prop::sample::Index,
        is_saved: bool,
    },
    Prune(usize),
    Finish,
}

fn events() -> impl Strategy<Value = Vec<(usize, u64, Event)>> {
    let event = prop_oneof![
        24 => (0..4_u64).prop_map(Event::Train),
        3 => Just(Event::NamedCheckpoint),
        2 => Just(Event::NextStage),
        8 => (any::<prop::sample::Index>(), any::<bool>()).prop_map(|(to, is_saved)| Event::Restore { to, is_saved }),
        2 => (1..8_usize).prop_map(Event::Prune),
        1 => Just(Event::Finish),
    ];
    let pause_ms = prop_oneof![60_000..HOUR_MS, HOUR_MS..DAY_MS];
    prop::collection::vec((0..3_usize, pause_ms, event), 90)
}

#[derive(Debug, Clone, Default)]
struct Run {
    id: u64,
    stage: u64,
    step: u64,
    clock: u64,
    descent: Descent,
    /// The dates of the checkpoints that it descends from.
    path: BTreeSet<u64>,
}

/// A checkpoint that exists. Its date identifies it.
#[derive(Debug, Clone)]
struct Made {
    name: CheckpointName,
    /// With this checkpoint on its path.
    run: Run,
    entry: JobEntry,
    is_scheduled: bool,
    /// The date of the checkpoint that was restored just before it, or of that one's original.
    original: Option<u64>,
}

struct Namespace {
    home: tempfile::TempDir,
    target: Target,
    made: BTreeMap<u64, Made>,
}

impl Namespace {
    fn new() -> Self {
        let (home, target) = directory();
        Namespace { home, target, made: BTreeMap::new() }
    }

    async fn save(&mut self, run: &mut Run, now: u64, is_scheduled: bool, original: Option<u64>) {
        let rows = put_rows(&self.target, 1, [(now, [1.0; 3])]).await.unwrap();
        let mut content = content_of(&self.target, &format!("c{now}"), now, vec![rows]).await.unwrap();
        let template = sample().jobs.remove(0);
        let cursor = format!("evershard.run stage={} step={}", run.stage, run.step).into();
        let name = format!("run{}", run.id);
        let entry = JobEntry {
            definition: JobDefinition { name: name.clone(), ..template.decode().unwrap() }.encode_to_vec(),
            name,
            id: run.id,
            step: run.clock,
            workers: vec![WorkerEntry { clock: run.clock, cursor, ..template.workers[0].clone() }],
            restore: run.descent.restore,
            ancestors: run.descent.ancestors.clone(),
            ..template
        };
        content.metadata.extend(is_scheduled.then(|| (SCHEDULED_BY.to_owned(), entry.name.clone())));
        content.jobs = vec![entry.clone()];
        self.target.finish(&content).await.unwrap();
        run.path.insert(now);
        self.made.insert(now, Made { name: content.name, run: run.clone(), entry, is_scheduled, original });
    }

    /// From the target alone, the newest first.
    async fn summaries(&self) -> Vec<Summary> {
        let mut all = Vec::new();
        for listed in self.target.list().await.unwrap() {
            all.push(Summary::of(&self.target.get_manifest(&listed.name).await.unwrap()));
        }
        all.sort_by_key(|one| std::cmp::Reverse(one.rank));
        mark_abandoned(&mut all, &branches(&self.target).await.unwrap());
        all
    }

    async fn scheduled(&self, run: &Run) -> Vec<Summary> {
        let mut all = self.summaries().await;
        all.retain(|one| one.subject().is_some_and(|job| job.key.id == run.id));
        all
    }

    fn own(&self, run: &Run) -> BTreeMap<u64, Made> {
        let own = self.made.iter().filter(|(_, made)| made.is_scheduled && made.run.id == run.id);
        own.map(|(date, made)| (*date, made.clone())).collect()
    }

    async fn remove(&mut self, names: &[CheckpointName]) {
        remove(&self.target, names, |_| ControlFlow::Continue(())).await.unwrap();
        self.made.retain(|_, made| !names.contains(&made.name));
    }

    /// Exactly the model's checkpoints exist, each has its row, the abandoned ones are marked, and no other file is left.
    async fn check(&self, runs: &[Run]) {
        let found = self.summaries().await;
        assert_eq!(found.len(), self.made.len());
        for (summary, (date, made)) in found.iter().rev().zip(&self.made) {
            assert_eq!(summary.name, made.name);
            if let Some(run) = runs.iter().find(|run| run.id == made.run.id) {
                assert_eq!(summary.jobs[0].is_abandoned, !run.path.contains(date), "{}", made.name);
            }
            let content = self.target.get_manifest(&made.name).await.unwrap();
            let mut rows = TableRows::new(&self.target, &content, TABLE, Selection::all());
            let mut batch = Batch::default();
            assert!(rows.next_batch(&mut batch).await.unwrap());
            assert_eq!(Vec::from_iter(batch.rows().map(|row| row.key)), [*date]);
        }
        let files = std::fs::read_dir(self.home.path().join("files")).map_or(0, Iterator::count);
        assert!(files <= self.made.len() + 1, "{files} files");
    }
}

/// The first of each of the first `most` periods, among dates with the newest first.
fn newest_per_period(dates: &[u64], length: u64, most: usize) -> Vec<u64> {
    dates.chunk_by(|a, b| a / length == b / length).take(most).map(|period| period[0]).collect()
}

/// The dates of the checkpoints that the manual promises.
fn promised(own: &BTreeMap<u64, Made>, run: &Run) -> BTreeSet<u64> {
    let mut steps = BTreeSet::new();
    let mut good = Vec::new();
    let mut abandoned = Vec::new();
    for (date, made) in own.iter().rev() {
        if !run.path.contains(date) {
            abandoned.push(*date);
        } else if steps.insert(made.run.step) {
            good.push(*date);
        }
    }
    let mut both = [good.clone(), abandoned.clone()].concat();
    both.sort_unstable_by(|a, b| b.cmp(a));
    let mut promised = BTreeSet::from_iter(good.iter().copied().take(RULES.0));
    for (length, most) in [(HOUR_MS, RULES.1), (DAY_MS, RULES.2)] {
        promised.extend(newest_per_period(&good, length, most));
        for newest in newest_per_period(&both, length, most) {
            promised.extend(abandoned.iter().find(|date| *date / length == newest / length));
        }
    }
    promised
}

async fn train(space: &mut Namespace, run: &mut Run, steps: u64, now: u64) {
    run.step += steps;
    run.clock += steps + 1;
    space.save(run, now, true, None).await;
    let expected = promised(&space.own(run), run);
    let keep = Keep::new(RULES.0, RULES.1, RULES.2).unwrap();
    let others = space.made.len() - space.own(run).len();
    space.remove(&choose(&space.scheduled(run).await, keep, now).removed).await;
    let left = BTreeSet::from_iter(space.own(run).into_keys());
    assert!(left.is_superset(&expected), "{left:?} lacks some of {expected:?}");
    assert!(left.len() <= expected.len() + RULES.0, "{left:?} has far more than {expected:?}");
    assert_eq!(space.made.len() - left.len(), others);
}

async fn restore(space: &mut Namespace, run: &mut Run, date: u64, is_saved: bool, now: u64) {
    let made = space.made[&date].clone();
    let ancestors = Descent::of(&made.entry).continued(Ancestor::of(&made.entry, date));
    *run = Run { descent: Descent { restore: now, ancestors }, ..made.run };
    let key = JobKey { name: made.entry.name, id: run.id, cluster: sample().cluster };
    note_branches(&space.target, vec![(key, run.descent.clone())]).await.unwrap();
    if is_saved {
        let original = made.original.unwrap_or(date);
        space.save(run, now, true, Some(original)).await;
        let surplus = surplus_copies(&space.scheduled(run).await);
        let is_copy = |made: &Made| made.original.is_some() || !surplus.contains(&made.name);
        assert!(space.made.values().all(is_copy), "an original would go");
        space.remove(&surplus).await;
        assert_eq!(space.made.values().filter(|made| made.original == Some(original)).count(), 1);
    }
}

async fn prune_by_hand(space: &mut Namespace, runs: &[Run], last: usize) {
    let options = PruneOptions { keep: Keep::new(last, 0, 0).unwrap(), grace: Duration::ZERO };
    let report = prune(&space.target, &options, |_| ControlFlow::Continue(())).await.unwrap();
    let mut steps = BTreeSet::new();
    let is_good = |(date, made): &(&u64, &Made)| {
        // The runs are those of this namespace, finished ones too.
        runs.iter().any(|run| run.path.contains(*date))
            && (!made.is_scheduled || steps.insert((made.run.id, made.run.step)))
    };
    for (_, made) in space.made.iter().rev().filter(is_good).take(last) {
        assert!(report.kept.contains(&made.name), "{} is among the last {last} good ones", made.name);
    }
    assert!(report.kept.len() <= last + 1 + runs.len());
    space.made.retain(|_, made| !report.removed.contains(&made.name));
}

async fn live_through(events: Vec<(usize, u64, Event)>) {
    let mut spaces = [Namespace::new(), Namespace::new()];
    let mut runs = Vec::from_iter((1..=3).map(|id| Run { id, ..Run::default() }));
    let mut now = 1_700_000_000_000;
    for (at, pause_ms, event) in events {
        now += pause_ms;
        let space = &mut spaces[at / 2];
        let run = &mut runs[at];
        match event {
            Event::Train(steps) => train(space, run, steps, now).await,
            Event::NamedCheckpoint => {
                run.clock += 1;
                space.save(run, now, false, None).await;
            }
            Event::NextStage => run.stage += 1,
            Event::Restore { to, is_saved } => {
                let own = space.made.iter().filter(|(_, made)| made.run.id == run.id);
                let dates = Vec::from_iter(own.map(|(date, _)| *date));
                if !dates.is_empty() {
                    restore(space, run, *to.get(&dates), is_saved, now).await;
                }
            }
            Event::Prune(last) => prune_by_hand(space, &runs, last).await,
            Event::Finish => {
                let successor = Run { id: now, ..Run::default() };
                let finished = std::mem::replace(run, successor);
                runs.push(finished);
            }
        }
        space.check(&runs).await;
    }
    for space in &spaces {
        space.check(&runs).await;
    }
}

fn run_case(events: Vec<(usize, u64, Event)>) {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(live_through(events));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn promised_checkpoints_outlast_weeks_of_rewinds(events in events()) {
        run_case(events);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 25, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn promised_checkpoints_outlast_many_histories(events in events()) {
        run_case(events);
    }
}
