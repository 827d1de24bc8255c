//! Network faults and placement changes, a kind at a time, by `evershard-chaos`: whatever happened, no promise is broken once it is over.
//!
//! Each network test is a row of docs/internals/fault-matrix.md. It fails as well when one of its faults met nothing. `EVERSHARD_TEST_ROUNDS` is the number of
//! clusters that each is done to (1; `make chaos` more), one after the other, at other moments each.

use crate::chaos_tool::{ELECTIONS, ends_with};
use crate::support::setting;

/// Where a fault takes no longer than a second to be noticed, there is more of it after that, and terms have stood still sooner.
const QUICK: [&str; 7] =
    ["--", "--heartbeat-ms", "50", "--election-min-ms", "250", "--election-max-ms", "500"];

/// Does each of these to clusters under load, whose servers have these flags.
async fn hold_through(faults: &[&str], flags: &[&str]) {
    for round in 0..setting("EVERSHARD_TEST_ROUNDS", 1) {
        one_holds_through(faults, flags, 3 + round).await;
    }
}

async fn one_holds_through(faults: &[&str], flags: &[&str], seed: usize) {
    let out = tempfile::tempdir().unwrap();
    let (names, seed) = (faults.join(","), seed.to_string());
    let wanted = faults.iter().map(|fault| format!("{fault}=1"));
    let wanted = wanted.collect::<Vec<String>>().join(",");
    // No longer than it takes until each had its turn.
    let run = ["--faults", &names, "--require", &wanted, "--minutes", "0.02"];
    let rest = ["--seed", &seed, "--shards", "2", "--clients", "2"];
    let report = ends_with(flags, out.path(), &[&run[..], &rest].concat(), "valid").await;
    for fault in faults {
        assert!(report["coverage"][fault]["happened"].as_u64().unwrap() > 0, "{fault}");
    }
}

/// A leader among the few, and a leader among the many.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_side_of_a_partition_may_have_the_leader() {
    hold_through(&["partition", "cut-follower"], &QUICK).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn some_hear_others_and_are_not_heard() {
    hold_through(&["mute", "deaf", "bridge", "ring"], &QUICK).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bytes_come_late_or_again_or_their_connection_is_gone() {
    // Half a second late, heartbeats would never be in time for quick ones.
    hold_through(&["delay", "loss", "reset", "half-open", "replay"], &ELECTIONS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_flipped_bit_is_noticed() {
    hold_through(&["flip"], &ELECTIONS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_come_and_go_and_shards_move_and_split() {
    let flags = [&QUICK[..], &["--replace-after-seconds", "2"]].concat();
    hold_through(&["lose", "add", "drain", "move", "split"], &flags).await;
}
