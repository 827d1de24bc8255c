//! Keeps the resident rows of several workers equal. All of them apply the same gradients, so each has every changed row.
//!
//! Only the *first* worker holds the tables, cuts and commits. Before each step, it tells the *followers* its hold and which spans
//! are applied. Their clean rows may differ from its own, because the servers have the current record of any row that is not pinned.
//!
//! The caller carries the messages, and has all followers drop their rows before the first worker lets go.

use bytes::Bytes;

use super::state::Role;
use super::{ResidentRows, grant, hold};
use crate::Error;

/// What a follower must know before a step: the hold's number, the open and the applied span, and the bytes that they pin.
pub type Lead = [u64; 5];

impl ResidentRows {
    /// The number of the hold under which this worker has rows, or 0.
    #[must_use]
    pub fn hold(&self) -> u64 {
        self.shared.lock().hold.unwrap_or(0)
    }

    /// Takes the hold if need be. No cut and no [`ResidentRows::let_go`] may come between this and the step's update.
    ///
    /// # Errors
    /// As [`ResidentRows::lookup`]. INVALID for a follower.
    pub async fn lead(&self) -> Result<Lead, Error> {
        self.shared.require_first()?;
        loop {
            hold::ensure(&self.shared).await?;
            let state = self.shared.lock();
            let cache = &state.cache;
            if let Some(hold) = state.hold {
                let [changed, committing] =
                    [cache.changed_bytes, cache.committing_bytes].map(|bytes| bytes as u64);
                return Ok([hold, cache.open_span, cache.applied_span, changed, committing]);
            }
        }
    }

    /// What the shards have said about the held tables.
    ///
    /// # Errors
    /// INVALID without a hold, or once a step has trained under it.
    pub fn grant(&self) -> Result<Bytes, Error> {
        let grant = self.shared.lock().grant.clone();
        grant.ok_or_else(|| Error::invalid("a hold can be granted only before its first step"))
    }

    /// Precedes each step of a follower. It needs the `grant` if the hold is new.
    ///
    /// # Errors
    /// INVALID for the first worker, or for a grant that is missing or damaged.
    pub fn follow(&self, lead: Lead, grant: Option<&[u8]>) -> Result<(), Error> {
        if self.shared.role != Role::Follower {
            return Err(Error::invalid("the first worker follows no other"));
        }
        let [hold, open_span, applied_span, changed_bytes, committing_bytes] = lead;
        self.shared.change(|state| {
            if state.hold != Some(hold) {
                let grant = grant.ok_or_else(|| Error::invalid("a new hold needs its grant"))?;
                let tables = grant::tables_of(grant)?;
                state.drop_rows();
                state.cache.tables = tables;
                state.hold = Some(hold);
            }
            let cache = &mut state.cache;
            if cache.open_span != open_span {
                cache.tables.values_mut().for_each(|table| table.changed = Vec::new());
            }
            cache.open_span = open_span;
            cache.applied_span = applied_span;
            cache.changed_bytes = changed_bytes as usize;
            cache.committing_bytes = committing_bytes as usize;
            Ok(())
        })?
    }
}
