//! `evershardctl job seek JOB PARTITION OFFSET`.

use std::process::ExitCode;

use clap::Args;
use evershard_proto::v1::SeekStreamRequest;
use serde_json::json;

use crate::cli::{Global, Output};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

/// Set the offset of a partition of the job's stream, to skip events or to train them again.
#[derive(Debug, Args)]
#[command(after_help = "\
A partition can move forward at any time. It can move back only while no live worker holds it.

Examples:
  evershardctl job seek online 3 120551
  evershardctl job seek online clicks-07.jsonl end")]
pub(crate) struct SeekArgs {
    /// The job's name.
    job: String,
    /// The partition, as `job show` lists it.
    partition: String,
    /// The next offset to train, or `end` for the end that `job show` lists.
    #[arg(value_parser = parse_offset)]
    offset: Offset,
}

#[derive(Debug, Clone, Copy)]
enum Offset {
    At(u64),
    End,
}

fn parse_offset(text: &str) -> Result<Offset, &'static str> {
    if text == "end" {
        Ok(Offset::End)
    } else {
        text.parse().map(Offset::At).or(Err("expected a number or `end`"))
    }
}

pub(super) async fn run(global: &Global, args: &SeekArgs) -> Result<ExitCode, CtlError> {
    let connection = Connection::open(global).await?;
    let (job, partition) = (&args.job, &args.partition);
    let stream = super::find(&connection, job).await?.stream;
    let Some(known) = stream.iter().find(|known| known.name == *partition) else {
        let names: Vec<&str> = stream.iter().map(|known| known.name.as_str()).collect();
        let existing = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        return Err(CtlError::Unknown { what: "partition", name: partition.clone(), existing });
    };
    let previous = known.offset;
    let offset = match args.offset {
        Offset::At(offset) => offset,
        Offset::End => known.end.max(previous),
    };
    let request = &SeekStreamRequest { job: job.clone(), partition: partition.clone(), offset };
    connection.call("seek", |node| async move { node.streams().seek_stream(request.clone()).await }).await?;
    match global.output {
        Output::Json => {
            output::json(
                &json!({ "job": job, "partition": partition, "offset": offset, "previous": previous }),
            )?;
        }
        Output::Table => {
            eprintln!("partition {partition} of job {job} moved from offset {previous} to {offset}")
        }
    }
    Ok(ExitCode::SUCCESS)
}
