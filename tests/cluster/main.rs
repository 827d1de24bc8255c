//! The product's guarantees, on clusters of real processes, with a module for each.
//!
//! `make one IN=tests/cluster ONLY=kill_leader::` runs a module. Every test has a process of its own there, and a cluster
//! of its own (`support`).

mod admission;
mod all_killed;
mod bad_input;
mod bad_start;
mod batch_sizes;
mod buckets;
mod chaos_faults;
mod chaos_histories;
mod chaos_tool;
mod checkpoint_faults;
#[cfg(feature = "failpoints")]
mod checkpoint_killed;
mod checkpoint_schedule;
mod checkpoints;
mod clear;
mod clocks;
mod cluster_metrics;
mod cold_tier;
#[cfg(feature = "failpoints")]
mod cut_again;
mod damage;
#[cfg(feature = "failpoints")]
mod decided_steps;
mod delta_ids;
mod dense_tensors;
mod dev_cluster;
#[cfg(feature = "failpoints")]
mod disk_faults;
mod disk_full;
mod edge_ids;
mod elastic;
mod eviction;
#[cfg(feature = "failpoints")]
mod failing_targets;
mod failpoints;
#[cfg(feature = "failpoints")]
mod filled_while_cut;
#[cfg(feature = "failpoints")]
mod flush_refused;
mod follow_after_recovery;
mod follower_reads;
mod frozen_leader;
mod hostile_bytes;
#[cfg(feature = "failpoints")]
mod hot_rows;
mod import;
#[cfg(feature = "failpoints")]
mod in_flight;
mod jobs;
mod kill_leader;
mod large_stores;
mod late_attempts;
mod lying_disk;
mod many_tables;
mod mirrors;
#[cfg(feature = "failpoints")]
mod move_backups;
mod moving_members;
mod non_finite;
mod operators_guide;
mod optimizer_state;
mod order_and_atomicity;
mod out_of_memory;
mod power_cut;
mod quotas;
#[cfg(feature = "failpoints")]
mod reads_of_copies;
#[cfg(feature = "failpoints")]
mod rebuild_under_load;
mod recovery_of_copies;
#[cfg(feature = "failpoints")]
mod recovery_points;
mod rejoin;
mod renewal;
#[cfg(feature = "failpoints")]
mod repair;
mod repeated_calls;
mod replay;
#[cfg(feature = "failpoints")]
mod replaying_node;
mod reply_dropped;
mod resident_bits;
#[cfg(feature = "failpoints")]
mod resident_commits;
mod resident_holds;
mod resident_ranks;
mod restore;
#[cfg(feature = "failpoints")]
mod restore_killed;
#[cfg(feature = "failpoints")]
mod restore_tables;
mod roles;
mod rolling_restart;
mod row_ages;
mod scrub_repair;
mod scrub_schedule;
mod self_forming;
mod set_optimizer;
mod slow_disk;
mod slow_follower;
mod slow_network;
mod slow_processor;
mod snapshot_catch_up;
mod split_checkpoints;
mod splits;
mod summed_steps;
mod table_scan;
mod tls;
mod tombstones;
mod unreachable;
mod unsafe_recovery;
mod worker_killed;
mod write_amplification;

mod support;

/// Shows in the results that this build lacks tests.
#[cfg(not(feature = "failpoints"))]
#[test]
#[ignore = "more tests are compiled with --features failpoints"]
fn tests_that_need_failpoints() {
    panic!("run `make test`, or `cargo nextest run --features failpoints`");
}
