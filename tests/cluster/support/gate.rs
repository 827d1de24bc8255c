//! Holding a server at a point of its code for as long as a test likes, while everything else in it goes on.

use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::{Options, eventually};

/// A failpoint that nobody passes while it is closed.
#[derive(Debug)]
pub(crate) struct Gate {
    point: &'static str,
    file: PathBuf,
}

impl Gate {
    /// An open one, that `home` has a file for.
    pub(crate) fn new(home: &Path, point: &'static str) -> Self {
        Gate { point, file: home.join(point.replace("::", "-")) }
    }

    /// What servers have in their environment that are to be held by these.
    pub(crate) fn environment(gates: &[&Gate]) -> (String, String) {
        let held = |gate: &&Gate| format!("{}=hang@{}", gate.point, gate.file.display());
        let settings: Vec<String> = gates.iter().map(held).collect();
        ("EVERSHARD_FAILPOINTS".to_owned(), settings.join(";"))
    }

    pub(crate) fn close(&self) {
        // A node that was killed at the gate has left it.
        let _absent = std::fs::remove_file(self.waits());
        std::fs::write(&self.file, b"").unwrap();
    }

    pub(crate) fn open(&self) {
        std::fs::remove_file(&self.file).unwrap();
    }

    fn waits(&self) -> PathBuf {
        format!("{}.waits", self.file.display()).into()
    }

    /// Waits until somebody waits at it.
    pub(crate) async fn reached(&self) {
        let waits = self.waits();
        eventually(self.point, || async {
            if waits.exists() { Ok(()) } else { Err("nobody came to it".to_owned()) }
        })
        .await;
    }
}

/// Options under which no snapshot finishes, and the folder that must be kept for that.
pub(crate) fn without_snapshots(options: Options, others: &[&Gate]) -> (Options, TempDir) {
    let home = tempfile::tempdir().unwrap();
    let gate = Gate::new(home.path(), "snapshot::mid_stream");
    gate.close();
    let environment = vec![Gate::environment(&[&[&gate], others].concat())];
    let options = options.arg("--log-retain-bytes", "64KiB").arg("--flush-interval-ms", 100);
    (Options { environment, ..options }, home)
}
