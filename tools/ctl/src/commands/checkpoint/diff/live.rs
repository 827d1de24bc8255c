//! The cluster's present state, as a temporary checkpoint. That makes it consistent while training continues.
//!
//! It is in a folder of its own, so that no serving copy follows it, and no rewind or retention rule counts it.

use std::future::pending;
use std::ops::ControlFlow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use evershard::retry::call_id;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::prune::remove;
use evershard_checkpoint::target::{Target, TargetError};
use evershard_proto::v1::CreateCheckpointRequest;
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::Global;
use crate::commands::checkpoint::{create, open, patience};
use crate::error::CtlError;

const FOLDER: &str = "comparing";
const PREFIX: &str = "live-";
/// The checkpoint of a killed command is deleted by a later one, once it is this old.
const ABANDONED_AFTER: Duration = Duration::from_hours(24);

#[derive(Debug, Clone)]
pub(super) struct Temporary {
    global: Global,
    url: String,
    name: CheckpointName,
}

impl Temporary {
    pub(super) fn plan(global: &Global, url: &str) -> Result<Self, CtlError> {
        Target::check_url(url)?;
        let name = format!("{PREFIX}{:016x}", call_id()).parse::<CheckpointName>();
        Ok(Temporary {
            global: global.clone(),
            url: format!("{}/{FOLDER}", url.trim_end_matches('/')),
            name: name.map_err(|error| CtlError::Usage { what: error.to_string() })?,
        })
    }

    pub(super) async fn create(&self) -> Result<(Target, CheckpointName), CtlError> {
        let request = CreateCheckpointRequest {
            url: self.url.clone(),
            name: self.name.to_string(),
            nonce: call_id(),
            ..CreateCheckpointRequest::default()
        };
        create::take(&self.global, &request).await?;
        Ok((self.target()?, self.name.clone()))
    }

    pub(super) fn target(&self) -> Result<Target, CtlError> {
        open(&self.global, &self.url)
    }

    /// A failure is only a warning, because it does not change the report.
    pub(super) async fn remove(self) {
        // Without the folder, nothing was written.
        let Ok(target) = self.target() else { return };
        let removed = tokio::select! {
            removed = self.remove_from(&target) => removed.map_err(|error| error.to_string()),
            () = interrupted() => Err("interrupted".to_owned()),
        };
        if let Err(reason) = removed {
            eprintln!(
                "warning: the temporary checkpoint {} may remain in {} ({reason}): remove it with `evershardctl checkpoint delete`",
                self.name,
                target.url()
            );
        }
    }

    async fn remove_from(&self, target: &Target) -> Result<(), TargetError> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut listed = patience::within(&self.global, target, "manifests", target.list()).await?;
        listed.retain(|one| {
            let is_abandoned = now.saturating_sub(Duration::from_millis(one.created_ms)) > ABANDONED_AFTER;
            one.name == self.name || (is_abandoned && one.name.as_str().starts_with(PREFIX))
        });
        let names = Vec::from_iter(listed.into_iter().map(|one| one.name));
        remove(target, &names, |_| ControlFlow::Continue(())).await.map(drop)
    }
}

/// Ends at Ctrl-C or SIGTERM.
pub(super) async fn interrupted() {
    let receive = async |kind| match signal(kind) {
        Ok(mut signals) => signals.recv().await,
        Err(_) => pending().await,
    };
    tokio::select! {
        _ = receive(SignalKind::interrupt()) => {}
        _ = receive(SignalKind::terminate()) => {}
    }
}
