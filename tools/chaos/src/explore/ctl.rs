//! Runs the admin tools, and reads the files that `evershardctl` exports.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use safetensors::SafeTensors;
use tokio::time::sleep;

use super::finding::{Outcome, Stop};
use super::model::{BLOCK, Seen, decode};
use crate::error::ChaosError;
use crate::host::Host;

const POLL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Reply {
    pub(super) code: Option<i32>,
    pub(super) stdout: String,
    stderr: String,
}

impl Reply {
    pub(super) fn is_success(&self) -> bool {
        self.code == Some(0)
    }

    /// Everything that it printed, on one line.
    pub(super) fn text(&self) -> String {
        self.stdout.split_whitespace().chain(self.stderr.split_whitespace()).collect::<Vec<&str>>().join(" ")
    }
}

/// One table of an export.
#[derive(Debug, Default)]
pub(super) struct Exported {
    pub(super) rows: Seen,
    pub(super) removed: Vec<u64>,
    /// Update counts by id, in an export with slots.
    pub(super) updates: BTreeMap<u64, u64>,
}

/// Its output passes through unnamed files in `scratch`.
pub(super) async fn run(host: &dyn Host, command: &mut Command, scratch: &Path) -> Outcome<Reply> {
    let run = async {
        let (stdout, stderr) = (tempfile::tempfile_in(scratch)?, tempfile::tempfile_in(scratch)?);
        let mut process = host.spawn(command, [stdout.try_clone()?, stderr.try_clone()?])?;
        let status = loop {
            match process.ended() {
                Some(status) => break status,
                None => sleep(POLL).await,
            }
        };
        let text = |mut file: File| file.rewind().and_then(|()| io::read_to_string(file));
        Ok(Reply { code: status.code(), stdout: text(stdout)?, stderr: text(stderr)? })
    };
    Ok(run.await.map_err(|source| ChaosError::File {
        action: "run",
        path: command.get_program().into(),
        source,
    })?)
}

/// Reads the tables of an export in safetensors format.
pub(super) async fn read_export(path: &Path) -> Outcome<BTreeMap<String, Exported>> {
    let unreadable =
        |error: String| Stop::failed(format_args!("cannot read the export {}: {error}", path.display()));
    let bytes = tokio::fs::read(path).await.map_err(|error| unreadable(error.to_string()))?;
    let file = SafeTensors::deserialize(&bytes).map_err(|error| unreadable(error.to_string()))?;
    let data = |name: &str| file.tensor(name).map(|tensor| tensor.data()).unwrap_or_default();
    let ids =
        |name: &str| data(name).as_chunks().0.iter().map(|id| u64::from_le_bytes(*id)).collect::<Vec<u64>>();
    let mut tables: BTreeMap<String, Exported> = BTreeMap::new();
    for name in file.names() {
        let (table, part) = name.split_once('.').unwrap_or((name, "dense"));
        let exported = tables.entry(table.to_owned()).or_default();
        let ids = match part {
            "vectors" => ids(&format!("{table}.ids")),
            "dense" => (0..(data(name).len() / 4 / BLOCK) as u64).collect(),
            "removed" => {
                exported.removed = ids(name);
                continue;
            }
            "steps" => {
                exported.updates = ids(&format!("{table}.ids")).into_iter().zip(ids(name)).collect();
                continue;
            }
            _ => continue,
        };
        let values: Vec<f32> =
            data(name).as_chunks().0.iter().map(|value| f32::from_le_bytes(*value)).collect();
        add_rows(&mut exported.rows, &ids, &values).map_err(|error| Stop::wrong(table, error))?;
    }
    Ok(tables)
}

/// Decodes rows of equal width into `seen`.
pub(super) fn add_rows(seen: &mut Seen, ids: &[u64], values: &[f32]) -> Result<(), String> {
    let dim = (values.len() / ids.len().max(1)).max(1);
    if values.len() != dim * ids.len() {
        return Err(format!("{} ids come with {} values", ids.len(), values.len()));
    }
    for (id, row) in ids.iter().zip(values.chunks(dim)) {
        if seen.insert(*id, decode(*id, row)?).is_some() {
            return Err(format!("row {id} appears twice"));
        }
    }
    Ok(())
}
