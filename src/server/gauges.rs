//! Samples the metrics of replicas, memory and snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use derive_new::new;
use evershard_control::job::Holds;
use evershard_meta::state::serving;
use evershard_model::Action;
use evershard_node::replica::{MetaView, RaftHost, Replicas, ShardReplica, Storage};
use evershard_shard::ShardStatus;
use evershard_shard::memory::Allocated;
use evershard_telemetry::{metric_definitions as metric, render_once};

/// Of replicas, as the metric has them.
const ROLES: [&str; 5] = ["leader", "follower", "learner", "candidate", "stopped"];

/// Bounds the series of table sizes.
const SIZED_TABLES_MAX: usize = 100;

/// Samples metrics.
#[derive(new)]
pub(super) struct Gauges {
    storage: Arc<Storage>,
    replicas: Arc<Replicas>,
    raft_host: Arc<RaftHost>,
    view: Arc<MetaView>,
    holds: Holds,
    /// The shards of the previous sample.
    #[new(default)]
    measured: BTreeSet<u32>,
}

impl Gauges {
    /// Returns the series of tables. May block on the disk.
    pub(super) fn sample(&mut self) -> String {
        self.count_snapshots();
        let scans =
            self.replicas.shards().into_iter().map(|it| it.machine.rows().read().scans().running().len());
        metrics::gauge!(metric::SCANS_RUNNING).set(scans.sum::<usize>() as f64);
        metrics::gauge!(metric::SESSIONS).set(self.view.meta_state().sessions.len() as f64);
        metrics::gauge!(metric::CHECKPOINT_HOLDS).set(self.holds.count() as f64);
        metrics::gauge!(metric::TIMER_STRETCH).set(evershard_raft::timer_stretch());
        self.count_replicas()
    }

    fn count_snapshots(&self) {
        let Ok(registry) = self.raft_host.registry() else { return };
        let figures = registry.snapshot_figures();
        for (outcome, count) in
            [("sent", figures.sent), ("received", figures.received), ("failed", figures.failed)]
        {
            metrics::counter!(metric::SNAPSHOTS_TOTAL, "outcome" => outcome).absolute(count);
        }
        for (kind, bytes) in [
            ("sent", figures.bytes_sent),
            ("received", figures.bytes_received),
            ("skipped", figures.bytes_skipped),
        ] {
            metrics::counter!(metric::SNAPSHOT_BYTES_TOTAL, "kind" => kind).absolute(bytes);
        }
        metrics::counter!(metric::SNAPSHOTS_RESUMED_TOTAL).absolute(figures.resumed);
        metrics::counter!(metric::SNAPSHOT_CHUNKS_REPEATED_TOTAL).absolute(figures.chunks_repeated);
        metrics::gauge!(metric::SNAPSHOT_BYTES_PER_SECOND).set(figures.bytes_per_second as f64);
    }

