//! Reads which tables a run had trained at a checkpoint, from the description in the table of its local state.

use evershard_proto::key::key_of;
use evershard_proto::state_table::{Note, bytes_of};
use serde::Deserialize;

use super::{Batch, Selection, TableRows};
use crate::manifest::Content;
use crate::target::{Target, TargetError};

#[derive(Default, Deserialize)]
struct Description {
    tables: Vec<String>,
    #[serde(default)]
    read_only: Vec<String>,
}

/// The tables that go back with the run whose state is in `state_table`. Empty if the checkpoint has no description of it, as
/// those of release 0.4.0.
///
/// # Errors
/// A file is missing or damaged, or the store fails.
pub async fn trained_tables(
    target: &Target,
    content: &Content,
    state_table: &str,
) -> Result<Vec<String>, TargetError> {
    let Some(table) = content.tables.iter().find(|table| table.name == state_table) else {
        return Ok(Vec::new());
    };
    let mut text = Vec::<u8>::new();
    let mut batch = Batch::default();
    for id in Note::Description.ids() {
        let key = key_of(table.number, id);
        let selection = Selection { keys: key..=key, counting: false };
        TableRows::new(target, content, table.number, selection).next_batch(&mut batch).await?;
        let Some(row) = batch.row(0) else { break };
        text.extend(bytes_of(&row.values[..row.weights]));
        if text.last() == Some(&0) {
            break;
        }
    }
    text.retain(|byte| *byte != 0);
    let Description { mut tables, read_only } = serde_json::from_slice(&text).unwrap_or_default();
    tables.retain(|table| !read_only.contains(table));
    Ok(tables)
}
