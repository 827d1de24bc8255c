//! A channel is a list of moves, `channels/<name>/<number>.json`, of which the last counts.
//!
//! Each file is created only if it does not exist. So of two moves from the same place, one fails.

use serde::{Deserialize, Serialize};

use super::ReleaseError;
use crate::name::CheckpointName;
use crate::target::{Target, TargetError};

const FOLDER: &str = "channels";
const BYTES_MAX: u64 = 1 << 16;

/// One change of a channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// Where it points from then on. `None` if it was removed.
    pub release: Option<CheckpointName>,
    /// The run of that release.
    pub run: String,
    /// In milliseconds since 1970.
    pub moved_ms: u64,
    /// Random, so that the writer can recognize its own file.
    nonce: String,
}

/// A channel as it was last read.
#[derive(Debug, Clone)]
pub struct Channel {
    /// It follows the rule for the names of checkpoints.
    pub name: CheckpointName,
    /// Oldest first.
    pub moves: Vec<Move>,
}

pub(super) fn parse(bytes: &[u8]) -> Option<Move> {
    serde_json::from_slice(bytes).ok()
}

impl Channel {
    /// One of which nothing was read yet.
    #[must_use]
    pub fn new(name: CheckpointName) -> Self {
        Channel { name, moves: Vec::new() }
    }

    /// All that point to a release.
    ///
    /// # Errors
    /// A move is damaged, or the store fails.
    pub async fn all(target: &Target) -> Result<Vec<Self>, TargetError> {
        let mut names = target.folders_in(FOLDER).await?;
        names.sort_unstable();
        let mut all = Vec::from_iter(names.iter().filter_map(|name| name.parse().ok()).map(Channel::new));
        for channel in &mut all {
            channel.refresh(target).await?;
        }
        all.retain(|channel| channel.release().is_some());
        Ok(all)
    }

    /// Where it points.
    #[must_use]
    pub fn release(&self) -> Option<&CheckpointName> {
        self.moves.last()?.release.as_ref()
    }

    /// Reads the moves that are new. If there is none, that is one request.
    ///
    /// # Errors
    /// A move is damaged, or the store fails.
    pub async fn refresh(&mut self, target: &Target) -> Result<(), TargetError> {
        loop {
            let path = format!("{}/{}", self.folder(), self.next_file());
            let Some(bytes) = target.read_document(&path, BYTES_MAX).await? else { return Ok(()) };
            self.moves.push(parse(&bytes).ok_or_else(|| target.damaged(&path, "format"))?);
        }
    }

    /// Moves it from `expected` to `release`. `None` stands for a channel that does not exist. If it is at `release`, nothing changes.
    ///
    /// # Errors
    /// It is elsewhere; `release` is none, or is of another run; or the target fails.
    pub async fn set(
        &mut self,
        target: &Target,
        expected: Option<&CheckpointName>,
        release: Option<&CheckpointName>,
    ) -> Result<(), ReleaseError> {
        let mut run = String::new();
        if let Some(name) = release {
            let found = target.get_manifest(name).await?.release;
            let why = || {
                format!("{name} is a checkpoint, and no release: make one with `evershardctl release create`")
            };
            run = found.ok_or_else(|| ReleaseError::Refused(why()))?.run;
        }
        self.refresh(target).await?;
        if self.release() == expected && self.release() != release {
            if let Some(last) =
                self.moves.last().filter(|last| expected.and(release).is_some() && last.run != run)
            {
                return Err(ReleaseError::Refused(format!(
                    "channel {} serves the tables of run {:?}, not those of {run:?}: promote that run, and release it then",
                    self.name, last.run
                )));
            }
            let moved_ms = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
            let nonce = uuid::Uuid::new_v4().simple().to_string();
            let new = Move { release: release.cloned(), run, moved_ms, nonce };
            let bytes = serde_json::json!(new).to_string().into();
            if target.create_document(&self.folder(), &self.next_file(), bytes).await? {
                self.moves.push(new);
                return Ok(());
            }
            self.refresh(target).await?;
        }
        if self.release() == release {
            return Ok(());
        }
        let channel = self.name.clone();
        Err(ReleaseError::Moved { channel, found: self.release().cloned(), expected: expected.cloned() })
    }

    fn folder(&self) -> String {
        format!("{FOLDER}/{}", self.name)
    }

    fn next_file(&self) -> String {
        format!("{:010}.json", self.moves.len())
    }
}
