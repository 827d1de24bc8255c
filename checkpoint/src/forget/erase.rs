//! Rewrites a target's checkpoints without the old rows of forgotten ids.
//!
//! For each checkpoint it writes copies of the affected files, and then replaces the manifest. The old files are pruned at the end.
//! So every checkpoint is whole at every moment, and a second erasure continues one that was killed.

use std::collections::{BTreeSet, HashMap};
use std::ops::ControlFlow;

use evershard_proto::v1::Forgetting;

use super::scan::{Scans, each_row};
use super::{covered, hides_rows, keys_by_table, records};
use crate::hash::FileHash;
use crate::manifest::{Content, RunEntry};
use crate::name::CheckpointName;
use crate::prune::{self, FilesLeft};
use crate::run::RunWriter;
use crate::target::manifests::manifest_names;
use crate::target::{StoreTime, Target, TargetError, being_restored};

/// What an erasure has done, and what it has left.
#[derive(Debug, Default)]
pub struct Erasure {
    /// Those that it has changed.
    pub rewritten: Vec<CheckpointName>,
    /// The bytes of the files that it has deleted.
    pub bytes: u64,
    /// Checkpoints that may still have the rows, each with the cause.
    pub left: Vec<(CheckpointName, String)>,
    /// Why the old files remain, if they do.
    pub files_left: Option<FilesLeft>,
    /// The archives of the covered checkpoints, whose logs may have the rows.
    pub archives: BTreeSet<String>,
    /// The runs in those checkpoints. Their local state may have a copy that the script has made.
    pub runs: BTreeSet<String>,
}

struct Eraser<'a> {
    target: &'a Target,
    records: &'a [Forgetting],
    scans: Scans<'a>,
    /// By a file and the keys that leave it. `None` if no record remains.
    copies: HashMap<(FileHash, Vec<u64>), Option<RunEntry>>,
}

/// Erases the rows of all records at a target.
///
/// # Errors
/// A record is damaged, or the store fails. A damaged checkpoint is only reported.
pub async fn erase(target: &Target) -> Result<Erasure, TargetError> {
    let mut erasure = Erasure::default();
    let records = records(target, |_| true).await?;
    if records.is_empty() {
        return Ok(erasure);
    }
    let marker = target.begin_kept(&CheckpointName::random("erasure")).await?;
    let mut eraser = Eraser { target, records: &records, scans: Scans::new(target), copies: HashMap::new() };
    let rewritten = eraser.rewrite_all(&mut erasure).await;
    marker.abandon().await;
    rewritten?;
    // That restore may have read its manifest before the rewrite.
    if let Some(name) = restored(target).await?.into_iter().next() {
        erasure.files_left = Some(FilesLeft::Restoring { name });
        return Ok(erasure);
    }
    let pruned = prune::remove(target, &[], |_| ControlFlow::Continue(())).await?;
    erasure.bytes = pruned.bytes;
    erasure.files_left = pruned.files_left;
    Ok(erasure)
}

async fn restored(target: &Target) -> Result<Vec<CheckpointName>, TargetError> {
    Ok(being_restored(target, StoreTime::of_this_machine()).await?.0)
}

impl Eraser<'_> {
    /// A checkpoint that is written meanwhile may build on old files, so this continues until there is no new one.
    async fn rewrite_all(&mut self, erasure: &mut Erasure) -> Result<(), TargetError> {
        let mut seen = BTreeSet::new();
        loop {
            let mut names = manifest_names(self.target).await?;
            names.retain(|name| seen.insert(name.clone()));
            if names.is_empty() {
                return Ok(());
            }
            for name in names {
                match self.rewrite(&name, erasure).await {
                    Err(error) if error.is_damage() => erasure.left.push((name, error.to_string())),
                    Err(error) if !error.is_no_checkpoint() => return Err(error),
                    _ => {}
                }
            }
        }
    }

    async fn rewrite(&mut self, name: &CheckpointName, erasure: &mut Erasure) -> Result<(), TargetError> {
        let old = self.target.get_manifest(name).await?;
        let covering =
            Vec::from_iter(self.records.iter().filter(|record| covered(record, &old).next().is_some()));
        let runs = old.jobs.iter().filter(|job| covering.iter().any(|record| record.jobs.contains(&job.id)));
        erasure.runs.extend(runs.map(|job| job.name.clone()));
        erasure
            .archives
            .extend(Some(old.archive.clone()).filter(|url| !url.is_empty() && !covering.is_empty()));

        let hiding = Vec::from_iter(covering.iter().copied().filter(|record| hides_rows(record, &old)));
        let hidden = keys_by_table(hiding.iter().copied(), &old);
        let mut new = old.clone();
        new.forgotten.erased.extend(hiding.iter().map(|record| record.id));
        let mut emptied = BTreeSet::new();
        for (table, keys) in keys_by_table(covering, &old) {
            let hidden = hidden.get(&table).map_or(&[][..], Vec::as_slice);
            let verdict = self.scans.judge(&old, table, &keys, hidden).await?;
            verdict.subtract_from(&mut new, table);
            for (place @ [shard, link, run], dropped) in verdict.dropped {
                let run = &mut new.shards[shard].links[link].runs[run];
                match self.copy_without(run, dropped, &old).await? {
                    Some(copy) => *run = copy,
                    None => drop(emptied.insert(place)),
                }
            }
        }
        for [shard, link, run] in emptied.into_iter().rev() {
            new.shards[shard].links[link].runs.remove(run);
        }
        if new == old {
            return Ok(());
        }
        new.bytes_total = new.sum_of_bytes();
        new.bytes_added = new.bytes_added.min(new.bytes_total);
        if self.target.get_manifest(name).await? != old {
            erasure.left.push((name.clone(), "it was replaced meanwhile".to_owned()));
            return Ok(());
        }
        self.target.replace_manifest(&new).await?;
        erasure.rewritten.push(name.clone());
        Ok(())
    }

    async fn copy_without(
        &mut self,
        run: &RunEntry,
        dropped: Vec<u64>,
        content: &Content,
    ) -> Result<Option<RunEntry>, TargetError> {
        let key = (run.hash, dropped);
        if let Some(copy) = self.copies.get(&key) {
            return Ok(*copy);
        }
        let mut writer: Option<RunWriter> = None;
        let mut floats = Vec::new();
        each_row(self.target, run, |row, shape| {
            if key.1.binary_search(&row.key).is_ok() {
                return Ok(());
            }
            let writer = match &mut writer {
                Some(writer) => writer,
                empty => empty.insert(RunWriter::new(run.table, shape)?),
            };
            floats.clear();
            row.read_floats(&mut floats);
            writer.push(row.key, row.head, &floats)
        })
        .await?;
        let mut copy = None;
        if let Some(writer) = writer {
            let wrong = |source| TargetError::Run { target: self.target.url().to_owned(), source };
            let target = self.target.clone().at_version(content.cluster_version);
            copy = Some(target.put_run(&writer.finish().map_err(wrong)?).await?);
        }
        self.copies.insert(key, copy);
        Ok(copy)
    }
}
