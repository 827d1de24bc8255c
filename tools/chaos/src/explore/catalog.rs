//! The kinds of operations, and how their arguments are drawn.
//!
//! To add one, give it a variant of [`Operation`], an arm in `Operation::perform` and a row in [`KINDS`]. Generation,
//! pair coverage, saved files and shortening follow from those.

use std::ops::Range;

use rand::RngExt;
use rand::rngs::StdRng;

use super::history::Setup;
use super::model::{Change, Family};
use super::operation::{CRASH_POINTS, Operation};
use super::operations::backups::Until;
use super::operations::edges::Edge;
use super::operations::faults::Target;
use super::operations::jobs::{Job, Mode, Plan, Point};
use super::operations::operator::Action;
use super::operations::resident::{Death, Others, Training};
use super::operations::tables::Reading;
use super::operations::tenants::jobs::Style;
use super::operations::tenants::tables::CatalogChange;
use super::operations::unattended::Recovery;
use crate::fault::Fault;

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
const PARTIAL: [Fault; 3] = [Fault::Mtu, Fault::CutClients, Fault::Bridge];
const LOST_CALLS: [Fault; 4] = [Fault::CutClients, Fault::DropReplies, Fault::HalfOpen, Fault::Reset];

/// The kinds that only the simulator has.
pub(super) const SIMULATED: [&str; 33] = [
    "corrupt-block",
    "crash",
    "power-cut",
    "target-fault",
    "copy-nodes",
    "clone-cluster",
    "roll-back-one",
    "roll-back-all",
    "return-volume",
    "replace-frozen",
    "crash-loop",
    "idle-copy",
    "live-schedule",
    "redeploy",
    "drill",
    "take-over",
    "reuse-name",
    "step-clock",
    "restore-job",
    "lose-host",
    "rewind",
    "go-back",
    "launch",
    "fenced-upload",
    "cluster-schedule",
    "share-target",
    "fenced-write",
    "come-back",
    "fork",
    "new-stage",
    "other-writer",
    "promotion",
    "forget",
];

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
    kind("decay", |dice| dice.write(&[Family::Decay], &[Change::Push])),
    kind("change-max-rows", |dice| dice.change_rules(&[Family::MaxRows])),
    kind("change-rules", |dice| dice.change_rules(&[Family::Expiry, Family::StepsToLive, Family::MinL2])),
    kind("read", |dice| Operation::Read(dice.of(&READINGS))),
    kind("read-any", |dice| Operation::ReadAny { node: dice.pick() }).only(is_small),
    kind("near-limit", |dice| Operation::NearLimit {
        edge: dice.of(&Edge::ALL),
        excess: dice.of(&[-1, 0, 0, 1]),
    })
    .only(is_small),
    kind("create-tables", |dice| {
        let counts: &[u32] = match is_small(dice.setup) {
            _ if dice.setup.is_compact => &[2, 3, 5],
            true => &[2, 5, 10, 20, 40, 150],
            false => &[300, 600, 800],
        };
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
    kind("stream", |dice| Operation::Train {
        job: Job { partitions: true, stream: true, ..dice.job() },
        plan: Plan::Steps(dice.random.random_range(2..=8)),
    }),
    kind("seek", |dice| Operation::Seek { salt: dice.pick().into(), is_delayed: dice.random.random() }),
    kind("resize", |dice| Operation::Train { job: dice.job(), plan: Plan::Resize(dice.pick()) }),
    kind("death-before-push", |dice| dice.death(Point::BeforePush)),
    kind("death-in-push", |dice| dice.death(Point::InPush)),
    kind("death-before-tick", |dice| dice.death(Point::BeforeTick)),
    kind("death-in-tick", |dice| dice.death(Point::InTick)),
    kind("death-in-commit", |dice| dice.death(Point::InCommit)),
    kind("resident", |dice| dice.resident(None)),
    kind("resident-death", |dice| {
        let (commit, latest_ms) = (dice.of(&[0, 1, 2]), dice.of(&[10, 40, 300]));
        let after_ms = dice.random.random_range(0..latest_ms);
        let replace_after_ms = dice.of(&[None, Some(0), Some(1000)]);
        dice.resident(Some(Death { commit, after_ms, replace_after_ms }))
    }),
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
    kind("follow", |dice| Operation::Follow {
        rounds: dice.of(&[1, 2, 2, 3, 3, 18]),
        beside_foreign: dice.random.random_bool(0.3),
        patience_ms: dice.patience(),
    })
    .only(is_small),
    kind("prune", |dice| Operation::Prune { keep: dice.of(&[2, 2, 3]) }).only(is_small),
    kind("target-fault", |dice| Operation::TargetFault {
        one_in: dice.of(&[1, 10, 40, 40]),
        millis: dice.random.random_range(300..3000),
    }),
    kind("namespace-use", |dice| Operation::NamespaceUse {
        namespace: dice.tenant(),
        with_plain: dice.random.random(),
    }),
    kind("namespace-catalog", |dice| {
        let change = dice.of(&[CatalogChange::Create, CatalogChange::Drop, CatalogChange::Recreate]);
        Operation::NamespaceCatalog { namespace: dice.tenant(), change, patience_ms: dice.patience() }
    }),
    kind("namespace-optimizer", |dice| Operation::NamespaceCatalog {
        namespace: dice.tenant(),
        change: CatalogChange::Tune,
        patience_ms: dice.patience(),
    }),
    kind("namespace-train", |dice| {
        let style = Style {
            is_wide: dice.random.random_bool(0.3),
            is_scheduled: false,
            is_slow: dice.random.random_bool(0.4),
        };
        Operation::NamespaceTrain { namespace: dice.tenant(), steps: dice.random.random_range(1..=4), style }
    }),
    kind("namespace-schedule", |dice| Operation::NamespaceTrain {
        namespace: dice.tenant(),
        steps: 4,
        style: Style { is_scheduled: true, ..Style::default() },
    }),
    kind("namespace-checkpoint", |dice| Operation::NamespaceCheckpoint {
        namespace: dice.tenant(),
        count: dice.of(&[1, 1, 1, 2, 2, 6]),
        patience_ms: dice.patience(),
    }),
    kind("namespace-restore", |dice| Operation::NamespaceRestore {
        checkpoint: dice.early(),
        fork: dice.random.random_bool(0.3),
        only_items: dice.random.random_bool(0.4),
        patience_ms: dice.patience(),
    }),
    kind("namespace-copy", |dice| Operation::NamespaceCopy { namespace: dice.random.random_range(0..2) }),
    kind("namespace-quota", |dice| Operation::NamespaceQuota { namespace: dice.tenant() }),
    kind("quotas", |_| Operation::ProbeQuotas).only(is_small),
    kind("cancelled-pushes", |dice| Operation::CancelPushes { namespace: dice.tenant() }).only(is_small),
    kind("race", |dice| Operation::Race {
        tables: dice.of(if dice.setup.is_compact { &[1, 2, 3] } else { &[1, 4, 24] }),
    })
    .only(is_small),
    kind("raise-version", |_| Operation::RaiseVersion).only(|setup| setup.cluster_version.is_some()),
    kind("add-node", |_| Operation::AddNode).only(is_small),
    kind("drain", |dice| Operation::Drain { node: dice.pick() }).only(is_small),
    kind("move", |dice| Operation::Move { shard: dice.pick(), from: dice.pick(), to: dice.pick() })
        .only(is_small),
    kind("split", |dice| Operation::Split { shard: dice.pick() }),
    kind("set-replicas", |dice| Operation::SetReplicas { count: dice.of(&[1, 2, 3, 3, 4, 5]) })
        .only(is_small),
    kind("transfer-leader", |dice| Operation::TransferLeader { shard: dice.pick(), to: dice.pick() })
        .only(is_replicated),
    kind("unsafe-recover", |dice| Operation::UnsafeRecover {
        survivor: dice.pick(),
        lags: dice.random.random(),
    })
    .only(is_replicated),
    kind("wipe", |dice| Operation::Wipe { node: dice.pick(), is_read: dice.random.random() })
        .only(is_replicated),
    kind("corrupt-block", |dice| Operation::CorruptBlock {
        node: dice.pick(),
        wipes_another: dice.random.random(),
    })
    .only(|setup| is_replicated(setup) && (setup.scarcity.is_some() || !setup.is_compact)),
    kind("lose", |dice| Operation::Lose { node: dice.pick() }).only(repairs_soon),
    kind("outage", |dice| Operation::Outage { first: dice.early() }).only(repairs_soon),
    kind("kill", |dice| dice.fault(&[Fault::Kill])),
    kind("kill-all", |dice| dice.fault(&[Fault::KillAll])),
    kind("power-cut", |dice| Operation::PowerCut { server: dice.one_or_all() }),
    kind("restart", |dice| dice.fault(&[Fault::Restart])),
    kind("pause", |dice| dice.fault(&[Fault::Pause])),
    kind("partition", |dice| dice.fault(&PARTITIONS)).only(is_replicated),
    kind("bad-link", |dice| dice.fault(&BAD_LINKS)),
    kind("lost-calls", |dice| dice.fault(&LOST_CALLS)),
    // Long enough for leaders to yield and for clients to find a relay.
    kind("partial", |dice| dice.fault_lasting(&PARTIAL, 2500..7000)),
    kind("crash", |dice| Operation::Crash {
        point: dice.random.random_range(0..CRASH_POINTS.len()),
        victim: dice.early(),
    }),
    kind("copy-nodes", |dice| Operation::Operator(Action::CopyNodes { node: dice.one_or_all() })),
    kind("clone-cluster", |_| Operation::Operator(Action::CloneCluster)),
    kind("roll-back-one", |dice| {
        Operation::Operator(Action::RollBackOne { node: dice.pick(), restarts: dice.random.random() })
    })
    .only(is_replicated),
    kind("roll-back-all", |dice| Operation::Operator(Action::RollBackAll { saves: dice.random.random() })),
    kind("redeploy", |_| Operation::Operator(Action::Redeploy)),
    kind("drill", |_| Operation::Operator(Action::Drill)),
    kind("take-over", |dice| Operation::Operator(dice.of(&[Action::TakeOver, Action::TakeOverStopped]))),
    kind("reuse-name", |_| Operation::Operator(Action::ReuseName)),
    kind("step-clock", |dice| {
        Operation::Operator(Action::StepClock {
            node: dice.one_or_all(),
            seconds: dice.of(&[-1, 1]) * dice.of(&[5, 3600, 400 * 86_400]),
        })
    }),
    kind("return-volume", |dice| {
        Operation::Operator(Action::ReturnVolume {
            node: dice.pick(),
            after_ms: dice.random.random_range(0..1500),
        })
    })
    .only(is_replicated),
    kind("replace-frozen", |dice| {
        Operation::Operator(Action::ReplaceFrozen { node: dice.pick(), is_down: dice.random.random() })
    })
    .only(is_replicated),
    kind("crash-loop", |dice| {
        // A disk lists its last 64 starts.
        let (node, starts) = (dice.pick(), dice.of(&[2, 3, 3, 5, 8, 66]));
        let is_rolled_back = (dice.setup.nodes, dice.setup.replicas) == (3, 3) && dice.random.random();
        Operation::Operator(if is_rolled_back {
            Action::TwoHistories { starts }
        } else {
            Action::CrashLoop { node, starts }
        })
    }),
    kind("idle-copy", |dice| Operation::Operator(Action::IdleCopy { outage_seconds: dice.of(&[1, 1, 40]) })),
    kind("live-schedule", |dice| {
        Operation::Operator(Action::LiveSchedule { is_hourly: dice.random.random() })
    }),
    kind("restore-job", |dice| dice.unattended(Recovery::RestoreJob)),
    kind("fenced-upload", |dice| dice.unattended(Recovery::FencedUpload)),
    kind("cluster-schedule", |dice| dice.unattended(Recovery::ClusterSchedule)),
    kind("lose-host", |dice| dice.unattended(Recovery::LoseHost)),
    kind("rewind", |dice| dice.unattended(Recovery::Rewind)),
    kind("go-back", |dice| Operation::Unattended {
        recovery: Recovery::GoBack(dice.random.random()),
        expires: false,
    })
    .only(is_small),
    kind("launch", |_| Operation::Unattended { recovery: Recovery::Launch, expires: false }),
    kind("share-target", |_| Operation::Operator(Action::ShareTarget)),
    kind("fenced-write", |_| Operation::Unattended { recovery: Recovery::FencedWrite, expires: false }),
    kind("come-back", |_| Operation::Unattended { recovery: Recovery::ComeBack, expires: false }),
    kind("fork", |_| Operation::Unattended { recovery: Recovery::Fork, expires: false }),
    kind("new-stage", |dice| Operation::Unattended {
        recovery: Recovery::NewStage(dice.random.random()),
        expires: false,
    }),
    kind("other-writer", |dice| Operation::Unattended {
        recovery: Recovery::OtherWriter(dice.of(&[None, Some(0), Some(10), Some(30), Some(100), Some(300)])),
        expires: false,
    }),
    kind("promotion", |_| Operation::Unattended { recovery: Recovery::Promotion, expires: false }),
    kind("forget", |dice| Operation::Unattended {
        recovery: Recovery::Forget(dice.random.random()),
        expires: false,
    }),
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

    /// A server, or `None` for all.
    fn one_or_all(&mut self) -> Option<u32> {
        self.random.random_bool(0.4).then(|| self.pick())
    }

    /// 0 half of the time.
    fn early(&mut self) -> u32 {
        if self.random.random() { 0 } else { self.pick() }
    }

    /// Mostly the first, so that operations meet.
    fn tenant(&mut self) -> u32 {
        self.of(&[0, 0, 0, 1])
    }

    /// Some calls are cancelled.
    fn patience(&mut self) -> Option<u64> {
        self.random.random_bool(0.2).then(|| self.random.random_range(1..60))
    }

    fn write(&mut self, tables: &[Family], changes: &[Change]) -> Operation {
        let times = self.random.random_range(1..=4);
        Operation::Write { table: self.of(tables), change: self.of(changes), times, salt: self.pick().into() }
    }

    fn change_rules(&mut self, tables: &[Family]) -> Operation {
        let times = self.random.random_range(2..=5);
        Operation::ChangeRules { table: self.of(tables), times, salt: self.random.random::<u32>().into() }
    }

    /// BSP has the strongest guarantees, so it gets the most turns.
    fn job(&mut self) -> Job {
        let mode = self.of(&[Mode::Bsp, Mode::Bsp, Mode::Bsp, Mode::Ssp, Mode::Asp]);
        let (partitions, stream) = self.of(&[(false, false), (true, false), (true, true)]);
        Job { mode, partitions, stream }
    }

    fn train(&mut self, mode: Mode, partitions: bool) -> Operation {
        Operation::Train {
            job: Job { mode, partitions, stream: false },
            plan: Plan::Steps(self.random.random_range(1..=6)),
        }
    }

    fn death(&mut self, point: Point) -> Operation {
        let (rank, after_ms) = (self.pick(), self.random.random_range(0..12));
        let replace_after_ms = self.of(&[None, Some(0), Some(1000)]);
        Operation::Train { job: self.job(), plan: Plan::Death { point, rank, after_ms, replace_after_ms } }
    }

    fn resident(&mut self, death: Option<Death>) -> Operation {
        Operation::Resident(Training {
            is_wide: self.random.random_ratio(1, 6),
            cache_percent: self.of(&[0, 10, 50, 1000]),
            steps: self.random.random_range(4..=24),
            span_steps_max: self.of(&[1, 4, 4, 10]),
            others: self.of(&[Others::None, Others::Add, Others::Step, Others::Both]),
            death,
            salt: self.random.random::<u32>().into(),
        })
    }

    fn unattended(&mut self, recovery: Recovery) -> Operation {
        Operation::Unattended { recovery, expires: self.random.random() }
    }

    fn fault(&mut self, faults: &[Fault]) -> Operation {
        self.fault_lasting(faults, 100..if self.setup.is_compact { 1500 } else { 2500 })
    }

    fn fault_lasting(&mut self, faults: &[Fault], millis: Range<u64>) -> Operation {
        let (fault, target) =
            (self.of(faults), self.of(&[Target::Leader, Target::Follower, Target::MetaLeader]));
        let millis = self.random.random_range(millis);
        Operation::Fault { fault, target, shard: self.pick(), millis, after_ms: 0 }
    }
}
