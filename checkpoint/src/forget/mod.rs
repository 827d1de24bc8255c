//! Keeps the rows of forgotten ids from every reader of a target, and erases them from its files.
//!
//! A *record* lists ids, and says which tables it covers. A checkpoint that was cut after the cluster had removed those rows lists
//! the record as applied, and is read as it is. In any other, the rows are hidden:
//!
//! ```text
//! day-1   day-2   forget   day-3   the id is trained again   day-4
//! hidden  hidden           absent                            its new row
//! ```

mod erase;
mod record;
mod scan;
#[cfg(all(test, feature = "export"))]
mod tests;

use std::collections::BTreeMap;

use evershard_proto::key::key_of;
use evershard_proto::v1::Forgetting;

use crate::manifest::{Content, TableEntry};
use crate::target::{Target, TargetError};
pub use erase::{Erasure, erase};
pub(crate) use record::listed;
pub use record::{publish, records, remove_all};
use scan::Scans;

/// The tables of a checkpoint that a record covers.
pub fn covered<'a>(record: &'a Forgetting, content: &'a Content) -> impl Iterator<Item = &'a TableEntry> {
    let line = content.line();
    content.tables.iter().filter(move |table| {
        record.covers(&table.name, &line, content.jobs.iter().map(|job| (job.name.as_str(), job.id)))
    })
}

/// Whether the checkpoint may have rows that the record forbids.
#[must_use]
pub fn hides_rows(record: &Forgetting, content: &Content) -> bool {
    !content.forgotten.applied.contains(&record.id) && covered(record, content).next().is_some()
}

/// Makes the readers of `content` leave out the forgotten rows. Its counts and digests may still include them.
///
/// # Errors
/// A record is damaged, or the store fails.
pub async fn hide(target: &Target, content: &mut Content) -> Result<(), TargetError> {
    hide_rows(target, content).await.map(drop)
}

/// As [`hide`], and corrects the counts and digests. That reads each affected table, unless an erasure has done so.
///
/// # Errors
/// A record or a file is damaged, or the store fails.
pub async fn hide_and_count(target: &Target, content: &mut Content) -> Result<(), TargetError> {
    let mut hiding = hide_rows(target, content).await?;
    hiding.retain(|record| !content.forgotten.erased.contains(&record.id));
    let mut scans = Scans::new(target);
    for (table, keys) in keys_by_table(&hiding, content) {
        let verdict = scans.judge(content, table, &keys, &keys).await?;
        verdict.subtract_from(content, table);
    }
    Ok(())
}

/// Returns the records that hide rows.
async fn hide_rows(target: &Target, content: &mut Content) -> Result<Vec<Forgetting>, TargetError> {
    let mut hiding = records(target, |id| !content.forgotten.applied.contains(&id)).await?;
    hiding.retain(|record| hides_rows(record, content));
    let hidden = keys_by_table(&hiding, content);
    content.forgotten.hidden = hidden.into_iter().map(|(table, keys)| (table, keys.into())).collect();
    content.forgotten.hidden_by = hiding.iter().fold(0, |sum, record| sum.wrapping_add(record.id));
    Ok(hiding)
}

/// The keys ascend.
fn keys_by_table<'a>(
    records: impl IntoIterator<Item = &'a Forgetting>,
    content: &Content,
) -> BTreeMap<u32, Vec<u64>> {
    let mut found = BTreeMap::<u32, Vec<u64>>::new();
    for record in records {
        for table in covered(record, content) {
            found
                .entry(table.number)
                .or_default()
                .extend(record.row_ids().map(|id| key_of(table.number, id)));
        }
    }
    for keys in found.values_mut() {
        keys.sort_unstable();
        keys.dedup();
    }
    found
}
