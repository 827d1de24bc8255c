//! Checkpoints of a test's cluster: where they are, creating and restoring them, what is in them.

use std::collections::BTreeMap;

use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::reader::{Batch, Selection, TableRows};
use evershard_checkpoint::target::{Target, TargetOptions};
use evershard_checkpoint::verify::verify;
use evershard_proto::key::id_of;
use evershard_proto::v1::checkpoint_service_client::CheckpointServiceClient;
use evershard_proto::v1::create_checkpoint_event::Event;
use evershard_proto::v1::{
    CheckpointDone, CreateCheckpointRequest, ReplayCheckpointRequest, ReplayDone, RestoreCheckpointRequest,
    RestoreDone, RestorePlan, replay_checkpoint_event, restore_checkpoint_event,
};
use evershard_test_bucket::TestBucket;
use tempfile::TempDir;
use tokio::time::timeout;

use super::{Cluster, PATIENCE};

/// A target in a directory of its own.
pub(crate) struct Place {
    pub(crate) home: TempDir,
    pub(crate) url: String,
    pub(crate) target: Target,
}

impl Place {
    pub(crate) fn new() -> Self {
        let home = TempDir::new().unwrap();
        let url = format!("file://{}", home.path().join("ckpt").display());
        let target = Target::create(&url).unwrap();
        Place { home, url, target }
    }

    /// In a bucket that the nodes know by their environment.
    pub(crate) fn in_bucket(bucket: &TestBucket) -> Self {
        let url = bucket.url("model");
        let target = Target::open_in(&url, TargetOptions::default(), &bucket.environment()).unwrap();
        Place { home: TempDir::new().unwrap(), url, target }
    }

    pub(crate) fn request(&self, name: &str) -> CreateCheckpointRequest {
        CreateCheckpointRequest { url: self.url.clone(), name: name.into(), ..Default::default() }
    }

    pub(crate) async fn create(
        &self,
        cluster: &Cluster,
        node: u64,
        name: &str,
    ) -> Result<CheckpointDone, tonic::Status> {
        create(cluster, node, self.request(name)).await
    }

    /// How many files a folder of the target holds.
    pub(crate) fn files(&self, folder: &str) -> usize {
        std::fs::read_dir(self.home.path().join("ckpt").join(folder)).map_or(0, Iterator::count)
    }

    /// The manifest, of a checkpoint that is whole.
    pub(crate) async fn content(&self, name: &str) -> Content {
        let content = self.target.get_manifest(&name.parse().unwrap()).await.unwrap();
        let verified = verify(&self.target, &content, |_| ()).await;
        assert!(verified.is_whole(), "{:?}", verified.problems);
        content
    }

    /// Ids and the first weight of their rows.
    pub(crate) async fn rows(&self, name: &str, table: &str) -> BTreeMap<u64, f32> {
        let content = self.content(name).await;
        let number = content.tables.iter().find(|entry| entry.name == table).unwrap().number;
        let mut rows = TableRows::new(&self.target, &content, number, Selection::live());
        let (mut batch, mut found) = (Batch::default(), BTreeMap::new());
        while rows.next_batch(&mut batch).await.unwrap() {
            for row in batch.rows() {
                assert!(
                    row.values[..row.weights].iter().all(|value| *value == row.values[0]),
                    "broken promise: a torn row"
                );
                found.insert(id_of(number, row.key), row.values[0]);
            }
        }
        found
    }
}

pub(crate) async fn create(
    cluster: &Cluster,
    node: u64,
    request: CreateCheckpointRequest,
) -> Result<CheckpointDone, tonic::Status> {
    let mut client = CheckpointServiceClient::new(cluster.channel(node));
    let created = async {
        let mut events = client.create_checkpoint(request).await?.into_inner();
        loop {
            match events.message().await?.expect("done, or an error").event.expect("of this build") {
                Event::Done(done) => return Ok(done),
                Event::Held(_) | Event::Cut(_) | Event::Progress(_) => {}
            }
        }
    };
    timeout(PATIENCE, created).await.expect("a hang")
}

/// Takes a checkpoint to a later point.
pub(crate) async fn replay(
    cluster: &Cluster,
    node: u64,
    request: ReplayCheckpointRequest,
) -> Result<ReplayDone, tonic::Status> {
    use replay_checkpoint_event::Event;
    let mut client = CheckpointServiceClient::new(cluster.channel(node));
    let replayed = async {
        let mut events = client.replay_checkpoint(request).await?.into_inner();
        loop {
            match events.message().await?.expect("done, or an error").event.expect("of this build") {
                Event::Done(done) => return Ok(done),
                Event::Progress(_) => {}
            }
        }
    };
    timeout(2 * PATIENCE, replayed).await.expect("a hang")
}

/// Restores, and gives what was planned and what was done; nothing of the latter of a dry run.
pub(crate) async fn restore(
    cluster: &Cluster,
    node: u64,
    request: RestoreCheckpointRequest,
) -> Result<(RestorePlan, Option<RestoreDone>), tonic::Status> {
    use restore_checkpoint_event::Event;
    let mut client = CheckpointServiceClient::new(cluster.channel(node));
    let restored = async {
        let mut events = client.restore_checkpoint(request).await?.into_inner();
        let mut planned = None;
        while let Some(event) = events.message().await? {
            match event.event.expect("of this build") {
                Event::Plan(plan) => planned = Some(plan),
                Event::Done(done) => return Ok((planned.expect("planned first"), Some(done))),
                Event::Progress(_) | Event::Committed(_) | Event::Rewind(_) => {}
            }
        }
        Ok((planned.expect("planned, or an error"), None))
    };
    timeout(PATIENCE, restored).await.expect("a hang")
}
