//! Records that a replica's store was found corrupt.

use std::sync::{Arc, OnceLock};

use super::error::ShardError;

/// Called with the reason when the store turns out to be damaged.
pub type OnDamage = Arc<dyn Fn(String) + Send + Sync>;

pub struct Damage {
    reason: OnceLock<String>,
    on_damage: Option<OnDamage>,
}

impl Damage {
    pub(super) fn new(on_damage: Option<OnDamage>) -> Self {
        Damage { reason: OnceLock::new(), on_damage }
    }

    /// The first corruption that was found since the replica was opened.
    pub fn reason(&self) -> Option<&str> {
        self.reason.get().map(String::as_str)
    }

    /// Logs an error of the store, and records it if it is corruption.
    pub fn report(&self, error: &ShardError) {
        if !error.is_damage() {
            tracing::warn!(%error, "reading the store failed");
        } else if self.reason.set(error.to_string()).is_ok() {
            tracing::error!(%error, "the store is corrupt");
            if let Some(on_damage) = &self.on_damage {
                on_damage(error.to_string());
            }
        }
    }
}
