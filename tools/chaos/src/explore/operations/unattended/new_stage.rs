//! A job whose rows expire by steps rewrites its table with another learning rate. The first attempt is killed before its tick.
//!
//! Every step is followed by a read of all rows, which must be exact whatever the eviction scans have done.

use std::collections::BTreeMap;

use evershard::local_state::LocalStates;
use evershard::rewriting::{self, RowCopy};
use evershard::{Eviction, Table, TableDefinition, definition};
use evershard_proto::run::draft_name;
use rand::prelude::*;

use super::Attempt;
use super::project::{MODEL, Project};
use super::trainer::Trainer;

const STEPS_TO_LIVE: u64 = 2;
const IDS: std::ops::Range<u64> = 0..40;

struct Model {
    random: StdRng,
    /// By id: the weight, and the last step.
    rows: BTreeMap<u64, (f32, u64)>,
}

pub(super) async fn run(project: &Project<'_>, seed: u64) -> Attempt {
    let mut model = Model { random: StdRng::seed_from_u64(seed), rows: BTreeMap::new() };
    project.client.create_table(table_with_rate(MODEL, 1.0)).await?;
    let mut trainer = project.join(MODEL).await?;
    model.train(project, &mut trainer, 1.0).await?;

    project.turn.begin();
    prepare_stage(&trainer, 10.0).await?;
    trainer = project.join(MODEL).await?;
    model.train(project, &mut trainer, 1.0).await?;
    project.client.drop_table(&draft_name(MODEL)).await?;

    prepare_stage(&trainer, 100.0).await?;
    trainer.worker.tick(b"").await?;
    rewriting::await_replacement(&LocalStates::of(&trainer.worker)).await?;
    model.train(project, &mut trainer, 100.0).await?;
    project.turn.world.comparisons.update(|count| count + 1);
    Ok(trainer.worker.leave().await?)
}

fn table_with_rate(name: &str, rate: f32) -> TableDefinition {
    let eviction = Some(Eviction { steps_to_live: STEPS_TO_LIVE, ..Eviction::default() });
    TableDefinition { eviction, ..definition::sparse(name, 1, definition::sgd(rate)) }
}

/// Fills a draft, which the worker's next tick puts in the table's place.
async fn prepare_stage(trainer: &Trainer, rate: f32) -> Attempt {
    let source = &trainer.client.table(MODEL).await?;
    let target = &trainer.client.create_table(table_with_rate(&draft_name(MODEL), rate)).await?;
    RowCopy { source, target, with_state: true, step: 0 }.all().await?;
    let worker = LocalStates::of(&trainer.worker);
    Ok(rewriting::replace_at_tick(&worker, trainer.worker.clock(), vec![MODEL.into()], Vec::new()).await?)
}

impl Model {
    /// Takes four steps, each of which adds `rate` to a few rows. Some shards get none.
    async fn train(&mut self, project: &Project<'_>, trainer: &mut Trainer, rate: f32) -> Attempt {
        let table = trainer.client.table(MODEL).await?;
        self.check(project, trainer, &table).await?;
        for _ in 0..4 {
            let step = trainer.worker.clock();
            let count = *[1, 4, 20].choose(&mut self.random).unwrap_or(&1);
            let ids = IDS.sample(&mut self.random, count);
            trainer.worker.push(&table, &ids, &vec![-1.0; count]).await?;
            trainer.worker.tick(b"").await?;
            for id in ids {
                let before = self.rows.get(&id).map_or(0.0, |(weight, _)| *weight);
                self.rows.insert(id, (before + rate, step));
            }
            self.rows.retain(|_, (_, last)| *last + STEPS_TO_LIVE >= step);
            self.check(project, trainer, &table).await?;
            project.turn.progress();
        }
        Ok(())
    }

    async fn check(&self, project: &Project<'_>, trainer: &Trainer, table: &Table) -> Attempt {
        let expected = Vec::from_iter(IDS.map(|id| self.rows.get(&id).map_or(0.0, |(weight, _)| *weight)));
        let mut found = vec![0.0; expected.len()];
        trainer.worker.pull(table, &Vec::from_iter(IDS), &mut found).await?;
        if found == expected {
            return Ok(());
        }
        let clock = trainer.worker.clock();
        Err(project
            .wrong(format_args!("at clock {clock}, the expiring rows are {found:?}, not {expected:?}")))
    }
}
