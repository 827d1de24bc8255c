//! The memory and cores that a node may use, and the defaults that follow from them.

use std::num::NonZeroU64;
use std::path::Path;

/// What a node needs besides rows: the log cache, buffers and the program.
const OVERHEAD_BYTES: u64 = 512 << 20;
const BUDGET_MIN: u64 = 64 << 20;
/// Assumed if the system does not report its memory.
const FALLBACK_MEMORY_BYTES: u64 = 4 << 30;

/// One node's share of its host.
#[derive(Debug, Clone, Copy)]
pub struct HostShare {
    memory_bytes: u64,
    cores: usize,
}

impl HostShare {
    /// Divides the host, or the process's cgroup, evenly among `nodes`.
    #[must_use]
    pub fn detect(nodes: Option<NonZeroU64>) -> Self {
        let nodes = nodes.map_or(1, NonZeroU64::get);
        let memory = memory_limit(|path| std::fs::read_to_string(path).ok()).unwrap_or(FALLBACK_MEMORY_BYTES);
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        HostShare { memory_bytes: memory / nodes, cores: cores / nodes as usize }
    }

    /// Leaves 40 % for the stores' indexes, requests in flight and the page cache.
    pub(super) fn memory_budget(self) -> u64 {
        (self.memory_bytes.saturating_sub(OVERHEAD_BYTES) / 5 * 3).max(BUDGET_MIN)
    }

    /// The page cache has less than this beside the default budget.
    pub(super) fn direct_reads_above_bytes(self) -> u64 {
        self.memory_bytes / 2
    }

    /// The size of the apply and read pools. At least two, so that one disk read does not stall every shard.
    pub(super) fn pool_threads(self) -> usize {
        (self.cores / 2).clamp(2, 256)
    }

    /// Each has one read in flight, and an SSD needs many. They mostly wait, so there are more than cores.
    pub(super) fn disk_read_threads(self) -> usize {
        (self.cores * 2).clamp(16, 256)
    }

    /// About what the compaction threads can merge.
    pub(super) fn compaction_bytes_per_s(self) -> u64 {
        self.pool_threads() as u64 * (128 << 20)
    }

    /// The log piles up behind a snapshot while it is sent, and replaying it costs far more than sending files.
    pub(super) fn snapshot_bytes_per_second(self) -> u64 {
        self.compaction_bytes_per_s().min(512 << 20)
    }

    /// A rebuild competes with training for CPU, which matters on a node with few cores.
    pub(super) fn snapshot_busy_bytes_per_second(self) -> u64 {
        if self.cores < 4 { 8 << 20 } else { 16 << 20 }
    }

    /// Threads of the async runtime. The other half of the cores applies entries and writes to disk.
    #[must_use]
    pub fn runtime_threads(self) -> usize {
        self.cores.div_ceil(2).max(1)
    }
}

/// The smallest of the RAM and the limits of the process's cgroup (v1 or v2) and its ancestors.
fn memory_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
    let kib = meminfo.split_whitespace().skip_while(|word| *word != "MemTotal:").nth(1);
    let mut limits = Vec::from_iter(kib.and_then(|kib| kib.parse::<u64>().ok()?.checked_mul(1024)));
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        let (mount, files): (_, &[_]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        // Ends at the mount point, which is where a container sees its own group.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let directory = Path::new(mount).join(group);
            limits.extend(
                files.iter().filter_map(|file| read(&directory.join(file))?.trim().parse::<u64>().ok()),
            );
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(cgroup: &str, files: &[(&str, &str)]) -> Option<u64> {
        let system = [("/proc/meminfo", "MemTotal:   8 kB\nMemFree: 1 kB\n"), ("/proc/self/cgroup", cgroup)];
        memory_limit(|path| {
            system.iter().chain(files).find(|(name, _)| Path::new(name) == path).map(|f| f.1.into())
        })
    }

    #[test]
    fn the_tightest_limit_counts() {
        let unlimited = ("/sys/fs/cgroup/a/b/memory.max", "max\n");
        assert_eq!(limit("0::/a/b\n", &[unlimited]), Some(8192));
        assert_eq!(limit("0::/a/b\n", &[unlimited, ("/sys/fs/cgroup/a/memory.max", "500\n")]), Some(500));
        let v1 = "/sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(limit("4:memory:/docker/x\n0::/\n", &[(v1, "700\n")]), Some(700));
        assert_eq!(limit("4:memory:/\n", &[(v1, "9223372036854771712\n")]), Some(8192));
    }

    #[test]
    fn defaults_follow_the_host() {
        let defaults = |memory_bytes, cores| {
            let host = HostShare { memory_bytes, cores };
            (host.memory_budget() >> 20, host.pool_threads(), host.runtime_threads())
        };
        assert_eq!(defaults(256 << 20, 0), (64, 2, 1));
        assert_eq!(defaults(10_512 << 20, 64), (6000, 32, 32));
    }
}
