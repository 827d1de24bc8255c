//! Log lines: to stderr, one a line, filtered by `EVERSHARD_LOG` (default `info`).

use std::io::IsTerminal;

use evershard_process::stderr::Stderr;
use tracing_subscriber::EnvFilter;

use crate::log_names::{PublicNames, filter_for_crates};

/// Starts logging for this process. Called once, by `main`.
pub fn init_logging() {
    let chosen = std::env::var("EVERSHARD_LOG")
        .ok()
        .and_then(|text| EnvFilter::try_new(filter_for_crates(&text)).ok());
    let filter =
        chosen.unwrap_or_else(|| EnvFilter::new("info,openraft=error,h2=warn,hyper=warn,tonic=warn"));
    let is_terminal = std::io::stderr().is_terminal();
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| Stderr)
        .with_ansi(is_terminal)
        // When stderr takes nothing (its disk is full, or its reader is gone), it would be told so by `eprintln!`, and that
        // panics: on whichever thread had something to log.
        .log_internal_errors(false)
        .map_event_format(|format| PublicNames(format.with_ansi(is_terminal)));
    if subscriber.try_init().is_err() {
        // A test harness has set one up before: its own is kept.
        tracing::debug!("logging was set up already");
    }
}
