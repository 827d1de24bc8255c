//! Runs `evershardctl`, and reads the files that it exports.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use evershard_cli::launch::tie_to_this_thread;
use safetensors::SafeTensors;
use tokio::process::Command;

use super::finding::{Outcome, Stop};
use super::model::{BLOCK, Seen, decode};
use crate::error::ChaosError;

#[derive(Debug, Clone)]
pub(super) struct Ctl {
    pub(super) program: PathBuf,
}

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
}

impl Ctl {
    pub(super) async fn run(&self, endpoints: &str, words: &[&str]) -> Outcome<Reply> {
        let mut command = Command::new(&self.program);
        // The user's contexts and credentials are for other clusters.
        command
            .env_clear()
            .args(["--endpoints", endpoints])
            .args(words)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        tie_to_this_thread(command.as_std_mut());
        let failed = |source| ChaosError::File { action: "run", path: self.program.clone(), source };
        let output = command.output().await.map_err(failed)?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(Reply { code: output.status.code(), stdout: text(&output.stdout), stderr: text(&output.stderr) })
    }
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
    for (id, row) in ids.iter().zip(values.chunks(dim)) {
        if seen.insert(*id, decode(*id, row)?).is_some() {
            return Err(format!("row {id} appears twice"));
        }
    }
    Ok(())
}
