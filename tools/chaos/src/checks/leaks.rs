//! Whether servers take more and more: memory, descriptors, threads and disk, compared at moments of calm.
//!
//! A server may grow for a while: caches fill, files are added. So the end of a run is compared with its first third, and only what has
//! grown by a lot, absolutely and in proportion, is a leak; in a run of a few rounds, all of which is beginning, by more than that. The log is
//! kept on purpose, up to a limit that a run may reach late or never: so much more disk is none. Nor is a model that is being trained for the
//! first time: memory and disk are compared from the end of that on. A server that hosts more replicas than before may
//! take more in proportion.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::{Checks, Promise};
use crate::resources::Resources;

/// What all servers take: before anything was broken, and each time that the cluster was itself again.
#[derive(Debug)]
pub(crate) struct Calm {
    servers: BTreeMap<u64, Moments>,
    /// The log that a server may keep.
    log_mib: u64,
}

/// Of one server.
#[derive(Debug, Default)]
struct Moments {
    all: Vec<Resources>,
    /// So many of them, the first, are from before a training of the user's had come to its end.
    untrained: usize,
}

/// By how much something may grow: by so many hundredths, and at least by `room`.
#[derive(Clone, Copy)]
struct Bound {
    hundredths: u64,
    room: u64,
}

/// Something that a server takes.
struct Figure {
    name: &'static str,
    of: fn(&Resources) -> u64,
    /// A model that is trained for the first time needs more and more of it.
    grows_with_rows: bool,
    few_rounds: Bound,
    many_rounds: Bound,
}

/// After so many rounds caches were full within the first third.
const MANY_ROUNDS: usize = 30;
/// Beside the log: segments that are made in advance, and files that are compacted later.
const DISK_MIB: u64 = 1024;

fn figures(log_mib: u64) -> [Figure; 4] {
    let twice = |room| Bound { hundredths: 100, room };
    let a_quarter_more = Bound { hundredths: 25, room: 32 };
    let disk = twice(DISK_MIB + log_mib);
    [
        Figure {
            name: "descriptors",
            of: |taken| taken.descriptors,
            grows_with_rows: false,
            few_rounds: twice(512),
            many_rounds: a_quarter_more,
        },
        Figure {
            name: "threads",
            of: |taken| taken.threads,
            grows_with_rows: false,
            few_rounds: twice(64),
            many_rounds: a_quarter_more,
        },
        Figure {
            name: "MiB of memory",
            of: |taken| taken.resident_bytes >> 20,
            grows_with_rows: true,
            few_rounds: twice(512),
            many_rounds: Bound { hundredths: 50, room: 128 },
        },
        Figure {
            name: "MiB of disk",
            of: |taken| taken.disk_bytes >> 20,
            grows_with_rows: true,
            few_rounds: disk,
            many_rounds: disk,
        },
    ]
}

/// The least and the most that was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Span {
    least: u64,
    most: u64,
}

/// What a server took of something at the calm moments of the first third of a run, and of the last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Trend {
    pub(crate) server: u64,
    pub(crate) resource: &'static str,
    pub(crate) first_third: Span,
    pub(crate) last_third: Span,
    /// More than this all through the last third is a leak.
    pub(crate) leaks_above: u64,
}

impl Calm {
    /// Of servers with so many shards, each of which keeps so much log. Two thirds of a log may be of no use before it is tidied up.
    pub(crate) fn new(shards: usize, log_kept_bytes: u64) -> Self {
        // One more group knows the cluster.
        let log_bytes = (shards as u64 + 1).saturating_mul(log_kept_bytes).saturating_mul(3);
        Calm { servers: BTreeMap::new(), log_mib: log_bytes >> 20 }
    }

    /// `is_trained`: what the user trains has come to its end once, or there is nothing of the kind.
    pub(crate) fn add(&mut self, node: u64, taken: Resources, is_trained: bool) {
        let moments = self.servers.entry(node).or_default();
        moments.all.push(taken);
        if !is_trained {
            moments.untrained = moments.all.len();
        }
    }

