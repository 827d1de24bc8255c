//! A shard's checkpoints, with merges, splits, clears and prunes, against a copy that is interrupted.

use std::collections::{BTreeMap, BTreeSet};

use evershard_formats::damaged;
use evershard_proto::key::key_of;
use proptest::prelude::*;

use super::*;
use crate::manifest::{Link, LinkKind, ShardEntry};
use crate::merge::merge;
use crate::run::{RowHead, RunWriter};
use crate::testing::{SHAPE, TABLE, content_of, directory};
use crate::verify::verify;

/// A shard, and its last checkpoint.
pub(crate) struct Source {
    target: Target,
    pub(crate) content: Content,
    /// By key: the version, and the value unless it was removed.
    records: BTreeMap<u64, (u64, Option<f32>)>,
    index: u64,
    floors: BTreeMap<u32, u64>,
}

impl Source {
    pub(crate) async fn new(target: &Target) -> Self {
        let content = content_of(target, "c0", 0, Vec::new()).await.unwrap();
        Source {
            target: target.clone(),
            content,
            records: BTreeMap::new(),
            index: 10,
            floors: BTreeMap::new(),
        }
    }

    fn shard(&mut self) -> &mut ShardEntry {
        &mut self.content.shards[0]
    }

    pub(crate) fn rows(&self) -> BTreeMap<u64, f32> {
        self.records.iter().filter_map(|(key, (_, value))| Some((id_of(TABLE, *key), (*value)?))).collect()
    }

    pub(crate) fn write(&mut self, id: u64, value: Option<f32>) {
        self.index += 1;
        self.records.insert(key_of(TABLE, id), (self.index, value));
    }

    /// The half has all keys. Its log starts again, and it has marked what changed since the last checkpoint.
    pub(crate) fn split(&mut self) {
        let (group, cut) = (self.shard().group, self.shard().cut);
        self.shard().links.iter_mut().for_each(|link| link.group = link.group.or(Some(group)));
        (self.shard().group, self.shard().cut, self.index) = (group + 1, 1, 2);
        self.records.values_mut().for_each(|(version, _)| *version = if *version > cut { 2 } else { 0 });
    }

    /// Merges the last `count` links, as far as they can be.
    pub(crate) async fn merge(&mut self, count: usize) {
        let (target, shard) = (self.target.clone(), self.shard());
        let start = shard.links.len().saturating_sub(count);
        let links = shard.links[start..].to_vec();
        if start == 0 || links.iter().all(|link| link.group == links[0].group) {
            let part = ShardEntry { links, ..shard.clone() };
            let merged = merge(&target, &part, &BTreeSet::from([TABLE]), || ()).await.unwrap();
            shard.links.splice(start.., merged.map(|(link, _)| link));
        }
    }

    pub(crate) async fn checkpoint(&mut self) -> Arc<Content> {
        let (above, mut runs) = (self.shard().cut, Vec::new());
        let changed = Vec::from_iter(self.records.iter().filter(|(_, (version, _))| *version > above));
        for some in changed.chunks(3) {
            let mut run = RunWriter::new(TABLE, SHAPE).unwrap();
            for (key, (version, value)) in some {
                let flags = if value.is_some() { 0 } else { RowHead::TOMBSTONE };
                let floats = value.map_or(Vec::new(), |value| vec![value; 3]);
                run.push(**key, RowHead { version: *version, steps: 0, flags }, &floats).unwrap();
            }
            runs.push(self.target.put_run(&run.finish().unwrap()).await.unwrap());
        }
        self.index += 1;
        let (cut, floors) = (self.index, std::mem::take(&mut self.floors));
        self.shard().links.push(Link { kind: LinkKind::Delta, cut, runs, floors, group: None });
        self.shard().cut = cut;
        self.content.tables[0].rows = self.rows().len() as u64;
        self.content.created_ms += 1;
        self.content.name = format!("c{}", self.content.created_ms).parse().unwrap();
        self.content.bytes_total = self.content.sum_of_bytes();
        let verified = verify(&self.target, &self.content, |_| ()).await;
        self.content.tables[0].digest.clone_from(&verified.tables[0].digest);
        self.target.finish(&self.content).await.unwrap();
        Arc::new(self.content.clone())
    }
}

#[derive(Default)]
pub(crate) struct Copy {
    pub(crate) rows: BTreeMap<u64, f32>,
    saved: String,
    /// Of the last pass.
    pub(crate) is_whole: bool,
    pub(crate) received: usize,
    /// It fails after its rows, and before its token.
    pub(crate) is_interrupted: bool,
}

impl Copy {
    pub(crate) async fn follow(
        &mut self,
        feed: &mut Feed,
        content: &Arc<Content>,
    ) -> Result<bool, Option<TargetError>> {
        let mut token = self.saved.parse().unwrap_or_default();
        feed.advance(&mut token, content, self).await?;
        Ok(token.is_at(content))
    }
}

impl Sink for Copy {
    type Error = Option<TargetError>;
    const WITH_STATE: bool = false;

