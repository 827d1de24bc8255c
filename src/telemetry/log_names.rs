//! The names of the server's modules in log lines and filters. They do not depend on how it is divided into crates.
//!
//! Users see and write `evershard_server::shard::flush`, for the module that the compiler calls `evershard_shard::flush`.

use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

const ROOT: &str = "evershard_server";

/// Each crate, and those of its modules that filters written for 0.1 name without it.
const CRATES: [(&str, &str); 9] = [
    ("api", "access dashboard gateway service"),
    ("config", ""),
    ("control", "backup catalog job membership placement scrub"),
    ("meta", ""),
    ("model", ""),
    ("node", "disk group peer replica"),
    ("process", "failpoints open_files vital_threads"),
    ("shard", "apply checkpoint eviction flush ingest memory read state"),
    ("telemetry", ""),
];

/// Adds to a user's filter what makes it match the crates.
pub(crate) fn filter_for_crates(filter: &str) -> String {
    let mut filter = filter.to_owned();
    for (name, modules) in CRATES {
        for module in modules.split_whitespace() {
            filter = filter.replace(&format!("{ROOT}::{module}"), &format!("{ROOT}::{name}::{module}"));
        }
    }
    let mut directives: Vec<(&str, &str)> = filter
        .split(',')
        .map(|directive| directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len())))
        .collect();
    // Two targets can become one, and then the later directive counts. It must be the more specific one.
    directives.sort_by_key(|(target, _)| target.len());
    let mut added = String::new();
    for (target, rest) in directives.into_iter().filter(|(target, _)| !target.is_empty()) {
        for (name, _) in CRATES {
            // A target matches every module whose name starts with it.
            let public = format!("{ROOT}::{name}");
            if let Some(module) = target.strip_prefix(&public).or(public.starts_with(target).then_some("")) {
                added += &format!(",evershard_{name}{module}{rest}");
            }
        }
    }
    filter + &added
}

fn public_name(target: &str) -> Option<String> {
    let path = target.strip_prefix("evershard_")?;
    let name = path.split("::").next()?;
    CRATES.iter().any(|(known, _)| *known == name).then(|| format!("{ROOT}::{path}"))
}

/// A line format, with the names that users know.
pub(crate) struct PublicNames<F>(pub(crate) F);

impl<S, N, F> FormatEvent<S, N> for PublicNames<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> std::fmt::Result {
        let target = event.metadata().target();
        let Some(public) = public_name(target) else { return self.0.format_event(context, writer, event) };
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        writer.write_str(&line.replacen(target, &public, 1))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek};
    use std::sync::Arc;

    use super::*;

    /// The names of the modules whose debug messages pass the filter.
    fn logged(filter: &str) -> Vec<String> {
        let mut file = Arc::new(tempfile::tempfile().expect("a file"));
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter(filter_for_crates(filter))
            .with_writer(file.clone())
            .with_ansi(false)
            .without_time()
            .with_level(false)
            .map_event_format(PublicNames);
        tracing::subscriber::with_default(subscriber.finish(), || {
            tracing::debug!(target: "evershard_shard::flush", "evershard_shard::flush");
            tracing::debug!(target: "evershard_control::job", "");
            tracing::debug!(target: "evershard_server::server", "");
            tracing::debug!(target: "evershard_raft::group", "");
        });
        let mut text = String::new();
        file.rewind().and_then(|()| file.read_to_string(&mut text)).expect("text");
        assert!(
            !text.contains("shard::flush") || text.contains(": evershard_shard::flush"),
            "a message changed"
        );
        text.lines().map(|line| line.split_once(": ").expect("a name").0.trim().to_owned()).collect()
    }

    #[test]
    fn filters_and_lines_name_the_modules_as_in_every_release() {
        let [flush, job, server] =
            ["shard::flush", "control::job", "server"].map(|path| format!("{ROOT}::{path}"));
        let [flush, job, server, raft] = [flush.as_str(), &job, &server, "evershard_raft::group"];
        for (filter, expected) in [
            ("info", vec![]),
            ("debug", vec![flush, job, server, raft]),
            ("info,evershard=debug", vec![flush, job, server, raft]),
            ("evershard=debug,evershard_raft=off,evershard_server::control=off", vec![flush, server]),
            ("info,evershard_server=debug", vec![flush, job, server]),
            ("evershard_server", vec![flush, job, server]),
            ("evershard_server::control=debug", vec![job]),
            ("evershard_server::s=debug", vec![flush, server]),
            ("warn,evershard_server::shard::flush=debug", vec![flush]),
            ("warn,evershard_server::flush=debug", vec![flush]),
            ("evershard_server::shard=off,evershard_server=debug", vec![job, server]),
            ("debug,evershard_server=off,evershard_server::job=debug", vec![job, raft]),
        ] {
            assert_eq!(logged(filter), expected, "{filter}");
        }
    }

    #[test]
    fn every_crate_of_the_server_is_listed() {
        let source = evershard_formats::golden::repository().join("src").read_dir().expect("a folder");
        let crates = source.flatten().filter(|entry| entry.path().join("Cargo.toml").exists());
        let mut names: Vec<_> = crates.map(|entry| entry.file_name()).collect();
        names.sort();
        assert_eq!(names, CRATES.map(|(name, _)| name));
    }
}
