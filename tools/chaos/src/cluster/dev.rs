//! A cluster that somebody else runs with `evershard dev`: its parent is asked, as an operator would ask it.

use std::path::{Path, PathBuf};

use evershard_security::{Authority, Credentials};
use tokio::process::Command;

use crate::error::ChaosError;

/// Its directory, and the program that knows how to talk to its parent.
#[derive(Debug)]
pub(super) struct DevCluster {
    program: PathBuf,
    dir: PathBuf,
    /// As its `endpoints` file had them at the start.
    pub(super) endpoints: String,
}

impl DevCluster {
    /// The cluster that wrote `endpoints`.
    pub(super) fn of(endpoints: &Path, program: &Path) -> Result<Self, ChaosError> {
        let text = std::fs::read_to_string(endpoints).map_err(|source| ChaosError::File {
            action: "read",
            path: endpoints.to_path_buf(),
            source,
        })?;
        let dir = match endpoints.parent() {
            Some(dir) if !dir.as_os_str().is_empty() => dir.to_path_buf(),
            _ => PathBuf::from("."),
        };
        Ok(DevCluster { program: program.to_path_buf(), dir, endpoints: text.trim().to_owned() })
    }

    /// `start-node`, `stop-node` or `kill-node`.
    pub(super) async fn order(&self, verb: &str, node: u64) -> Result<(), ChaosError> {
        let mut command = Command::new(&self.program);
        command.arg("dev").arg("--dir").arg(&self.dir).args([verb, &node.to_string()]);
        let output = command.output().await.map_err(|source| ChaosError::Program {
            action: "run",
            program: self.program.clone(),
            source,
        })?;
        if output.status.success() {
            return Ok(());
        }
        let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        Err(ChaosError::Dev { command: format!("{verb} {node}"), message })
    }

    /// From the environment, or else the cluster's admin token.
    pub(super) fn credentials(&self) -> Credentials {
        let exported = Credentials::from_env();
        let is_secured = self.endpoints.starts_with("https://");
        if is_secured && exported.ca_file.is_none() {
            Authority::at(self.dir.join("certs")).credentials("admin")
        } else {
            exported
        }
    }

    pub(super) fn data(&self, node: u64) -> PathBuf {
        self.dir.join(format!("node-{node}/data"))
    }

    /// The process id of a node. The file goes with the process.
    pub(super) fn process(&self, node: u64) -> Option<u32> {
        let text = std::fs::read_to_string(self.dir.join(format!("node-{node}/pid"))).ok()?;
        text.trim().parse().ok()
    }
}
