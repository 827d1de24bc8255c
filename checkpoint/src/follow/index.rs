//! The note that tells a reader of a copy which local state belongs to the rows. A copy has no job that it could ask.
//!
//! A run on resident rows lists a state there before its commit, and notes the new clock after it. So a checkpoint can have the
//! note of the wrong clock, and only its job has the right one.

use evershard_proto::state_table::floats_of;
use serde_json::json;

use crate::manifest::{Content, TableEntry};
use crate::reader::Description;
use crate::reader::record::{Record, job_of};
use crate::target::{Target, TargetError};

/// The note's row, if this is the state table of a run on resident rows.
pub(super) async fn row_of(
    target: &Target,
    content: &Content,
    table: &TableEntry,
) -> Result<Option<Vec<f32>>, TargetError> {
    let Some(job) = job_of(content, &table.name) else { return Ok(None) };
    let Some(mut record) = Record::of(job) else { return Ok(None) };
    let clock = job.step;
    let description = Description::read(target, content, &table.name, clock).await?;
    record.stored.retain(|(_, at, ..)| *at == clock);
    let note = json!({ "clock": clock, "stored": record.stored }).to_string();
    Ok(description.filter(Description::has_spans).map(|_| floats_of(note.as_bytes())))
}
