//! Small files that are read and written whole: the records of forgotten ids, and the moves of channels.

use bytes::Bytes;

use super::coding::encode_manifest;
use super::directory::{sync_folder, sync_folders};
use super::manifests::manifest_path;
use super::put::{create, is_there, write};
use super::{Cause, Target, TargetError};
use crate::manifest::Content;

impl Target {
    /// Whether it has a checkpoint, or one is being written.
    ///
    /// # Errors
    /// The store fails.
    pub async fn is_in_use(&self) -> Result<bool, TargetError> {
        Ok(!self.listed("writing").await?.is_empty() || !self.listed("manifests").await?.is_empty())
    }

    /// The names of the files directly in a folder.
    pub(crate) async fn names_in(&self, folder: &str) -> Result<Vec<String>, TargetError> {
        Ok(self.listed(folder).await?.into_iter().map(|(name, _)| name).collect())
    }

    pub(crate) async fn folders_in(&self, folder: &str) -> Result<Vec<String>, TargetError> {
        self.folders(folder).await
    }

    /// `None` if there is no such file.
    pub(crate) async fn read_document(
        &self,
        path: &str,
        bytes_max: u64,
    ) -> Result<Option<Bytes>, TargetError> {
        match self.read_whole(path, bytes_max).await {
            Ok(read) => read.map(Some).map_err(|_| self.damaged(path, "length")),
            Err(failure) if failure.cause == Cause::NotFound => Ok(None),
            Err(failure) => Err(self.error("read", path, failure)),
        }
    }

    /// Writes a file durably, unless it exists. Returns whether it has these bytes then.
    pub(crate) async fn create_document(
        &self,
        folder: &str,
        name: &str,
        bytes: Bytes,
    ) -> Result<bool, TargetError> {
        let path = format!("{folder}/{name}");
        let mut is_own = true;
        if let Err(failure) = create(self, &path, &bytes).await {
            // A bucket may have created it, and lost its reply.
            let found = is_there(self, &path, &bytes).await.ok().flatten();
            is_own = found.ok_or_else(|| self.store_error("write", &path, failure))?;
        }
        sync_folders(self, folder).await?;
        Ok(is_own)
    }

    /// Replaces a manifest atomically. The caller has a marker, so that no prune takes the files.
    pub(crate) async fn replace_manifest(&self, content: &Content) -> Result<(), TargetError> {
        let bytes = encode_manifest(self, content).await?;
        self.look_at_all(content).await?;
        sync_folder(self, "files").await?;
        write(self, &manifest_path(&content.name), &bytes.into()).await?;
        sync_folder(self, "manifests").await
    }

    pub(crate) fn damaged(&self, path: &str, what: &'static str) -> TargetError {
        TargetError::Damaged { target: self.url.to_string(), path: path.to_owned(), what }
    }
}