    /// To be asked at the end.
    pub(crate) fn check(&self, checks: &Checks) {
        let trends = self.trends();
        for node in self.servers.keys() {
            match trends.iter().find(|trend| trend.server == *node && trend.is_leak()) {
                Some(Trend { resource, first_third, last_third, .. }) => {
                    let (after, before) = (last_third.least, first_third.most);
                    let what = format!("server {node} may have a leak: {after} {resource}, {before} before");
                    checks.broken(Promise::Leaks, what);
                }
                None => checks.held(Promise::Leaks),
            }
        }
    }

    /// What was measured, by server; without memory and disk when no training came to its end.
    pub(crate) fn trends(&self) -> Vec<Trend> {
        let (figures, mut trends) = (figures(self.log_mib), Vec::new());
        for (node, Moments { all, untrained }) in &self.servers {
            for figure in &figures {
                let from = if figure.grows_with_rows { *untrained } else { 0 };
                trends.extend(figure.trend(*node, &all[from..]));
            }
        }
        trends
    }
}

impl Figure {
    fn trend(&self, server: u64, moments: &[Resources]) -> Option<Trend> {
        let third = moments.len().div_ceil(3);
        let (first, last) = (&moments[..third], &moments[moments.len() - third..]);
        let (first_third, last_third) = (Span::of(first, self.of)?, Span::of(last, self.of)?);
        let hosted = Span::of(first, |taken| taken.replicas)?.most.max(1);
        let hosts = Span::of(last, |taken| taken.replicas)?.least.max(hosted);
        let is_long = moments.len() >= MANY_ROUNDS;
        let Bound { hundredths, room } = if is_long { self.many_rounds } else { self.few_rounds };
        // What it once needed it may need again.
        let before = first_third.most * hosts / hosted;
        let leaks_above = before + room.max(before * hundredths / 100);
        Some(Trend { server, resource: self.name, first_third, last_third, leaks_above })
    }
}

impl Span {
    fn of(moments: &[Resources], of: fn(&Resources) -> u64) -> Option<Self> {
        let taken = || moments.iter().map(of);
        Some(Span { least: taken().min()?, most: taken().max()? })
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.least, self.most)
    }
}