    fn count_replicas(&mut self) -> String {
        metrics::gauge!(metric::MEMORY_USED_BYTES).set(self.storage.budget.used() as f64);
        metrics::gauge!(metric::MEMORY_BUDGET_BYTES).set(self.storage.budget.limit().unwrap_or(0) as f64);
        if let Some(allocated) = Allocated::now() {
            metrics::gauge!(metric::ALLOCATOR_USED_BYTES).set(allocated.used as f64);
            metrics::gauge!(metric::ALLOCATOR_RESIDENT_BYTES).set(allocated.resident as f64);
        }
        let written =
            |part: &'static str| metrics::counter!(metric::DISK_WRITTEN_BYTES_TOTAL, "part" => part);
        let log = self.storage.log.stats();
        written("log").absolute(log.written_bytes);
        written("meta").absolute(self.storage.rocks.record_bytes_written());
        metrics::counter!(metric::LOG_ENTRIES_DAMAGED_TOTAL).absolute(log.damaged_in_memory);
        // What grew, and not the sum of what there is: a replica that goes takes nothing away.
        let compacted = self.replicas.shards().iter().map(|replica| replica.take_compacted_bytes()).sum();
        written("compaction").increment(compacted);
        self.storage.flusher.report_backlog();
        // During a restore two groups have the same shard: the one that serves is meant.
        let groups: BTreeSet<u64> = serving(&self.view.meta_state()).map(|group| group.group).collect();
        let mut replicas = self.replicas.shards();
        replicas.retain(|replica| groups.contains(&replica.listed.group));
        let running = replicas.iter().map(|replica| replica.listed.shard).collect();
        // What was said last would stay: that it leads, of a replica that is quarantined or gone.
        self.measured.difference(&running).for_each(|shard| no_replica(*shard));
        self.measured = running;
        for replica in &replicas {
            let shard = replica.listed.shard.to_string();
            let raft = replica.raft.status();
            metrics::gauge!(metric::REPLICA_IN_FLIGHT_BYTES, "shard" => shard.clone())
                .set(raft.in_flight_bytes as f64);
            metrics::counter!(metric::REPLICA_FORGOTTEN_TOTAL, "shard" => shard.clone())
                .absolute(raft.forgotten);
            let role = format!("{:?}", raft.role).to_lowercase();
            for known in ROLES {
                let value = if role == known { 1.0 } else { 0.0 };
                metrics::gauge!(metric::REPLICA_ROLE, "shard" => shard.clone(), "role" => known).set(value);
            }
            let status = ShardStatus::of(&replica.machine);
            metrics::gauge!(metric::REPLICA_APPLIED_INDEX, "shard" => shard.clone())
                .set(status.applied as f64);
            metrics::gauge!(metric::REPLICA_FLUSHED_INDEX, "shard" => shard.clone())
                .set(status.flushed as f64);
            let rows: u64 = status.tables.iter().map(|t| t.rows).sum();
            metrics::gauge!(metric::REPLICA_ROWS, "shard" => shard.clone()).set(rows as f64);
        }
        render_once(|| {
            metric::describe_tables();
            replicas.iter().for_each(|replica| count_non_finite(replica));
            measure_tables(&replicas);
        })
    }
}

fn measure_tables(replicas: &[Arc<ShardReplica>]) {
    let mut tables = BTreeMap::new();
    for replica in replicas.iter().filter(|replica| replica.raft.leadership().is_self) {
        for table in ShardStatus::of(&replica.machine).tables {
            let Some(schema) = replica.reader.schema(table.table).filter(|it| !it.is_loading()) else {
                continue;
            };
            let (_, rows) = tables.entry(table.table).or_insert((schema, Some(0)));
            // A restarted replica may not have counted its rows yet.
            *rows = rows.filter(|_| table.is_counted).map(|rows| rows + table.rows);
        }
    }
    let counted = tables.values().filter_map(|(schema, rows)| Some((schema, (*rows)?)));
    let mut sizes = Vec::from_iter(
        counted.map(|(schema, rows)| (rows * 4 * schema.shape().floats() as u64, rows, schema.name())),
    );
    sizes.sort_unstable();
    for (bytes, rows, name) in sizes.into_iter().rev().take(SIZED_TABLES_MAX) {
        let label =
            [("table", super::labels::label_of(name, tables.values().map(|(other, _)| other.name())))];
        metrics::gauge!(metric::TABLE_ROWS, &label).set(rows as f64);
        metrics::gauge!(metric::TABLE_BYTES, &label).set(bytes as f64);
    }
}

fn count_non_finite(replica: &ShardReplica) {
    let shard = replica.listed.shard.to_string();
    for (table, counts) in replica.machine.non_finite_events().totals() {
        let Some(schema) = replica.reader.schema(table) else {
            // Told while the table was dropped, or it was not in a snapshot any more.
            replica.machine.non_finite_events().forget(table);
            continue;
        };
        for action in Action::ALL.into_iter().filter(|action| counts.of(*action) > 0) {
            let all = replica.machine.rows().schemas();
            let table = super::labels::label_of(schema.name(), all.values().map(|other| other.name()));
            metrics::counter!(metric::NON_FINITE_TOTAL, "shard" => shard.clone(), "table" => table, "action" => action.name())
                .absolute(counts.of(action));
        }
    }
}

/// The gauges of a shard of which no replica runs here any more.
fn no_replica(shard: u32) {
    let shard = shard.to_string();
    for role in ROLES {
        metrics::gauge!(metric::REPLICA_ROLE, "shard" => shard.clone(), "role" => role).set(0.0);
    }
    for name in [
        metric::REPLICA_APPLIED_INDEX,
        metric::REPLICA_FLUSHED_INDEX,
        metric::REPLICA_ROWS,
        metric::REPLICA_IN_FLIGHT_BYTES,
    ] {
        metrics::gauge!(name, "shard" => shard.clone()).set(0.0);
    }
}
