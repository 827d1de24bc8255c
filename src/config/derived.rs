//! Defaults that depend on other settings or on the disk.

use std::path::Path;

use evershard_storage::disk::FreeSpace;

use super::settings::FLUSH_INTERVAL_MS;
use super::{Durability, ServerConfig};

/// The size of the file system that holds `data`, or will hold it. 0 if it is unknown.
pub fn disk_bytes(data: &Path) -> u64 {
    let data = std::path::absolute(data).unwrap_or_default();
    data.ancestors().find_map(|path| FreeSpace::of(path).ok()).map_or(0, |space| space.bytes_total)
}

/// Adjusts the settings for which `is_given` is false. `disk_bytes` is this node's share of the disk.
pub(super) fn derive(config: &mut ServerConfig, disk_bytes: u64, is_given: impl Fn(&str) -> bool) {
    let wants_flushes = is_given("restart_seconds") || config.flush_interval_ms < FLUSH_INTERVAL_MS;
    if wants_flushes && !is_given("flush_log_factor") {
        config.flush_log_factor = 0;
    }
    let has_long_logs = config.flush_log_factor > 0;
    if !is_given("flush_dirty_bytes") {
        let most =
            if config.memory_budget == 0 && has_long_logs { 1 << 40 } else { config.memory_budget / 2 };
        config.flush_dirty_bytes = config.flush_dirty_bytes.max(most);
    }
    if !is_given("log_hold_bytes") && disk_bytes > 0 {
        config.log_hold_bytes = (disk_bytes / if has_long_logs { 8 } else { 16 }).max(256 << 20);
    }
    // Such a log survives a reboot only if it is closed before the supervisor kills the process.
    if config.durability == Durability::Memory && !is_given("stop_flush_seconds") {
        config.stop_flush_seconds = 3;
    }
    // These two settings alone decide what they always have.
    if is_given("read_threads") && !is_given("disk_read_threads") {
        config.disk_read_threads = config.read_threads;
    }
    if is_given("split_above_bytes") && !is_given("shards_per_node") {
        config.shards_per_node = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn derived(given: &[&str]) -> (u64, u64, usize, u32) {
        let mut config = ServerConfig {
            memory_budget: 128 << 30,
            read_threads: 3,
            disk_read_threads: 64,
            ..ServerConfig::default()
        };
        derive(&mut config, 4 << 40, |name| given.contains(&name));
        (config.flush_dirty_bytes, config.log_hold_bytes, config.disk_read_threads, config.shards_per_node)
    }

    #[test]
    fn bounds_follow_the_machine_and_explicit_settings_keep_their_meaning() {
        assert_eq!(derived(&[]), (64 << 30, 512 << 30, 64, 4));
        assert_eq!(derived(&["restart_seconds"]), (64 << 30, 256 << 30, 64, 4));
        let old = ["flush_dirty_bytes", "log_hold_bytes", "read_threads", "split_above_bytes"];
        assert_eq!(derived(&old), (256 << 20, 2 << 30, 3, 0));
        let all = [&old[..], &["disk_read_threads", "shards_per_node"]].concat();
        assert_eq!(derived(&all), (256 << 20, 2 << 30, 64, 4));
    }

    #[test]
    fn asking_for_short_restarts_or_frequent_flushes_turns_long_logs_off() {
        let factor = |flush_interval_ms, given: &[&str]| {
            let mut config = ServerConfig { flush_interval_ms, ..ServerConfig::default() };
            derive(&mut config, 0, |name| given.contains(&name));
            config.flush_log_factor
        };
        assert_eq!([factor(2000, &[]), factor(2000, &["restart_seconds"]), factor(100, &[])], [2, 0, 0]);
        assert_eq!(factor(100, &["restart_seconds", "flush_log_factor"]), 2);
    }

    #[test]
    fn a_directory_that_does_not_exist_yet_has_the_size_of_its_parent() {
        let directory = tempfile::tempdir().unwrap();
        assert!(disk_bytes(directory.path()) > 0);
        assert_eq!(disk_bytes(&directory.path().join("a/b")), disk_bytes(directory.path()));
    }
}
