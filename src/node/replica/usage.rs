//! The bytes of each namespace, and its quota on them.
//!
//! Rows are spread evenly over the key space, so a node extrapolates from its own replicas and asks no other node.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_proto::namespace::{Scope, split};
use evershard_proto::v1::{ErrorKind, MetaState, MetaTable, NamespaceUsage};
use parking_lot::Mutex;

use super::Replicas;
use crate::error::RequestError;
use crate::meta::namespaces;
use crate::meta::state::{find_table, serving};

/// A count is reused for this long, or longer if that keeps counting under 2% of a core.
const REUSED_FOR: Duration = Duration::from_millis(10);

#[derive(new)]
pub(crate) struct Usage {
    replicas: Arc<Replicas>,
    /// By namespace with a quota: its bytes, and until when they are reused.
    #[new(default)]
    counted: Mutex<HashMap<String, (u64, Instant)>>,
}

impl Usage {
    pub(crate) fn list(&self, state: &MetaState) -> Vec<NamespaceUsage> {
        let describe = |scope: &Scope| NamespaceUsage {
            name: scope.to_string(),
            bytes: self.bytes(state, namespaces::tables(state, scope)),
            tables: namespaces::tables(state, scope).count() as u32,
            jobs: namespaces::jobs(state, scope).count() as u32,
            quota: namespaces::quota(state, scope.as_str()).cloned(),
        };
        namespaces::all(state).iter().map(describe).collect()
    }

    /// Refuses a write to the table of this stored name while its namespace is over its quota.
    pub(crate) fn check(&self, state: &MetaState, table: &str) -> Result<(), RequestError> {
        let (name, now) = (split(table).0, Instant::now());
        let Some(quota) = namespaces::quota(state, name).filter(|quota| quota.bytes > 0) else {
            return Ok(());
        };
        let known = self.counted.lock().get(name).filter(|(_, until)| now < *until).map(|(bytes, _)| *bytes);
        let bytes = known.unwrap_or_else(|| {
            let bytes = self.bytes(state, namespaces::tables(state, &Scope::of(table)));
            let mut counted = self.counted.lock();
            counted.retain(|_, (_, until)| now < *until);
            counted.insert(
                name.to_owned(),
                (bytes, now + (50 * now.elapsed()).clamp(REUSED_FOR, 100 * REUSED_FOR)),
            );
            bytes
        });
        namespaces::excess(name, "bytes", bytes, quota.bytes)
            .map_or(Ok(()), |what| Err(RequestError::new(ErrorKind::TooLarge, what)))
    }

    /// Refuses if the namespace is over its quota, or would be with `bytes` in this table.
    pub(crate) fn check_growth(
        &self,
        state: &MetaState,
        table: &str,
        bytes: u64,
    ) -> Result<(), RequestError> {
        self.check(state, table)?;
        let scope = Scope::of(table);
        let Some(quota) = namespaces::quota(state, scope.as_str()) else { return Ok(()) };
        let own = find_table(state, table).map(|table| table.number);
        let others =
            self.bytes(state, namespaces::tables(state, &scope).filter(|table| Some(table.number) != own));
        namespaces::excess(scope.as_str(), "bytes", others.saturating_add(bytes), quota.bytes)
            .map_or(Ok(()), |what| Err(RequestError::new(ErrorKind::TooLarge, what)))
    }

    fn bytes<'a>(&self, state: &MetaState, tables: impl Iterator<Item = &'a MetaTable>) -> u64 {
        let tables: Vec<u32> = tables.map(|table| table.number).collect();
        let (mut bytes, mut covered) = (0.0, 0.0);
        for group in serving(state) {
            let Some(replica) = self.replicas.shard(group.group).ok().filter(|it| it.is_complete()) else {
                continue;
            };
            let share = (group.range_end - group.range_start) as f64 / u64::MAX as f64;
            let (schemas, set) = (replica.machine.rows().schemas(), replica.machine.rows().read());
            for (number, schema) in tables.iter().filter_map(|number| schemas.get_key_value(number)) {
                // A tensor has too few blocks to extrapolate from, and counts in full.
                let rows = match schema.tensor() {
                    Some(layout) => layout.blocks() as f64 * share,
                    None => {
                        set.live_rows(*number).or_else(|| Some(set.table(*number)?.len())).unwrap_or(0) as f64
                    }
                };
                bytes += rows * (4 * schema.shape().floats()) as f64;
            }
            covered += share;
        }
        (bytes / covered).round() as u64
    }
}