    async fn save(&mut self, token: &Token, _: &Content) -> Result<(), Self::Error> {
        self.saved = token.to_string();
        Ok(())
    }

    async fn drop_table(&mut self, _: &str) -> Result<(), Self::Error> {
        self.rows.clear();
        Ok(())
    }

    async fn begin(&mut self, _: u32, _: TableDefinition, is_whole: bool) -> Result<(), Self::Error> {
        (self.is_whole, self.received) = (is_whole, 0);
        self.rows.retain(|_, _| !is_whole);
        Ok(())
    }

    async fn apply(&mut self, changes: Changes) -> Result<(), Self::Error> {
        self.received += changes.ids.len() + changes.removed.len();
        self.rows.retain(|id, _| !changes.removed.contains(id));
        self.rows.extend(changes.ids.into_iter().zip(changes.rows.into_iter().step_by(2)));
        Ok(())
    }

    async fn end(&mut self, _: Option<u64>) -> Result<bool, Self::Error> {
        if self.is_interrupted { Err(None) } else { Ok(true) }
    }
}

/// Ids that are set or removed, a clear or a split, links to merge, and what the copy does.
type Round = (Vec<(u64, bool)>, u8, usize, u8);

async fn run_history(rounds: Vec<Round>) {
    let (_home, target) = directory();
    let (mut source, mut feed, mut copy) = (Source::new(&target).await, Feed::new(target), Copy::default());
    let (mut is_current, mut earlier) = (false, Vec::new());
    for (writes, event, merged, fate) in rounds {
        if event == 0 {
            source.index += 1;
            source.records.clear();
            source.floors.insert(TABLE, source.index);
        }
        for (id, stays) in &writes {
            source.write(*id, stays.then_some((source.content.created_ms * 100 + source.index) as f32));
        }
        if event == 1 {
            source.split();
        }
        source.merge(merged).await;
        let content = source.checkpoint().await;
        assert_eq!(feed.newest().await.unwrap().as_ref(), Some(&content));
        earlier.push((Arc::clone(&content), source.rows()));
        // It may skip the checkpoint, be interrupted, or go back as after a replay.
        let (wanted, rows) = &earlier[earlier.len().saturating_sub(if fate == 2 { 2 } else { 1 })];
        copy.is_interrupted = fate == 1;
        if fate != 0 && copy.follow(&mut feed, wanted).await.is_ok_and(|is_at| is_at) {
            assert_eq!(&copy.rows, rows);
            if is_current && event != 0 && fate != 2 {
                assert!(!copy.is_whole && copy.received <= writes.len(), "it reads only the changes");
            }
        } else {
            assert!(fate <= 1);
        }
        is_current = fate > 2;
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_copy_equals_each_checkpoint_that_it_has_followed(
        rounds in prop::collection::vec(
            (prop::collection::vec((0..12_u64, prop::bool::weighted(0.7)), 0..5), 0..6_u8, 0..5_usize, 0..6_u8),
            12,
        ),
    ) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(run_history(rounds));
    }

    #[test]
    fn fuzz_token(bytes in damaged(Just(Token::default().to_string().into_bytes()))) {
        if let Ok(token) = String::from_utf8_lossy(&bytes).parse::<Token>() {
            prop_assert_eq!(token, Token::default());
        }
    }
}

#[tokio::test]
async fn a_copy_continues_when_its_checkpoint_is_pruned() {
    let (home, target) = directory();
    let (mut source, mut feed, mut copy) = (Source::new(&target).await, Feed::new(target), Copy::default());
    for round in 0..2 {
        (0..9).for_each(|id| source.write(id + round, Some(round as f32)));
        source.checkpoint().await;
    }
    let pruned = feed.newest().await.unwrap().unwrap();
    source.write(3, None);
    source.merge(2).await;
    let newest = source.checkpoint().await;
    std::fs::remove_file(home.path().join(pruned.shards[0].links[1].runs[2].file().path())).unwrap();
    assert!(!copy.follow(&mut feed, &pruned).await.unwrap());
    assert!(copy.follow(&mut feed, &newest).await.unwrap());
    assert_eq!((copy.rows, copy.is_whole, copy.received), (source.rows(), false, 1));
}

#[tokio::test]
async fn a_position_leads_only_to_its_descendants() {
    let (_home, target) = directory();
    let mut source = Source::new(&target).await;
    let mut cut = async |histories: &[u64]| {
        let mut ancestry = evershard_proto::v1::Ancestry::default();
        histories.iter().for_each(|history| ancestry.record(*history));
        source.write(1, Some(1.0));
        source.shard().ancestry = prost::Message::encode_to_vec(&ancestry);
        source.checkpoint().await
    };
    let (shared, abandoned, current) = (cut(&[7]).await, cut(&[7, 7]).await, cut(&[7, 8, 8]).await);
    assert!(Position::of(&shared).leads_to(&current));
    assert!(!Position::of(&abandoned).leads_to(&current));
}
