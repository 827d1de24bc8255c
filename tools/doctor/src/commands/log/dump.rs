//! `evershard-doctor log dump DIR`: one line a record, as it is read, so that a log of any size can be looked through.

use std::ops::ControlFlow;
use std::process::ExitCode;

use clap::Args;
use evershard_storage::disk::ReadOnlyDisk;
use evershard_storage::log::{Entry, LogRecord, RecordContent};
use serde::Serialize;

use crate::cli::{Output, Place};
use crate::data_directory::DataDirectory;
use crate::error::DoctorError;
use crate::formats::{committed_in_words, describe, vote_in_words};
use crate::output;

/// Show the log's records, in the order in which they were written.
#[derive(Debug, Args)]
#[command(after_help = "\
Includes overwritten and purged entries that are still in a segment. JSON output is one object per line.

Examples:
  evershard-doctor log dump /data/es --group 3 --from 1200 --limit 20
  evershard-doctor log dump /data/es --entries --output json | jq -r 'select(.kind == \"push\") | .about'")]
pub(crate) struct DumpArgs {
    #[command(flatten)]
    place: Place,
    /// Show only this group; the meta group is 0 [default: all].
    #[arg(long, value_name = "N")]
    group: Option<u64>,
    /// Skip entries before this index.
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    from: u64,
    /// Maximum number of lines to print [default: unlimited].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Show only log entries, omitting votes, commit positions and other records.
    #[arg(long)]
    entries: bool,
}

/// A record, as a line of JSON.
#[derive(Debug, Serialize)]
struct RecordView {
    segment: u64,
    offset: u64,
    /// Null when it is the log's own.
    group: Option<u64>,
    replica: Option<u64>,
    /// Of an entry.
    index: Option<u64>,
    term: Option<u64>,
    /// The leader's clock, of a command.
    time_ms: Option<u64>,
    kind: &'static str,
    about: String,
    /// Behind the end of the log: the next start cuts it off.
    torn: bool,
}

impl RecordView {
    /// `None` of marks, which only matter to recovery.
    fn of(record: &LogRecord) -> Option<Self> {
        let entry =
            |entry: &Entry| (Some(entry.index), Some(entry.term), Some(entry.time_ms).filter(|ms| *ms > 0));
        let nothing = (None, None, None);
        let ((index, term, time_ms), kind, about) = match &record.content {
            RecordContent::Mark { .. } => return None,
            RecordContent::Entry { entry: found, is_moved } => {
                let words = describe(record.key.map_or(0, |key| key.group), found);
                let about = if *is_moved { format!("{} (a copy)", words.about) } else { words.about };
                (entry(found), words.kind, about)
            }
            RecordContent::Vote(vote) => (nothing, "vote", vote_in_words(vote)),
            RecordContent::Committed(committed) => (nothing, "committed", committed_in_words(committed)),
            RecordContent::Truncated { from } => {
                (nothing, "truncated", format!("entries from {from} on are gone"))
            }
            RecordContent::Purged(last) => {
                (nothing, "purged", format!("entries up to {} are gone", last.index))
            }
            RecordContent::Created => (nothing, "created", "the replica is made".to_owned()),
            RecordContent::Destroyed => (nothing, "destroyed", "the replica is forgotten".to_owned()),
            RecordContent::Quarantined { reason, .. } => (nothing, "quarantined", reason.clone()),
            RecordContent::Released => (nothing, "released", "the quarantine is lifted".to_owned()),
            RecordContent::Settled(damage) => (nothing, "damage", damage.clone()),
            RecordContent::Unreadable { entry } => {
                ((*entry, None, None), "UNREADABLE", "checksum mismatch".to_owned())
            }
        };
        Some(RecordView {
            segment: record.segment,
            offset: record.offset,
            group: record.key.map(|key| key.group),
            replica: record.key.map(|key| key.replica),
            index,
            term,
            time_ms,
            kind,
            about,
            torn: record.is_torn,
        })
    }

    /// Columns of a fixed width: nobody knows the longest before the end.
    fn line(&self) -> String {
        let number = output::number;
        let torn = if self.torn { " (torn: cut off by the next start)" } else { "" };
        format!(
            "{:>5} {:>7} {:>10} {:>5}  {:<11} {}{torn}",
            number(self.group),
            number(self.replica),
            number(self.index),
            number(self.term),
            self.kind,
            self.about
        )
    }
}

impl DumpArgs {
    fn wants(&self, view: &RecordView) -> bool {
        self.group.is_none_or(|group| view.group == Some(group))
            && view.index.map_or(!self.entries, |index| index >= self.from)
    }
}

pub(super) fn run(output: Output, args: &DumpArgs) -> Result<ExitCode, DoctorError> {
    let data = DataDirectory::open(&args.place.directory)?;
    let inspection = data.log()?;
    if output == Output::Table {
        let _ = output::line("GROUP REPLICA      INDEX  TERM  KIND        ABOUT")?;
    }
    let (mut lines, mut failed) = (0, None);
    inspection.records(&ReadOnlyDisk, |record| {
        let Some(view) = RecordView::of(&record).filter(|view| args.wants(view)) else {
            return ControlFlow::Continue(());
        };
        let text = match output {
            Output::Json => serde_json::to_string(&view).map_err(std::io::Error::other),
            Output::Table => Ok(view.line()),
        };
        lines += 1;
        match text.map_err(DoctorError::Output).and_then(|text| output::line(&text)) {
            Ok(ControlFlow::Continue(())) if args.limit.is_none_or(|limit| lines < limit) => {
                ControlFlow::Continue(())
            }
            Ok(_) => ControlFlow::Break(()),
            Err(error) => {
                failed = Some(error);
                ControlFlow::Break(())
            }
        }
    })?;
    failed.map_or(Ok(ExitCode::SUCCESS), Err)
}