impl Trend {
    /// What it always needs in the end it never gives back.
    fn is_leak(&self) -> bool {
        self.last_third.least > self.leaks_above
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is found leaking of a server that takes so much after each round.
    fn leak(moments: impl IntoIterator<Item = Resources>) -> Option<String> {
        let mut calm = Calm::new(4, 0);
        for taken in moments {
            calm.add(1, taken, true);
        }
        let checks = Checks::default();
        calm.check(&checks);
        checks.findings().remove(&Promise::Leaks)?.broken.pop()
    }

    fn descriptors(counts: impl IntoIterator<Item = u64>) -> impl Iterator<Item = Resources> {
        let taken = |descriptors| Resources { descriptors, threads: 20, ..Resources::default() };
        counts.into_iter().map(taken)
    }

    #[test]
    fn steady_growth_is_a_leak_and_a_peak_is_none() {
        let growth = leak(descriptors((0..30).map(|at| 100 + at * 100))).unwrap();
        assert!(growth.contains("descriptors"), "{growth}");
        assert_eq!(leak(descriptors([100, 120, 5000, 130, 110, 125])), None);
        assert_eq!(leak(descriptors([100, 250, 300, 300, 300, 300])), None, "as servers do");
        assert!(leak(descriptors([100, 5000])).is_some(), "after a single round");
        assert_eq!(leak(descriptors([100])), None);
        assert_eq!(leak([]), None);
    }

    #[test]
    fn a_server_with_more_replicas_may_take_more() {
        let grown = |replicas_later| {
            leak((0..30).map(|at| match at {
                ..15 => Resources { descriptors: 100, replicas: 4, ..Resources::default() },
                _ => Resources { descriptors: 200, replicas: replicas_later, ..Resources::default() },
            }))
        };
        assert_eq!(grown(8), None);
        assert!(grown(5).is_some());
    }

    #[test]
    fn a_hundred_rounds_show_a_slow_leak_and_caches_that_fill_are_none() {
        // What servers take that train a model for half an hour, and then a little more after each round.
        let grown = |memory_mib: u64, descriptors: u64, threads: u64| {
            leak((0..100).map(|at| Resources {
                resident_bytes: (210 + at % 10 + at * memory_mib) << 20,
                descriptors: 157 + at % 5 + at * descriptors,
                threads: 29 + at % 2 + at * threads,
                disk_bytes: 200 << 20,
                replicas: 5,
            }))
        };
        assert_eq!(grown(0, 0, 0), None);
        assert!(grown(8, 0, 0).unwrap().contains("MiB of memory"));
        assert!(grown(0, 3, 0).unwrap().contains("descriptors"));
        assert!(grown(0, 0, 2).unwrap().contains("threads"));
        let filling = |rounds: u64, full_after: u64| {
            let memory_mib = move |at: u64| 60 + at.min(full_after) * 180 / full_after;
            leak(
                (0..rounds)
                    .map(|at| Resources { resident_bytes: memory_mib(at) << 20, ..Resources::default() }),
            )
        };
        assert_eq!(filling(100, 20), None);
        assert_eq!(filling(12, 10), None, "all of it is beginning");
    }

    #[test]
    fn what_was_measured_is_told_by_thirds() {
        let mut calm = Calm::new(4, 0);
        for threads in [20, 22, 90, 91, 25, 24] {
            calm.add(3, Resources { threads, ..Resources::default() }, false);
        }
        let trends = calm.trends();
        let named: Vec<&str> = trends.iter().map(|trend| trend.resource).collect();
        assert_eq!(named, ["descriptors", "threads"], "no training has come to its end");
        let Trend { server, first_third, last_third, leaks_above, .. } = &trends[1];
        assert_eq!((*server, *leaks_above), (3, 22 + 64));
        assert_eq!([first_third, last_third].map(Span::to_string), ["20 to 22", "24 to 25"]);
    }

    #[test]
    fn a_model_that_grows_in_its_first_training_is_no_leak() {
        let broken = |trained_at: u64, grown: fn(u64) -> Resources| {
            let mut calm = Calm::new(4, 0);
            for at in 0..30 {
                calm.add(1, grown(at), at >= trained_at);
            }
            let checks = Checks::default();
            calm.check(&checks);
            checks.findings().remove(&Promise::Leaks).unwrap().broken
        };
        let memory = |at: u64| Resources { resident_bytes: (at * at * 20) << 20, ..Resources::default() };
        let threads = |at: u64| Resources { threads: at * 20, ..Resources::default() };
        assert!(broken(30, memory).is_empty(), "none came to its end");
        assert!(broken(27, memory).is_empty());
        assert!(broken(10, memory)[0].contains("MiB of memory"));
        assert!(broken(30, threads)[0].contains("threads"));
    }

    #[test]
    fn a_log_that_is_kept_is_no_leak_and_files_that_nobody_keeps_are() {
        let grown = |log_kept_bytes| {
            let mut calm = Calm::new(4, log_kept_bytes);
            for at in 0..30 {
                calm.add(1, Resources { disk_bytes: (at * 120) << 20, ..Resources::default() }, true);
            }
            let checks = Checks::default();
            calm.check(&checks);
            checks.findings().remove(&Promise::Leaks).unwrap()
        };
        let (log, leak) = (grown(64 << 20), grown(1 << 20));
        assert_eq!((log.held, log.broken.len()), (1, 0), "{log:?}");
        assert!(leak.broken[0].contains("MiB of disk"), "{leak:?}");
    }
}
