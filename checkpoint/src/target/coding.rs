//! Encodes and decodes a target's manifests. A large one takes seconds, so it gets a blocking thread: on the runtime it would
//! delay heartbeats and keepalives until connections break.

use bytes::Bytes;

use super::manifests::manifest_path;
use super::{Cause, Target, TargetError};
use crate::manifest::{Content, decode, encode, is_foreign};
use crate::name::CheckpointName;

const INLINE_BYTES_MAX: usize = 1 << 20;
/// About what the entry of a file or a worker takes.
const ENTRY_BYTES: usize = 100;

pub(super) async fn encode_manifest(target: &Target, content: &Content) -> Result<Vec<u8>, TargetError> {
    let (url, path, own) = (target.url.to_string(), manifest_path(&content.name), content.clone());
    let work = move || encode(&own).map_err(|source| TargetError::Manifest { target: url, path, source });
    run(target, &content.name, estimated_bytes(content), work).await
}

pub(super) async fn decode_manifest(
    target: &Target,
    name: &CheckpointName,
    bytes: Bytes,
) -> Result<Content, TargetError> {
    let (url, own, size) = (target.url.to_string(), name.clone(), bytes.len());
    let work = move || {
        decode(&bytes).map_err(|source| match is_foreign(&bytes) {
            true => TargetError::Foreign { target: url, name: own },
            false => TargetError::Manifest { target: url, path: manifest_path(&own), source },
        })
    };
    run(target, name, size, work).await
}

fn estimated_bytes(content: &Content) -> usize {
    let runs: usize = content.shards.iter().flat_map(|shard| &shard.links).map(|link| link.runs.len()).sum();
    let workers = content.jobs.iter().flat_map(|job| &job.workers);
    runs * ENTRY_BYTES
        + workers.map(|worker| ENTRY_BYTES + worker.cursor.len()).sum::<usize>()
        + content.jobs.iter().map(|job| job.data.len() + job.local_states.len()).sum::<usize>()
}

async fn run<T: Send + 'static>(
    target: &Target,
    name: &CheckpointName,
    bytes: usize,
    work: impl FnOnce() -> Result<T, TargetError> + Send + 'static,
) -> Result<T, TargetError> {
    if bytes <= INLINE_BYTES_MAX {
        return work();
    }
    tokio::task::spawn_blocking(work).await.map_err(|error| TargetError::Store {
        target: target.url.to_string(),
        action: "process",
        path: manifest_path(name),
        reason: error.to_string(),
        cause: Cause::Other,
    })?
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::testing::{content_of, directory};

    #[test]
    fn only_a_small_manifest_is_decoded_on_the_runtime() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(1)
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let (_home, target) = directory();
            let content = content_of(&target, "a", 1, Vec::new()).await.unwrap();
            let small = encode_manifest(&target, &content).await.unwrap();
            let large = [small.clone(), vec![b' '; INLINE_BYTES_MAX]].concat();
            let (release, released) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || released.recv());
            assert!(decode_manifest(&target, &content.name, small.into()).now_or_never().is_some());
            let mut decoding = std::pin::pin!(decode_manifest(&target, &content.name, large.into()));
            assert!(decoding.as_mut().now_or_never().is_none(), "the only blocking thread is busy");
            drop(release);
            assert_eq!(decoding.await.unwrap(), content);
        });
    }
}
