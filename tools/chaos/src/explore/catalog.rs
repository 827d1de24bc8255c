//! Every operation that a history can contain.
//!
//! To add one, give it a variant of [`Operation`], an arm in [`Operation::run`] and a row in [`KINDS`]. Generation,
//! pair coverage, saved files and shortening follow from those.

use rand::Rng;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

use super::finding::Outcome;
use super::history::Setup;
use super::model::{Change, Family};
use super::operations::backups::{self, Until};
use super::operations::faults::{self, Target};
use super::operations::jobs::{self, Job, Mode, Plan, Point};
use super::operations::tables::{self, Reading};
use super::operations::{audit, losses, namespaces, placement, race};
use super::world::Turn;
use crate::fault::Fault;

/// Numbers that name a shard, node, table or checkpoint are taken modulo how many there are. Checkpoint 0 is the newest.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Operation {
    Write { table: Family, change: Change, times: u64, salt: u64 },
    Read(Reading),
    CreateTables { count: u32 },
    DropTable { table: u32 },
    Train { job: Job, plan: Plan },
    Checkpoint { base: bool },
    Restore { checkpoint: u32, shards: u32 },
    RestoreTable { checkpoint: u32, table: u32 },
    Replay { checkpoint: u32, until: Until },
    ExportSince { checkpoint: u32 },
    NamespaceTrain { namespace: u32, steps: u32 },
    NamespaceCheckpoint { namespace: u32 },
    NamespaceRestore { checkpoint: u32, fork: bool },
    Race { tables: u32 },
    AddNode,
    Drain { node: u32 },
    Move { shard: u32, from: u32, to: u32 },
    Split { shard: u32 },
    SetReplicas { count: u32 },
    TransferLeader { shard: u32, to: u32 },
    UnsafeRecover { survivor: u32 },
    Wipe { node: u32 },
    Lose { node: u32 },
    Outage { first: u32 },
    Fault { fault: Fault, target: Target, shard: u32, millis: u64 },
    AwaitHealth,
    Audit,
}

impl Operation {
    /// Faults and changes of placement mostly matter for what runs during them.
    pub(super) fn is_lasting(self) -> bool {
        matches!(
            self,
            Self::Fault { .. }
                | Self::Train { plan: Plan::Death { .. }, .. }
                | Self::Move { .. }
                | Self::Drain { .. }
                | Self::SetReplicas { .. }
        )
    }

    /// Returns whether the operation took effect.
    pub(super) async fn run(self, turn: &Turn<'_>) -> Outcome<bool> {
        match self {
            Self::Checkpoint { .. }
            | Self::Restore { .. }
            | Self::RestoreTable { .. }
            | Self::Replay { .. }
            | Self::ExportSince { .. }
                if backups::is_too_large(turn.world) =>
            {
                Ok(false)
            }
            Self::Write { table, change, times, salt } => {
                tables::write(turn, table, change, times, salt).await
            }
            Self::Read(reading) => tables::read(turn, reading).await,
            Self::CreateTables { count } => tables::create_many(turn, count).await,
            Self::DropTable { table } => tables::drop_one(turn, table).await,
            Self::Train { job, plan } => jobs::train(turn, job, plan).await,
            Self::Checkpoint { base } => backups::checkpoint(turn, base).await,
            Self::Restore { checkpoint, shards } => backups::restore(turn, checkpoint, shards).await,
            Self::RestoreTable { checkpoint, table } => backups::restore_table(turn, checkpoint, table).await,
            Self::Replay { checkpoint, until } => backups::replay(turn, checkpoint, until).await,
            Self::ExportSince { checkpoint } => backups::export_since(turn, checkpoint).await,
            Self::NamespaceTrain { namespace, steps } => namespaces::train(turn, namespace, steps).await,
            Self::NamespaceCheckpoint { namespace } => namespaces::checkpoint(turn, namespace).await,
            Self::NamespaceRestore { checkpoint, fork } => namespaces::restore(turn, checkpoint, fork).await,
            Self::Race { tables } => race::run(turn, tables).await,
            Self::AddNode => placement::add_node(turn).await,
            Self::Drain { node } => placement::drain(turn, node).await,
            Self::Move { shard, from, to } => placement::move_one(turn, shard, from, to).await,
            Self::Split { shard } => placement::split(turn, shard).await,
            Self::SetReplicas { count } => placement::set_replicas(turn, count).await,
            Self::TransferLeader { shard, to } => placement::transfer_leader(turn, shard, to).await,
            Self::UnsafeRecover { survivor } => losses::unsafe_recover(turn, survivor).await,
            Self::Wipe { node } => losses::wipe(turn, node).await,
            Self::Lose { node } => losses::lose(turn, node).await,
            Self::Outage { first } => faults::outage(turn, first).await,
            Self::Fault { fault, target, shard, millis } => {
                faults::strike(turn, fault, target, shard, millis).await
            }
            Self::AwaitHealth => audit::health(turn).await,
            Self::Audit => audit::contents(turn).await,
        }
    }
}

