//! A run trains, is rewound, has its rewinds undone, is replayed, and has its checkpoints and archive pruned, in a seeded
//! order. After each action, every table is compared with the model.
//!
//! The run always trains [`MODEL`]. It only reads [`FEATURES`] until some start trains it too. It never trains [`SHARED`], which
//! somebody else keeps writing, and which no rewind may change.

use evershard::definition;
use evershard_proto::state_table::{Note, floats_of};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::project::{MODEL, Project};
use super::trainer::state_table;
use super::{Attempt, archive_rule};
use crate::explore::operations::target::listing;

const FEATURES: &str = "features";
const SHARED: &str = "shared";
const ACTIONS: usize = 10;

/// What goes back with the run.
#[derive(Debug, Clone, Default)]
struct State {
    step: u64,
    model: f32,
    features: f32,
    trains_features: bool,
    /// The checkpoints that it descends from, oldest first.
    path: Vec<String>,
}

struct Model<'a> {
    project: &'a Project<'a>,
    now: State,
    shared: f32,
    /// The checkpoints that exist, oldest first.
    saved: Vec<(String, State)>,
    starts: u16,
}

pub(super) async fn run(project: &Project<'_>, seed: u64) -> Attempt {
    let mut random = StdRng::seed_from_u64(seed);
    for table in [FEATURES, SHARED] {
        project.client.create_table(definition::sparse(table, 1, definition::sgd(1.0))).await?;
    }
    let mut model = Model { project, now: State::default(), shared: 0.0, saved: Vec::new(), starts: 0 };
    model.train(false).await?;
    project.turn.begin();
    for _ in 0..ACTIONS {
        model.shared += 1.0;
        project.client.table(SHARED).await?.assign(&[0], &[model.shared]).await?;
        let checkpoint = random.random_range(0..model.saved.len());
        match random.random_range(0..10) {
            0..3 => model.train(random.random()).await?,
            3..5 => model.rewind(checkpoint).await?,
            5..7 => model.return_to(checkpoint).await?,
            7 => model.prune(random.random_range(1..4)).await?,
            _ => model.restore_latest(checkpoint, random.random()).await?,
        }
        model.compare().await?;
    }
    Ok(())
}

