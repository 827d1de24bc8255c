//! Log lines: to stderr, one a line, filtered by `EVERSHARD_LOG` (default `info`).

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;

use crate::process::stderr::Stderr;

/// Filters written for 0.1 name these modules without their group.
const GROUPS: [(&str, &str); 5] = [
    ("api", "access dashboard gateway service"),
    ("control", "backup catalog job membership placement scrub"),
    ("node", "disk group peer replica"),
    ("process", "failpoints open_files vital_threads"),
    ("shard", "apply checkpoint eviction flush ingest memory read state"),
];

fn with_groups(mut filter: String) -> String {
    for (group, modules) in GROUPS {
        for module in modules.split(' ') {
            filter = filter.replace(
                &format!("evershard_server::{module}"),
                &format!("evershard_server::{group}::{module}"),
            );
        }
    }
    filter
}

/// Starts logging for this process. Called once, by `main`.
pub fn init_logging() {
    let chosen =
        std::env::var("EVERSHARD_LOG").ok().and_then(|text| EnvFilter::try_new(with_groups(text)).ok());
    let filter =
        chosen.unwrap_or_else(|| EnvFilter::new("info,openraft=error,h2=warn,hyper=warn,tonic=warn"));
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| Stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(true)
        // When stderr takes nothing (its disk is full, or its reader is gone), it would be told so by `eprintln!`, and that
        // panics: on whichever thread had something to log.
        .log_internal_errors(false);
    if subscriber.try_init().is_err() {
        // A test harness has set one up before: its own is kept.
        tracing::debug!("logging was set up already");
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_filter_names_a_module_with_or_without_its_group() {
        for path in ["flush", "shard::flush"] {
            let filter = super::with_groups(format!("warn,evershard_server::{path}=debug"));
            assert_eq!(filter, "warn,evershard_server::shard::flush=debug");
        }
    }
}
