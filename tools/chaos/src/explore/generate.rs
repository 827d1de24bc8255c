//! Draws a history from a seed.
//!
//! Each history uses a small random subset of the kinds, so that the same few meet often and in many orders (swarm
//! testing: Groce et al., ISSTA 2012). Given the coverage so far, most steps instead aim at pairs that have not met.

use evershard_proto::cluster_version::CLUSTER_VERSION_MIN;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::catalog::{Dice, Kind};
use super::history::{Age, History, Scarcity, Setup, Step};
use super::model::{Change, Family};
use super::operation::Operation;
use super::pairs::Pairs;

/// The share of steps that aim at an uncovered pair, if there is one within reach.
const AIMED: f64 = 0.75;
const NAMESPACED: f64 = 0.3;
/// The share of clusters that start at the lowest version that a node serves, and are raised during their history.
const OLD_VERSION: f64 = 0.2;
/// A cluster with this many shards is slow, so its histories are short.
const WIDE_SHARDS: u32 = 128;
const WIDE_STEPS: usize = 5;

pub(super) fn generate(
    seed: u64,
    kinds: &[&'static Kind],
    (steps, is_compact): (usize, bool),
    covered: Option<&Pairs>,
) -> History {
    let random = &mut StdRng::seed_from_u64(seed);
    let mut setup = draw_setup(random, is_compact);
    // The factor makes up for the few rows of a compact history.
    if is_compact && seed.is_multiple_of(3) {
        setup.server_args.push("--flush-log-factor=16".to_owned());
    }
    let mut kinds: Vec<&Kind> = kinds.iter().copied().filter(|kind| (kind.fits)(&setup)).collect();
    kinds.shuffle(random);
    let swarm = random.random_range(if is_compact { 4..=9 } else { 7..=14 }).min(kinds.len());
    // The operations of other namespaces meet only each other's rows, so some histories consist mostly of them.
    if random.random_bool(NAMESPACED) {
        kinds[2.min(swarm)..].sort_by_key(|kind| !kind.name.starts_with("namespace-"));
    }
    let swarm = &kinds[..swarm];
    let uses_default = !is_compact
        || swarm.iter().filter(|kind| kind.name.starts_with("namespace-")).count() < swarm.len() / 2;
    let mut history = History { seed, setup, steps: Vec::new() };
    let add = |history: &mut History, random: &mut StdRng, kind: &Kind, may_span| {
        let operation = (kind.draw)(&mut Dice { random, setup: &history.setup });
        let lasts = may_span && random.random_bool(if operation.is_lasting() { 0.8 } else { 0.4 });
        let spans = if lasts { of(random, &[1, 1, 2, 2, 3, 3, 4, 6]) } else { 0 };
        history.steps.push(Step { kind: kind.name.to_owned(), spans, operation });
    };
    // Faults need something to lose, and restores something to return to.
    let is_wide = history.setup.shards == WIDE_SHARDS;
    let data = [
        "write",
        "half-write",
        "tensor",
        "admission",
        "expire-seconds",
        "steps-to-live",
        "min-l2",
        "max-rows",
        "change-max-rows",
    ];
    let mut opening = vec![if is_wide { "create-tables" } else { "bulk-write" }];
    opening.extend(data.sample(random, if is_compact { 1 } else { 3 }));
    opening.extend(["checkpoint", "bsp"].into_iter().filter(|_| !is_compact || random.random_bool(0.3)));
    for kind in opening
        .iter()
        .filter(|_| uses_default)
        .filter_map(|name| kinds.iter().find(|kind| kind.name == *name))
    {
        add(&mut history, random, kind, false);
    }
    let mut covered = covered.cloned();
    let steps = if is_wide { steps.min(WIDE_STEPS) } else { steps };
    // It fits only a cluster of an older version, and every such cluster is raised.
    let raise = kinds.iter().copied().find(|kind| kind.name == "raise-version");
    let raise_at = random.random_range(0..steps.max(1));
    // Only a quarter of the simulated histories can have it, so half of those do.
    let corrupt = kinds
        .iter()
        .copied()
        .find(|kind| kind.name == "corrupt-block" && is_compact && seed.is_multiple_of(2));
    for at in 0..steps {
        let due = raise.filter(|_| at == raise_at).or(corrupt.filter(|_| at == steps / 2));
        let Some(mut kind) = due.or_else(|| swarm.choose(random).copied()) else { break };
        if let Some(covered) = &mut covered {
            let met = neighbors(&history.steps);
            if due.is_none() && random.random_bool(AIMED) {
                kind = aim(covered, &kinds, &met).unwrap_or(kind);
            }
            for (earlier, overlap) in met {
                covered.add(earlier, kind.name, overlap);
            }
        }
        add(&mut history, random, kind, true);
    }
    history
}

/// Whether the tables of this seed's simulated history exceed memory.
pub(super) fn is_scarce(seed: u64) -> bool {
    draw_setup(&mut StdRng::seed_from_u64(seed), true).scarcity.is_some()
}

/// Whether the simulated history of this seed starts from an aged cluster.
pub(super) fn is_aged(seed: u64) -> bool {
    seed % 20 >= 17
}

/// Starts a history from an aged cluster, and adds steps that take its counters past their limits.
pub(super) fn age(history: &mut History, kinds: &[&'static Kind]) {
    let random = &mut StdRng::seed_from_u64(!history.seed);
    history.setup.age = Some(Age {
        // The limits of f32, i32 and u32.
        clock: of(random, &[1 << 24, 1 << 31, 1 << 32, 1 << 32]) - of(random, &[1, 2]),
        stopped_jobs: of(random, &[40, 40, 300]),
        stream_files: of(random, &[200, 200, 2000]),
        checkpoints: of(random, &[20, 20, 100]),
    });
    let training = of(random, &["bsp", "bsp", "ssp", "asp", "partitions", "stream"]);
    let push = |table| Operation::Write { table, change: Change::Push, times: 4, salt: 0 };
    for kind in kinds {
        let operation = match kind.name {
            "write" => push(Family::Momentum),
            "half-write" => push(Family::Half),
            name if name == training => (kind.draw)(&mut Dice { random, setup: &history.setup }),
            _ => continue,
        };
        let step = Step { kind: kind.name.to_owned(), spans: of(random, &[0, 1, 2]), operation };
        history.steps.insert(random.random_range(0..=history.steps.len() / 2), step);
    }
}

/// The kinds that the next step will meet, and whether by overlap.
fn neighbors(steps: &[Step]) -> Vec<(&str, bool)> {
    let near = steps.iter().rev().enumerate().filter(|(back, step)| step.spans >= *back);
    near.map(|(back, step)| (step.kind.as_str(), step.spans > back)).collect()
}

/// The kind that covers the most new pairs now, or else one that has uncovered pairs for the next step to aim at.
fn aim<'a>(covered: &Pairs, kinds: &[&'a Kind], met: &[(&str, bool)]) -> Option<&'a Kind> {
    let gain = |kind: &Kind| {
        let new = met.iter().filter(|(earlier, _)| !covered.covers(earlier, kind.name)).count();
        (new, kinds.iter().filter(|other| !covered.covers(other.name, kind.name)).count())
    };
    kinds.iter().copied().max_by_key(|kind| gain(kind)).filter(|kind| gain(kind) > (0, 0))
}

