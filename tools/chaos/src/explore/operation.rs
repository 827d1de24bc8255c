//! Every operation that a history can contain. `catalog` draws them.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::finding::Outcome;
use super::model::{Change, Family};
use super::operations::backups::{self, Until};
use super::operations::edges::{self, Edge};
use super::operations::faults::{self, Target};
use super::operations::jobs::{self, Job, Mode, Plan};
use super::operations::operator::Action;
use super::operations::placement::{self, Pick};
use super::operations::resident::{self, Others, Training};
use super::operations::tables::{self, Reading};
use super::operations::tenants::jobs::Style;
use super::operations::tenants::tables::CatalogChange;
use super::operations::unattended::{self, Recovery};
use super::operations::{
    aged, ageing, any_reads, audit, corruption, crashes, follow, losses, race, recovery, reshape, rules,
    seeks, target, tenants,
};
use super::turn::Turn;
use crate::fault::Fault;

/// Numbers that name a shard, node, table or checkpoint are taken modulo how many there are. Checkpoint 0 is the newest.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Operation {
    Write {
        table: Family,
        change: Change,
        times: u64,
        salt: u64,
    },
    ChangeRules {
        table: Family,
        times: u64,
        salt: u64,
    },
    Read(Reading),
    ReadAny {
        node: u32,
    },
    /// Uses a size of the limit plus `excess`.
    NearLimit {
        edge: Edge,
        excess: isize,
    },
    Seek {
        salt: u64,
        is_delayed: bool,
    },
    CreateTables {
        count: u32,
    },
    DropTable {
        table: u32,
    },
    Train {
        job: Job,
        plan: Plan,
    },
    Resident(Training),
    Checkpoint {
        base: bool,
    },
    Restore {
        checkpoint: u32,
        shards: u32,
    },
    RestoreTable {
        checkpoint: u32,
        table: u32,
    },
    Replay {
        checkpoint: u32,
        until: Until,
    },
    ExportSince {
        checkpoint: u32,
    },
    Follow {
        rounds: u32,
        #[serde(default)]
        beside_foreign: bool,
        patience_ms: Option<u64>,
    },
    /// Keeps at least this many checkpoints.
    Prune {
        keep: usize,
    },
    TargetFault {
        one_in: u32,
        millis: u64,
    },
    NamespaceUse {
        namespace: u32,
        with_plain: bool,
    },
    NamespaceCatalog {
        namespace: u32,
        change: CatalogChange,
        patience_ms: Option<u64>,
    },
    NamespaceTrain {
        namespace: u32,
        steps: u32,
        #[serde(default)]
        style: Style,
    },
    NamespaceCheckpoint {
        namespace: u32,
        #[serde(default)]
        count: u32,
        patience_ms: Option<u64>,
    },
    NamespaceRestore {
        checkpoint: u32,
        fork: bool,
        #[serde(default)]
        only_items: bool,
        patience_ms: Option<u64>,
    },
    NamespaceCopy {
        namespace: u32,
    },
    NamespaceQuota {
        namespace: u32,
    },
    ProbeQuotas,
    CancelPushes {
        namespace: u32,
    },
    Race {
        tables: u32,
    },
    RaiseVersion,
    AddNode,
    Drain {
        node: u32,
    },
    Move {
        shard: u32,
        from: u32,
        to: u32,
    },
    Split {
        shard: u32,
    },
    SetReplicas {
        count: u32,
    },
    TransferLeader {
        shard: u32,
        to: u32,
    },
    UnsafeRecover {
        survivor: u32,
        #[serde(default)]
        lags: bool,
    },
    CorruptBlock {
        node: u32,
        wipes_another: bool,
    },
    Wipe {
        node: u32,
        #[serde(default)]
        is_read: bool,
    },
    Lose {
        node: u32,
    },
    Outage {
        first: u32,
    },
    Fault {
        fault: Fault,
        target: Target,
        shard: u32,
        millis: u64,
        #[serde(default)]
        after_ms: u64,
    },
    /// `point` is an index into [`CRASH_POINTS`].
    Crash {
        point: usize,
        victim: u32,
    },
    /// Of one server, or of all.
    PowerCut {
        server: Option<u32>,
    },
    Operator(Action),
    Unattended {
        recovery: Recovery,
        expires: bool,
    },
    AwaitHealth,
    /// Writes the verdict of `evershardctl health` to the log of events.
    LogHealth,
    Audit,
    AuditTarget,
    /// Gives a new cluster the age of its setup.
    Age,
    AuditAge,
    Leftovers,
}

impl Operation {
    /// Faults and changes of placement mostly matter for what runs during them.
    pub(super) fn is_lasting(self) -> bool {
        matches!(
            self,
            Self::Fault { .. }
                | Self::TargetFault { .. }
                | Self::Train { plan: Plan::Death { .. }, .. }
                | Self::Resident(_)
                | Self::Operator(_)
                | Self::Unattended { .. }
                | Self::Move { .. }
                | Self::Drain { .. }
                | Self::SetReplicas { .. }
                | Self::UnsafeRecover { lags: true, .. }
                | Self::NamespaceUse { .. }
                | Self::NamespaceTrain { .. }
                | Self::NamespaceQuota { .. }
        )
    }

