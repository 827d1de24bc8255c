//! The time and the step of each table in a checkpoint, from which its restored rows continue to age.
//!
//! Every shard has its own. A shard that gets rows from several continues from the lowest, so no row is evicted early.

use std::collections::BTreeMap;

use evershard_model::{KeyRange, RowRules, Writer};
use evershard_proto::v1::{JobSteps, TableAge};
use evershard_shard::ShardMetadata;

#[derive(Debug, Default)]
pub(super) struct Ages {
    /// By table that ages or orders its rows.
    tables: BTreeMap<u32, (RowRules, Vec<Source>)>,
}

/// One table on one shard of the checkpoint.
#[derive(Debug)]
struct Source {
    keys: KeyRange,
    time_ms: u64,
    /// `None` if the table was never written there.
    step: Option<u64>,
    expired_below: u64,
    /// By job.
    offsets: BTreeMap<u64, u64>,
}

impl Ages {
    pub(super) fn add_shard(&mut self, keys: KeyRange, state: &ShardMetadata) {
        for (&table, schema) in state.schemas.iter() {
            let rules = *schema.rules();
            if !rules.is_timed() && !rules.counts_steps() {
                continue;
            }
            let own = (table, Writer::Job(0))..=(table, Writer::Job(u64::MAX));
            let offsets = state.clock_offsets.iter().flat_map(|offsets| offsets.range(own.clone()));
            let offsets = offsets.filter_map(|((_, writer), offset)| match writer {
                // A negative one belongs to the job that the table was restored beside. Older shards cannot resume it.
                Writer::Job(job) if offset.cast_signed() >= 0 || state.expires_exactly() => {
                    Some((*job, *offset))
                }
                _ => None,
            });
            self.tables.entry(table).or_insert((rules, Vec::new())).1.push(Source {
                keys,
                time_ms: state.table_time_ms(table, state.clock_ms),
                step: state.clocks.get(&table).copied(),
                expired_below: state.expired_below(table),
                offsets: offsets.collect(),
            });
        }
    }

    pub(super) fn is_ordered(&self, table: u32) -> bool {
        self.tables.get(&table).is_some_and(|(rules, _)| rules.is_ordered)
    }

    /// For a shard that gets the table's rows with these keys. `jobs` has each restored job's old and new number.
    pub(super) fn of(&self, table: u32, keys: KeyRange, jobs: &[(u64, u64)]) -> Option<TableAge> {
        let overlaps = |source: &&Source| source.keys.start <= keys.end && keys.start <= source.keys.end;
        let sources = || self.tables.get(&table).into_iter().flat_map(|(_, all)| all).filter(overlaps);
        let offset = |&(old, job): &(u64, u64)| {
            Some(JobSteps {
                job,
                steps: *sources()
                    .filter_map(|source| source.offsets.get(&old))
                    .min_by_key(|steps| steps.cast_signed())?,
            })
        };
        Some(TableAge {
            table,
            // A millisecond later, because the indexes that order writes within one start again.
            time_ms: sources().map(|source| source.time_ms).min()?.saturating_add(1),
            step: sources().filter_map(|source| source.step).min().unwrap_or(0),
            expired_below: sources()
                .filter(|source| source.step.is_some())
                .map(|source| source.expired_below)
                .min()
                .unwrap_or(0),
            offsets: jobs.iter().filter_map(offset).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use evershard_model::TableSchema;
    use evershard_proto::v1::{Eviction, TableDefinition};

    use super::*;

    #[test]
    fn a_shard_continues_from_the_lowest_of_its_sources() {
        let eviction = Some(Eviction { expire_seconds: 5, steps_to_live: 5, ..Default::default() });
        let definition = TableDefinition { name: "t".into(), dim: 1, eviction, ..Default::default() };
        let schemas = Arc::new([(1, Arc::new(TableSchema::new(1, &definition).unwrap()))].into());
        let (low, high) = (KeyRange { start: 0, end: 9 }, KeyRange { start: 10, end: u64::MAX });
        let mut ages = Ages::default();
        for (keys, clock_ms, step) in [(low, 9000, 7), (high, 4000, 30)] {
            let clock_offsets = Some([((1, Writer::Job(2)), step - 5), ((1, Writer::Session(2)), 0)].into());
            let (schemas, clocks) = (Arc::clone(&schemas), [(1, step)].into());
            ages.add_shard(
                keys,
                &ShardMetadata { schemas, clock_ms, clocks, clock_offsets, ..Default::default() },
            );
        }
        let of = |keys| ages.of(1, keys, &[(2, 8)]).map(|age| (age.time_ms, age.step, age.offsets));
        let offset = |steps| vec![JobSteps { job: 8, steps }];
        assert_eq!(of(low), Some((9001, 7, offset(2))));
        assert_eq!(of(high), Some((4001, 30, offset(25))));
        assert_eq!(of(KeyRange::ALL), Some((4001, 7, offset(2))));
        assert_eq!(ages.of(2, KeyRange::ALL, &[]), None);
    }
}
