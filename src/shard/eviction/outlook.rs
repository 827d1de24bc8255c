//! What a leader remembers of a table's last scan, to skip those that would find little or nothing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_model::TableSchema;
use evershard_storage::table::Table;

use super::judge::{CutOff, share};
use super::look::{Found, ROWS_PER_SECOND};
use crate::Rows;

/// A scan pays if it evicts one of this many records.
const PAYS_FROM: u64 = 100;
/// After one that did not, the table rests for this many times what a scan takes at full rate.
const REST: u64 = 10;

#[derive(Debug)]
pub struct Outlook {
    /// Another one stands for other rules, or for rows that a restore or a snapshot has brought.
    schema: Arc<TableSchema>,
    /// As the scan began.
    changes: [u64; 4],
    oldest_seconds: u64,
    pub counted_ids: u64,
    rests_until: Instant,
}

impl Outlook {
    /// Before a scan.
    pub fn begin(rows: &Rows, schema: &Arc<TableSchema>, cut_off: CutOff) -> Self {
        let changes = changes(rows, schema, cut_off);
        Outlook {
            schema: Arc::clone(schema),
            changes,
            oldest_seconds: 0,
            counted_ids: 0,
            rests_until: Instant::now(),
        }
    }

    /// After all that it found was evicted.
    pub fn finish(self, found: &Found) -> Self {
        let wasted = if found.evicted * PAYS_FROM >= found.scanned { 0 } else { found.scanned };
        let rests_until = Instant::now() + Duration::from_secs(wasted * REST) / ROWS_PER_SECOND;
        Outlook { oldest_seconds: found.oldest_seconds, counted_ids: found.counted_ids, rests_until, ..self }
    }

    /// Whether to scan the table again at `now`.
    pub fn is_due(&self, rows: &Rows, schema: &Arc<TableSchema>, cut_off: CutOff, now: Instant) -> bool {
        let rules = schema.rules();
        let cap = if rules.max_rows == 0 { u64::MAX } else { share(rules.max_rows, rows.scope().range) };
        let records = rows.read().live_rows(schema.number()).unwrap_or(0).max(self.counted_ids);
        let excess = records.saturating_sub(cap);
        if !Arc::ptr_eq(schema, &self.schema) || excess > cap / PAYS_FROM {
            return true;
        }
        let age = (cut_off.clock_ms / 1000).saturating_sub(self.oldest_seconds);
        let depends_on_writes = rules.min_l2 > 0.0
            || cut_off.expired_below > 0
            || (rules.max_rows > 0 && !rules.admits_frequency(1));
        now >= self.rests_until
            && (excess > 0
                || (1..age).contains(&rules.expire_seconds)
                || (depends_on_writes && changes(rows, schema, cut_off) != self.changes))
    }
}

/// Numbers that stay the same while a table is idle.
fn changes(rows: &Rows, schema: &TableSchema, cut_off: CutOff) -> [u64; 4] {
    let (set, number) = (rows.read(), schema.number());
    [set.table(number).map_or(0, Table::writes), set.floor(number), cut_off.step, cut_off.expired_below]
}