    /// Returns whether the operation took effect.
    pub(super) async fn run(self, turn: &Turn<'_>) -> Outcome<bool> {
        let outlasts_clients = matches!(
            self,
            Self::Fault { .. }
                | Self::TargetFault { .. }
                | Self::Outage { .. }
                | Self::Crash { .. }
                | Self::PowerCut { .. }
                | Self::UnsafeRecover { .. }
                | Self::Operator(Action::RollBackAll { .. } | Action::Redeploy)
        );
        let performing: LocalBoxFuture<'_, _> = Box::pin(self.perform(turn));
        if outlasts_clients {
            return performing.await;
        }
        while turn.world.majority.borrow().is_cancelled() {
            sleep(Duration::from_millis(50)).await;
        }
        let majority = turn.world.majority.borrow().clone();
        tokio::select! {
            biased;
            () = majority.cancelled() => Ok(turn.began.get().is_some()),
            outcome = performing => outcome,
        }
    }

    async fn perform(self, turn: &Turn<'_>) -> Outcome<bool> {
        match self {
            Self::Checkpoint { .. }
            | Self::Restore { .. }
            | Self::RestoreTable { .. }
            | Self::Replay { .. }
            | Self::ExportSince { .. }
            | Self::Follow { .. }
            | Self::Prune { .. }
                if backups::is_too_large(turn.world) =>
            {
                Ok(false)
            }
            Self::Write { table, change, times, salt } => {
                tables::write(turn, table, change, times, salt).await
            }
            Self::Read(reading) => tables::read(turn, reading).await,
            Self::ChangeRules { table, times, salt } => rules::change(turn, table, times, salt).await,
            Self::ReadAny { node } => any_reads::read(turn, node).await,
            Self::NearLimit { edge, excess } => edges::probe(turn, edge, excess).await,
            Self::Seek { salt, is_delayed } => seeks::run(turn, salt, is_delayed).await,
            Self::CreateTables { count } => tables::create_many(turn, count).await,
            Self::DropTable { table } => tables::drop_one(turn, table).await,
            Self::Train { job, plan } => jobs::train(turn, job, plan).await,
            Self::Resident(training) => Box::pin(resident::train(turn, training)).await,
            Self::Checkpoint { base } => backups::checkpoint(turn, base).await,
            Self::Restore { checkpoint, shards } => backups::restore(turn, checkpoint, shards).await,
            Self::RestoreTable { checkpoint, table } => backups::restore_table(turn, checkpoint, table).await,
            Self::Replay { checkpoint, until } => backups::replay(turn, checkpoint, until).await,
            Self::ExportSince { checkpoint } => backups::export_since(turn, checkpoint).await,
            Self::Follow { rounds, beside_foreign, patience_ms } => {
                follow::run(turn, rounds, beside_foreign, patience_ms).await
            }
            Self::Prune { keep } => target::prune(turn, keep).await,
            Self::TargetFault { one_in, millis } => target::fail(turn, one_in, millis).await,
            Self::NamespaceUse { namespace, with_plain } => {
                tenants::tables::read_and_write(turn, namespace, with_plain).await
            }
            Self::NamespaceCatalog { namespace, change, patience_ms } => {
                tenants::tables::change_catalog(turn, namespace, change, patience_ms).await
            }
            Self::NamespaceTrain { namespace, steps, style } => {
                tenants::jobs::train(turn, namespace, steps, style).await
            }
            Self::NamespaceCheckpoint { namespace, count, patience_ms } => {
                tenants::backups::checkpoint(turn, namespace, count, patience_ms).await
            }
            Self::NamespaceRestore { checkpoint, fork, only_items, patience_ms } => {
                tenants::backups::restore(turn, checkpoint, fork, only_items, patience_ms).await
            }
            Self::NamespaceCopy { namespace } => tenants::backups::copy(turn, namespace).await,
            Self::NamespaceQuota { namespace } => tenants::limits::exceed_bytes(turn, namespace).await,
            Self::ProbeQuotas => tenants::limits::probe_quotas(turn).await,
            Self::CancelPushes { namespace } => tenants::limits::cancel_pushes(turn, namespace).await,
            Self::Race { tables } => race::run(turn, tables).await,
            Self::RaiseVersion => placement::raise_version(turn).await,
            Self::AddNode => placement::add_node(turn).await,
            Self::Drain { node } => placement::drain(turn, Pick::Nth(node)).await,
            Self::Move { shard, from, to } => placement::move_one(turn, shard, Pick::Nth(from), to).await,
            Self::Split { shard } => placement::split(turn, shard).await,
            Self::SetReplicas { count } => placement::set_replicas(turn, count).await,
            Self::TransferLeader { shard, to } => placement::transfer_leader(turn, shard, to).await,
            Self::UnsafeRecover { survivor, lags } => recovery::unsafe_recover(turn, survivor, lags).await,
            Self::Wipe { node, is_read } => losses::wipe(turn, node, is_read).await,
            Self::CorruptBlock { node, wipes_another } => {
                corruption::corrupt_block(turn, node, wipes_another).await
            }
            Self::Lose { node } => losses::lose(turn, Pick::Nth(node)).await,
            Self::Outage { first } => faults::outage(turn, first).await,
            Self::Fault { fault, target, shard, millis, after_ms } => {
                sleep(Duration::from_millis(after_ms)).await;
                reshape::inject(turn, fault, target, shard, millis).await
            }
            Self::Crash { point, victim } => {
                let (point, cause) = CRASH_POINTS[point % CRASH_POINTS.len()];
                crashes::at_point(turn, point, victim, Box::pin(cause.run(turn))).await
            }
            Self::PowerCut { server } => crashes::cut_power(turn, server, Box::pin(WRITE.run(turn))).await,
            Self::Operator(action) => Box::pin(action.perform(turn)).await,
            Self::Unattended { recovery, expires } => {
                Box::pin(unattended::run(turn, recovery, expires)).await
            }
            Self::LogHealth => {
                turn.world.log(turn.world.ctl(&["health"]).await?.stdout);
                Ok(true)
            }
            Self::AuditTarget => target::audit(turn).await,
            Self::Age => Box::pin(ageing::run(turn)).await,
            Self::AuditAge => Box::pin(aged::audit(turn)).await,
            Self::Leftovers => audit::leftovers(turn).await,
            Self::AwaitHealth => audit::health(turn).await,
            Self::Audit => audit::contents(turn).await,
        }
    }
}

