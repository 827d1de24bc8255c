//! Finds the records of some keys in a checkpoint's files, and decides which of them may stay.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use evershard_proto::digest::Digest;

use crate::hash::FileHash;
use crate::manifest::{Content, RunEntry, ShardEntry};
use crate::reader::floors_of;
use crate::run::{RowHead, RunDecoder, RunError, RunShape, StoredRow};
use crate::target::{Target, TargetError};

/// A row, counting record or tombstone in a file.
#[derive(Debug, Clone, Copy)]
struct Found {
    key: u64,
    head: RowHead,
    digest: Digest,
}

/// What is to leave one table of a checkpoint.
#[derive(Debug, Default)]
pub(super) struct Verdict {
    /// By shard, link and run: the ascending keys.
    pub(super) dropped: BTreeMap<[usize; 3], Vec<u64>>,
    /// Of those that a reader would have seen.
    rows: u64,
    digest: Digest,
}

impl Verdict {
    pub(super) fn subtract_from(&self, content: &mut Content, table: u32) {
        for entry in content.tables.iter_mut().filter(|entry| entry.number == table) {
            let digest = u128::from_str_radix(&entry.digest, 16).unwrap_or_default();
            entry.digest = Digest::from_u128(digest.wrapping_sub(self.digest.to_u128())).to_string();
            entry.rows = entry.rows.saturating_sub(self.rows);
        }
    }
}

/// Checkpoints share most of their files, and this reads each of them once.
pub(super) struct Scans<'a> {
    target: &'a Target,
    /// By the hashes of the file and of the keys that were wanted.
    found: HashMap<(FileHash, FileHash), Vec<Found>>,
}

impl<'a> Scans<'a> {
    pub(super) fn new(target: &'a Target) -> Self {
        Scans { target, found: HashMap::new() }
    }

    /// Of `keys`, only tombstones stay, and the current record of a key that is not `hidden`. Both lists ascend.
    pub(super) async fn judge(
        &mut self,
        content: &Content,
        table: u32,
        keys: &[u64],
        hidden: &[u64],
    ) -> Result<Verdict, TargetError> {
        let wanted = FileHash::of(&Vec::from_iter(keys.iter().flat_map(|key| key.to_le_bytes())));
        let mut verdict = Verdict::default();
        for (at, shard) in content.shards.iter().enumerate() {
            for run in shard.links.iter().flat_map(|link| &link.runs).filter(|run| run.table == table) {
                if !self.found.contains_key(&(run.hash, wanted)) {
                    let found = find(self.target, run, keys).await?;
                    self.found.insert((run.hash, wanted), found);
                }
            }
            let found_in =
                |run: &RunEntry| self.found.get(&(run.hash, wanted)).map_or(&[][..], Vec::as_slice);
            judge_shard(&mut verdict, at, shard, table, hidden, found_in);
        }
        Ok(verdict)
    }
}

fn judge_shard<'a>(
    verdict: &mut Verdict,
    shard_at: usize,
    shard: &ShardEntry,
    table: u32,
    hidden: &[u64],
    found_in: impl Fn(&RunEntry) -> &'a [Found],
) {
    let floors = floors_of(shard, table, None);
    let mut last_links = HashMap::new();
    // Two runs of a link may have the same row.
    let mut counted = BTreeSet::new();
    for (link_at, link) in shard.links.iter().enumerate().rev() {
        for (run_at, run) in link.runs.iter().enumerate().filter(|(_, run)| run.table == table) {
            for Found { key, head, digest } in found_in(run) {
                let is_current = *last_links.entry(*key).or_insert(link_at) == link_at
                    && (shard.first_key..=shard.last_key).contains(key)
                    && head.version >= floors[link_at].0;
                if head.is_tombstone() || (is_current && hidden.binary_search(key).is_err()) {
                    continue;
                }
                verdict.dropped.entry([shard_at, link_at, run_at]).or_default().push(*key);
                if is_current && counted.insert(*key) {
                    verdict.rows += u64::from(head.is_live());
                    verdict.digest = verdict.digest.merge(*digest);
                }
            }
        }
    }
}

async fn find(target: &Target, run: &RunEntry, keys: &[u64]) -> Result<Vec<Found>, TargetError> {
    let keys = &keys[keys.partition_point(|key| *key < run.first_key)..];
    let keys = &keys[..keys.partition_point(|key| *key <= run.last_key)];
    let mut found = Vec::new();
    if keys.is_empty() {
        return Ok(found);
    }
    let mut floats = Vec::new();
    let note = |row: StoredRow<'_>, shape: RunShape| {
        if keys.binary_search(&row.key).is_ok() {
            floats.clear();
            row.read_floats(&mut floats);
            let weights = if row.head.is_live() { shape.dim as usize } else { 0 };
            let values = if row.head.is_live() { weights + shape.state as usize } else { 0 };
            let mut digest = Digest::default();
            digest.add(run.table, row.key, row.head.steps, weights, floats.split_at(values));
            found.push(Found { key: row.key, head: row.head, digest });
        }
        Ok(())
    };
    each_row(target, run, note).await?;
    Ok(found)
}

/// Reads a file to its end, which checks its hash.
pub(super) async fn each_row(
    target: &Target,
    run: &RunEntry,
    mut take: impl FnMut(StoredRow<'_>, RunShape) -> Result<(), RunError>,
) -> Result<(), TargetError> {
    let wrong = |source| TargetError::Run { target: target.url().to_owned(), source };
    let mut file = target.read_run(run).await?;
    let mut decoder = RunDecoder::new(file.path());
    while let Some(piece) = file.next().await? {
        decoder.feed(&piece);
        let Some(head) = decoder.head().map_err(wrong)? else { continue };
        while let Some(block) = decoder.block().map_err(wrong)? {
            block.rows().try_for_each(|row| take(row, head.shape)).map_err(wrong)?;
        }
        tokio::task::yield_now().await;
    }
    decoder.finish().map_err(wrong)
}
