//! The held tables that other clients want to write to, at a shard's leader.
//!
//! Volatile: a refused writer tries again, and so tells the next leader too.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tokio::sync::watch;

/// How long a refused writer counts as waiting. Its client tries again within a third of that.
const WAITS_FOR: Duration = Duration::from_millis(300);

/// By table: when a writer was last refused.
#[derive(Debug, Default)]
pub struct WaitingWriters(watch::Sender<BTreeMap<u32, Instant>>);

impl WaitingWriters {
    /// Notes that a writer is refused for these tables. Returns the first of them, if there is one.
    pub fn refuse(&self, tables: impl Iterator<Item = u32>) -> Option<u32> {
        let mut tables = tables.peekable();
        let first = *tables.peek()?;
        self.0.send_modify(|refused| {
            refused.retain(|_, at| at.elapsed() < WAITS_FOR);
            refused.extend(tables.map(|table| (table, Instant::now())));
        });
        Some(first)
    }

    /// Whether a writer waits for one of these tables.
    #[must_use]
    pub fn want(&self, tables: &[u32]) -> bool {
        let refused = self.0.borrow();
        tables.iter().any(|table| refused.get(table).is_some_and(|at| at.elapsed() < WAITS_FOR))
    }

    /// Returns at the next refusal.
    pub async fn refused(&self) {
        // The sender lives as long as `self`.
        let _ = self.0.subscribe().changed().await;
    }
}