/// A family of operations that pair coverage counts as one.
#[derive(Debug)]
pub(super) struct Kind {
    pub(super) name: &'static str,
    /// Whether it can take effect on such a cluster.
    pub(super) fits: fn(&Setup) -> bool,
    pub(super) draw: fn(&mut Dice<'_>) -> Operation,
}

const fn kind(name: &'static str, draw: fn(&mut Dice<'_>) -> Operation) -> Kind {
    Kind { name, fits: |_| true, draw }
}

impl Kind {
    const fn only(self, fits: fn(&Setup) -> bool) -> Self {
        Kind { fits, ..self }
    }
}

/// Copying a hundred shards takes too long for one step.
fn is_small(setup: &Setup) -> bool {
    setup.shards <= 16
}

fn is_replicated(setup: &Setup) -> bool {
    setup.replicas >= 3
}

fn repairs_soon(setup: &Setup) -> bool {
    is_replicated(setup) && setup.replace_after_seconds < 60
}

const ROW_CHANGES: [Change; 5] = [Change::Push, Change::Push, Change::Assign, Change::Add, Change::Remove];
const READINGS: [Reading; 4] = [Reading::Scan, Reading::Leader, Reading::Linearizable, Reading::Bounded];
const PARTITIONS: [Fault; 5] = [Fault::Partition, Fault::Bridge, Fault::Ring, Fault::Mute, Fault::Deaf];
const BAD_LINKS: [Fault; 4] = [Fault::Delay, Fault::Loss, Fault::Slow, Fault::Flip];
const LOST_CALLS: [Fault; 4] = [Fault::CutClients, Fault::DropReplies, Fault::HalfOpen, Fault::Reset];