impl Model<'_> {
    fn log(&self, what: std::fmt::Arguments<'_>) {
        self.project.turn.world.log(format_args!("    {}: {what}", self.project.namespace));
    }

    /// One start takes two steps, and saves a checkpoint.
    async fn train(&mut self, trains_features: bool) -> Attempt {
        let client = &self.project.client;
        self.starts += 1;
        let mut run = self.project.start_run(self.starts).await?;
        self.now.trains_features |= trains_features;
        let read_only = if self.now.trains_features { &[SHARED][..] } else { &[FEATURES, SHARED] };
        let described = json!({ "name": MODEL, "tables": [FEATURES, MODEL, SHARED], "read_only": read_only });
        let described = floats_of(described.to_string().as_bytes());
        client.table(&state_table(MODEL)).await?.assign(&[Note::Description.ids().start], &described).await?;
        let features = client.table(FEATURES).await?;
        for _ in 0..2 {
            if trains_features {
                run.worker.push(&features, &[0], &[-f32::from(self.starts)]).await?;
                self.now.features += f32::from(self.starts);
            }
            run.step().await?;
            self.now.step += 1;
            self.now.model += f32::from(self.starts);
        }
        run.upload().await?;
        run.worker.leave().await?;
        let name = format!("start-{}", self.starts);
        self.project.save(&name).await?;
        self.now.path.push(name.clone());
        self.log(format_args!("{name} has {:?}", self.now));
        self.saved.push((name, self.now.clone()));
        Ok(())
    }

    /// Goes back to before the step after a checkpoint's. Abandoned checkpoints do not count.
    async fn rewind(&mut self, checkpoint: usize) -> Attempt {
        let before = self.saved[checkpoint].1.step + 1;
        let fits = |(name, then): &&(String, State)| then.step < before && self.now.path.contains(name);
        let expected = self.saved.iter().rfind(fits).map(|(_, then)| then.clone());
        let url = &self.project.turn.world.url;
        let words = ["run", "rewind", MODEL, "--before-step", &before.to_string(), "--url", url, "--yes"];
        self.project
            .ctl(&words, |reply| expected.is_none() && reply.contains("no complete checkpoint"))
            .await?;
        if let Some(then) = expected {
            self.now = then;
        }
        Ok(())
    }

    /// Goes to any checkpoint, which may undo rewinds.
    async fn return_to(&mut self, checkpoint: usize) -> Attempt {
        let (name, then) = self.saved[checkpoint].clone();
        let url = &self.project.turn.world.url;
        self.project
            .ctl(&["run", "rewind", MODEL, "--checkpoint", &name, "--url", url, "--yes"], |_| false)
            .await?;
        self.now = then;
        Ok(())
    }

    /// The newest checkpoints must stay, and so must the newest of those that the run descends from.
    async fn prune(&mut self, keep: usize) -> Attempt {
        let Project { turn, namespace, .. } = self.project;
        let words =
            ["checkpoint", "prune", "--to", &turn.world.url, "--keep-last", &keep.to_string(), "--yes"];
        self.project.ctl(&words, |_| false).await?;
        let left = Vec::from_iter(listing(turn, namespace).await?.into_iter().map(|listed| listed.name));
        let newest = self.saved.iter().rev().map(|(name, _)| name);
        let ancestors = newest.clone().filter(|name| self.now.path.contains(name));
        // After a fault, the target may lack the note of the last rewind.
        let ancestors = ancestors.take(if self.project.was_disturbed().await { 0 } else { keep });
        if let Some(lost) = newest.take(keep).chain(ancestors).find(|name| !left.contains(name)) {
            return Err(self
                .project
                .wrong(format_args!("--keep-last {keep} deleted {lost}, and left {left:?}")));
        }
        self.saved.retain(|(name, _)| left.contains(name));
        Ok(())
    }

    /// Restores the tables as of the archive's end, which changes nothing, or is refused. Before that, the archive may lose
    /// the log after the checkpoint.
    async fn restore_latest(&mut self, checkpoint: usize, trims: bool) -> Attempt {
        let world = self.project.turn.world;
        if !world.setup.archive || !world.watch.borrow().clock_wrong_until.is_zero() {
            return Ok(());
        }
        if trims {
            archive_rule::trim(self.project.turn).await?;
        }
        if !self.await_archive().await? {
            return Ok(());
        }
        let name = world.unique_name("latest");
        let tables = format!("--tables={FEATURES},{MODEL},{SHARED}");
        let from = &self.saved[checkpoint].0;
        let words = [
            "checkpoint",
            "restore",
            from,
            "--from",
            &world.url,
            "--to-latest",
            "--as",
            &name,
            &tables,
            "--yes",
        ];
        let may_refuse = world.watch.borrow().has_trimmed_archive || self.project.was_disturbed().await;
        self.project.ctl(&words, |_| may_refuse).await?;
        self.compare().await?;
        self.delete(&name).await
    }

    /// Waits until the archive has everything that was written so far. False if a fault keeps that from being known.
    async fn await_archive(&self) -> Attempt<bool> {
        let turn = self.project.turn;
        let mark = turn.world.unique_name("mark");
        self.project.save(&mark).await?;
        let is_archived = loop {
            let reply = self
                .project
                .ctl(&["checkpoint", "reach", &mark, "--from", &turn.world.url], |_| true)
                .await?;
            let reach: Value = serde_json::from_str(&reply.stdout).unwrap_or_default();
            if reach["last_ms"].as_u64() > reach["first_ms"].as_u64() {
                break true;
            }
            if self.project.was_disturbed().await || reply.text().contains("lacks the log") {
                break false;
            }
            turn.wait_for(format_args!("the archive to pass {mark}: {}", reply.text())).await;
        };
        self.delete(&mark).await?;
        Ok(is_archived)
    }

    async fn delete(&self, name: &str) -> Attempt {
        let words = ["checkpoint", "delete", name, "--from", &self.project.turn.world.url, "--yes"];
        self.project.ctl(&words, |reply| reply.contains("has no checkpoint")).await.map(drop)
    }

    async fn compare(&self) -> Attempt {
        let client = &self.project.client;
        for (table, expected) in
            [(MODEL, self.now.model), (FEATURES, self.now.features), (SHARED, self.shared)]
        {
            let found = client.table(table).await?.pull_vec(&[0]).await?[0];
            if found != expected {
                return Err(self
                    .project
                    .wrong(format_args!("table {table} has {found}, and not {expected}: {:?}", self.now)));
            }
        }
        let step =
            client.jobs(Some(MODEL)).await?.pop().and_then(|job| job.position).map(|position| position.step);
        if step != Some(self.now.step) {
            return Err(self.project.wrong(format_args!("the run is at step {step:?}: {:?}", self.now)));
        }
        self.project.turn.world.comparisons.update(|count| count + 1);
        self.project.turn.progress();
        Ok(())
    }
}
