//! The note that tells a reader of a copy which local state belongs to the rows. A copy has no job that it could ask.
//!
//! A run on resident rows lists a state there before its commit, and notes the new clock after it. So a checkpoint can have the
//! note of the wrong clock, and only its job has the right one.

use evershard_proto::namespace::Scope;
use evershard_proto::state_table::{floats_of, is_local_state};
use evershard_proto::v1::LocalStates;
use prost::Message;
use serde::Deserialize;
use serde_json::json;

use crate::manifest::{Content, TableEntry};
use crate::reader::Description;
use crate::target::{Target, TargetError};

/// A job's record of its local state.
#[derive(Deserialize)]
struct Record {
    /// Each state's run, clock, size and digest.
    stored: Vec<(String, u64, u64, String)>,
}

/// The note's row, if this is the state table of a run on resident rows.
pub(super) async fn row_of(
    target: &Target,
    content: &Content,
    table: &TableEntry,
) -> Result<Option<Vec<f32>>, TargetError> {
    let Some((clock, mut record)) = record_of(content, &table.name) else { return Ok(None) };
    let description = Description::read(target, content, &table.name, clock).await?;
    record.stored.retain(|(_, at, ..)| *at == clock);
    let note = json!({ "clock": clock, "stored": record.stored }).to_string();
    Ok(description.filter(Description::has_spans).map(|_| floats_of(note.as_bytes())))
}

/// With the job's clock.
fn record_of(content: &Content, table: &str) -> Option<(u64, Record)> {
    content.jobs.iter().filter(|_| is_local_state(table)).find_map(|job| {
        let states = LocalStates::decode(&job.local_states[..]).ok()?.states;
        let state = states
            .first()
            .filter(|state| Scope::of(&job.name).stored(&state.table).is_some_and(|name| name == table))?;
        Some((job.step, serde_json::from_slice(&state.record).ok()?))
    })
}