const WRITE: Operation = Operation::Write { table: Family::Plain, change: Change::Push, times: 4, salt: 0 };
const SPLIT: Operation = Operation::Split { shard: 0 };
const MOVE: Operation = Operation::Move { shard: 0, from: 0, to: 0 };
const DRAIN: Operation = Operation::Drain { node: 0 };
const RESTORE: Operation = Operation::Restore { checkpoint: 0, shards: 2 };
const RESTORE_TABLES: Operation =
    Operation::NamespaceRestore { checkpoint: 0, fork: false, only_items: false, patience_ms: None };
const CHECKPOINT: Operation = Operation::Checkpoint { base: false };
const TRAIN: Operation =
    Operation::Train { job: Job { mode: Mode::Bsp, partitions: false, stream: false }, plan: Plan::Steps(3) };
const COMMIT_SPANS: Operation = Operation::Resident(Training {
    is_wide: false,
    cache_percent: 50,
    steps: 6,
    span_steps_max: 4,
    others: Others::Add,
    death: None,
    salt: 0,
});

/// Failpoints of the server, each with an operation that reaches it.
pub(super) const CRASH_POINTS: [(&str, Operation); 48] = [
    ("split::after_claim", SPLIT),
    ("placement::after_create", SPLIT),
    ("split::after_first_round", SPLIT),
    ("split::after_freeze", SPLIT),
    ("split::after_last_rows", SPLIT),
    ("split::before_finish", SPLIT),
    ("split::after_finish", SPLIT),
    ("placement::before_delete", SPLIT),
    ("placement::after_create", MOVE),
    ("move::before_learner", MOVE),
    ("move::after_learner", MOVE),
    ("move::after_promote", MOVE),
    ("move::after_voters", MOVE),
    ("move::before_finish", MOVE),
    ("move::after_finish", MOVE),
    ("placement::before_delete", MOVE),
    ("placement::after_create", DRAIN),
    ("move::before_learner", DRAIN),
    ("move::after_learner", DRAIN),
    ("move::after_promote", DRAIN),
    ("move::after_voters", DRAIN),
    ("move::before_finish", DRAIN),
    ("move::after_finish", DRAIN),
    ("restore::begun", RESTORE),
    ("placement::after_create", RESTORE),
    ("part_loader::loaded", RESTORE),
    ("restore::filled", RESTORE),
    ("restore::committed", RESTORE),
    ("restore::sealed", RESTORE),
    ("restore::opened", RESTORE),
    ("placement::before_delete", RESTORE),
    ("some_tables::begun", RESTORE_TABLES),
    ("part_loader::loaded", RESTORE_TABLES),
    ("some_tables::filled", RESTORE_TABLES),
    ("some_tables::closed", RESTORE_TABLES),
    ("some_tables::flipped", RESTORE_TABLES),
    ("checkpoint::held", CHECKPOINT),
    ("checkpoint::cut", CHECKPOINT),
    ("part_writer::written", CHECKPOINT),
    ("checkpoint::written", CHECKPOINT),
    ("checkpoint::finished", CHECKPOINT),
    ("step::prepared", TRAIN),
    ("step::published", TRAIN),
    ("step::applied", TRAIN),
    ("step::prepared", COMMIT_SPANS),
    ("step::published", COMMIT_SPANS),
    ("step::applied", COMMIT_SPANS),
    ("step::answered", COMMIT_SPANS),
];