pub(super) const KINDS: &[Kind] = &[
    kind("write", |dice| dice.write(&[Family::Plain, Family::Momentum], &ROW_CHANGES)),
    kind("bulk-write", |dice| dice.write(&[Family::Bulk], &[Change::Push, Change::Assign])),
    kind("half-write", |dice| dice.write(&[Family::Half], &ROW_CHANGES)),
    kind("clear", |dice| dice.write(&[Family::Plain, Family::Momentum, Family::Admission], &[Change::Clear])),
    kind("tensor", |dice| dice.write(&[Family::Tensor], &[Change::Push, Change::Assign, Change::Add])),
    kind("admission", |dice| dice.write(&[Family::Admission], &ROW_CHANGES)),
    kind("expire-seconds", |dice| {
        dice.write(&[Family::Expiry], &[Change::Push, Change::Assign, Change::Add])
    }),
    kind("steps-to-live", |dice| dice.write(&[Family::StepsToLive], &[Change::Push])),
    kind("min-l2", |dice| dice.write(&[Family::MinL2], &ROW_CHANGES)),
    kind("max-rows", |dice| dice.write(&[Family::MaxRows], &[Change::Push])),
    kind("read", |dice| Operation::Read(dice.of(&READINGS))),
    kind("create-tables", |dice| {
        let counts: &[u32] = if is_small(dice.setup) { &[2, 5, 10, 20, 40, 150] } else { &[300, 600, 800] };
        Operation::CreateTables { count: dice.of(counts) }
    }),
    kind("drop-table", |dice| Operation::DropTable { table: dice.pick() }),
    kind("bsp", |dice| dice.train(Mode::Bsp, false)),
    kind("ssp", |dice| dice.train(Mode::Ssp, false)),
    kind("asp", |dice| dice.train(Mode::Asp, false)),
    kind("partitions", |dice| {
        let mode = dice.job().mode;
        dice.train(mode, true)
    }),
    kind("resize", |dice| Operation::Train { job: dice.job(), plan: Plan::Resize(dice.pick()) }),
    kind("death-before-push", |dice| dice.death(Point::BeforePush)),
    kind("death-in-push", |dice| dice.death(Point::InPush)),
    kind("death-before-tick", |dice| dice.death(Point::BeforeTick)),
    kind("death-in-tick", |dice| dice.death(Point::InTick)),
    kind("death-in-commit", |dice| dice.death(Point::InCommit)),
    kind("checkpoint", |dice| Operation::Checkpoint { base: dice.random.random_bool(0.2) }),
    kind("restore", |dice| Operation::Restore {
        checkpoint: dice.early(),
        shards: dice.of(&[0, 0, 0, 1, 2, 3]),
    }),
    kind("restore-table", |dice| Operation::RestoreTable { checkpoint: dice.early(), table: dice.pick() }),
    kind("replay", |dice| {
        let points = [Until::StepsBack(dice.early()), Until::Percent(dice.random.random_range(0..=100))];
        Operation::Replay { checkpoint: dice.pick(), until: dice.of(&points) }
    })
    .only(|setup| setup.archive),
    kind("export-since", |dice| Operation::ExportSince { checkpoint: dice.early() }),
    kind("namespace-train", |dice| Operation::NamespaceTrain {
        namespace: dice.early(),
        steps: dice.random.random_range(1..=6),
    }),
    kind("namespace-checkpoint", |dice| Operation::NamespaceCheckpoint { namespace: dice.early() }),
    kind("namespace-restore", |dice| Operation::NamespaceRestore {
        checkpoint: dice.early(),
        fork: dice.random.random(),
    }),
    kind("race", |dice| Operation::Race { tables: dice.of(&[1, 4, 24]) }).only(is_small),
    kind("add-node", |_| Operation::AddNode).only(is_small),
    kind("drain", |dice| Operation::Drain { node: dice.pick() }).only(is_small),
    kind("move", |dice| Operation::Move { shard: dice.pick(), from: dice.pick(), to: dice.pick() })
        .only(is_small),
    kind("split", |dice| Operation::Split { shard: dice.pick() }),
    kind("set-replicas", |dice| Operation::SetReplicas { count: dice.of(&[1, 2, 3, 3, 4, 5]) })
        .only(is_small),
    kind("transfer-leader", |dice| Operation::TransferLeader { shard: dice.pick(), to: dice.pick() })
        .only(is_replicated),
    kind("unsafe-recover", |dice| Operation::UnsafeRecover { survivor: dice.pick() }).only(is_replicated),
    kind("wipe", |dice| Operation::Wipe { node: dice.pick() }).only(is_replicated),
    kind("lose", |dice| Operation::Lose { node: dice.pick() }).only(repairs_soon),
    kind("outage", |dice| Operation::Outage { first: dice.early() }).only(repairs_soon),
    kind("kill", |dice| dice.fault(&[Fault::Kill])),
    kind("kill-all", |dice| dice.fault(&[Fault::KillAll])),
    kind("restart", |dice| dice.fault(&[Fault::Restart])),
    kind("pause", |dice| dice.fault(&[Fault::Pause])),
    kind("partition", |dice| dice.fault(&PARTITIONS)).only(is_replicated),
    kind("bad-link", |dice| dice.fault(&BAD_LINKS)),
    kind("lost-calls", |dice| dice.fault(&LOST_CALLS)),
];

/// Draws the arguments of operations.
#[derive(Debug)]
pub(super) struct Dice<'a> {
    pub(super) random: &'a mut StdRng,
    pub(super) setup: &'a Setup,
}

impl Dice<'_> {
    fn of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.random.random_range(0..all.len())]
    }

    /// Uniform modulo any count up to six.
    fn pick(&mut self) -> u32 {
        self.random.random_range(0..60)
    }

    /// 0 half of the time.
    fn early(&mut self) -> u32 {
        if self.random.random() { 0 } else { self.pick() }
    }

    fn write(&mut self, tables: &[Family], changes: &[Change]) -> Operation {
        let times = self.random.random_range(1..=4);
        Operation::Write { table: self.of(tables), change: self.of(changes), times, salt: self.pick().into() }
    }

    /// BSP has the strongest guarantees, so it gets the most turns.
    fn job(&mut self) -> Job {
        Job {
            mode: self.of(&[Mode::Bsp, Mode::Bsp, Mode::Bsp, Mode::Ssp, Mode::Asp]),
            partitions: self.random.random(),
        }
    }

    fn train(&mut self, mode: Mode, partitions: bool) -> Operation {
        Operation::Train { job: Job { mode, partitions }, plan: Plan::Steps(self.random.random_range(1..=6)) }
    }

    fn death(&mut self, point: Point) -> Operation {
        let (rank, after_ms) = (self.pick(), self.random.random_range(0..12));
        let replace_after_ms = self.of(&[None, Some(0), Some(1000)]);
        Operation::Train { job: self.job(), plan: Plan::Death { point, rank, after_ms, replace_after_ms } }
    }

    fn fault(&mut self, faults: &[Fault]) -> Operation {
        let (fault, target) =
            (self.of(faults), self.of(&[Target::Leader, Target::Follower, Target::MetaLeader]));
        Operation::Fault { fault, target, shard: self.pick(), millis: self.random.random_range(100..2500) }
    }
}