fn of<T: Copy>(random: &mut StdRng, all: &[T]) -> T {
    all[random.random_range(0..all.len())]
}

fn draw_setup(random: &mut StdRng, is_compact: bool) -> Setup {
    let shapes = [(1, 1), (2, 1), (3, 3), (3, 3), (3, 3), (3, 3), (4, 3), (4, 3), (5, 3), (5, 3), (5, 5)];
    let ((nodes, replicas), shards) = if is_compact {
        (of(random, &shapes[..9]), of(random, &[1, 1, 2, 2, 3]))
    } else if random.random_ratio(1, 15) {
        ((1, 1), WIDE_SHARDS)
    } else {
        (of(random, &shapes), of(random, &[1, 1, 2, 2, 3, 4, 8]))
    };
    // Slow timers: a busy machine must not cause elections.
    let mut server_args = vec!["--heartbeat-ms=100", "--election-min-ms=600", "--election-max-ms=1200"];
    server_args.extend([
        "--disk-stall-ms=8000",
        if is_compact { "--log-segment-bytes=1MiB" } else { "--log-segment-bytes=4MiB" },
    ]);
    server_args.extend(is_compact.then_some("--disk-read-threads=2"));
    let choices: [(f64, &[&str]); 5] = [
        (0.05, &["--session-lease-seconds=20"]),
        (0.7, &["--log-retain-bytes=64KiB", "--flush-interval-ms=300"]),
        (0.6, &["--snapshot-bytes-per-second=1MiB", "--snapshot-busy-bytes-per-second=0"]),
        (0.5, &["--auto-balance=false"]),
        (0.2, &["--memory-budget=16MiB"]),
    ];
    for (share, flags) in choices {
        if random.random_bool(share) && shards != WIDE_SHARDS {
            server_args.extend(flags);
        }
    }
    let archive_intervals = ["--archive-interval-ms=300", "--archive-interval-ms=3000"];
    server_args.push(of(random, &archive_intervals));
    let scarcity = (is_compact && random.random_ratio(1, 3)).then(|| Scarcity {
        memory_bytes: of(random, &[8 << 10, 16 << 10, 32 << 10]),
        waits_for_flushes: random.random_ratio(1, 4),
        eviction_pause_ms: of(random, &[5, 20, 50]),
    });
    let bulk_rows: &[u64] = match scarcity {
        Some(_) => &[128],
        None if is_compact => &[16, 16, 128],
        None => &[256, 2048, 4096],
    };
    let is_old = random.random_bool(OLD_VERSION);
    Setup {
        nodes,
        shards,
        replicas,
        server_args: server_args.into_iter().map(str::to_owned).collect(),
        archive: random.random_bool(if is_compact { 0.4 } else { 0.7 }),
        replace_after_seconds: of(random, &[3, 3, 5, 300]),
        bulk_rows: of(random, bulk_rows),
        workers: of(random, &[1, 2, 2, 3, 3]),
        lease_seconds: of(random, &[2, 4, 6]),
        waits_for_dead_workers: random.random_bool(0.4),
        is_compact,
        cluster_version: is_old.then_some(CLUSTER_VERSION_MIN),
        has_bf16_sums: random.random_ratio(1, 3),
        scarcity,
        whole_job_steps: 0,
        age: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::explore::catalog::KINDS;

    #[test]
    fn a_seed_gives_one_history_which_survives_saving() {
        let kinds: Vec<&Kind> = KINDS.iter().collect();
        for seed in 0..50 {
            let history = generate(seed, &kinds, (30, false), None);
            assert_eq!(history, generate(seed, &kinds, (30, false), None));
            assert_ne!(history.steps, generate(seed + 1, &kinds, (30, false), None).steps);
            assert_eq!(history, serde_json::from_str(&serde_json::to_string(&history).unwrap()).unwrap());
        }
    }

    #[test]
    fn a_third_of_simulated_histories_exceed_memory_and_old_clusters_are_raised() {
        let kinds: Vec<&Kind> = KINDS.iter().collect();
        let histories = Vec::from_iter((0..600).map(|seed| generate(seed, &kinds, (8, true), None)));
        let exceeds =
            |setup: &Setup| setup.scarcity.is_some_and(|it| setup.bulk_rows << 10 >= 4 * it.memory_bytes);
        assert!((160..240).contains(&histories.iter().filter(|history| exceeds(&history.setup)).count()));
        for History { seed, setup, steps } in &histories {
            assert_eq!(is_scarce(*seed), exceeds(setup));
            assert_eq!(
                setup.cluster_version.is_some(),
                steps.iter().any(|step| step.kind == "raise-version")
            );
        }
    }

    #[test]
    fn aiming_plans_every_pair_within_150_histories() {
        let kinds: Vec<&Kind> = KINDS.iter().collect();
        let mut covered = Pairs::default();
        let names = Vec::from_iter(KINDS.iter().map(|kind| kind.name));
        for seed in 0..150 {
            if covered.uncovered(&names).is_empty() {
                break;
            }
            let steps = generate(seed, &kinds, (24, false), Some(&covered)).steps;
            for (at, step) in steps.iter().enumerate() {
                for (earlier, overlap) in neighbors(&steps[..at]) {
                    covered.add(earlier, &step.kind, overlap);
                }
            }
        }
        assert_eq!(covered.uncovered(&names), []);
    }
}
