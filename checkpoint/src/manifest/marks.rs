//! What a manifest says about forgotten ids (`crate::forget`), and about being a release (`crate::release`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::name::CheckpointName;

/// A checkpoint may have the old rows of every record that is neither applied nor erased.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forgotten {
    /// The ids of the records whose rows the cluster had removed before the cut. Any row of theirs was trained anew.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub applied: BTreeSet<u64>,
    /// The ids of the records whose rows an erasure has taken out of its files, counts and digests.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub erased: BTreeSet<u64>,
    /// By table, the ascending keys that readers leave out. [`crate::forget::hide`] sets them.
    #[serde(skip)]
    pub(crate) hidden: BTreeMap<u32, Arc<[u64]>>,
    /// The sum of the ids of the records with those keys.
    #[serde(skip)]
    pub(crate) hidden_by: u64,
}

impl Forgotten {
    /// That of a new checkpoint.
    #[must_use]
    pub fn obeying(applied: BTreeSet<u64>) -> Self {
        Forgotten { applied, ..Forgotten::default() }
    }

    pub(super) fn is_blank(&self) -> bool {
        self.applied.is_empty() && self.erased.is_empty()
    }

    pub(crate) fn hidden_in(&self, table: u32) -> Arc<[u64]> {
        self.hidden.get(&table).cloned().unwrap_or_default()
    }
}

/// What makes a checkpoint a release.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Release {
    /// The run's name.
    pub run: String,
    /// All tables of its model, with that of its local state.
    pub tables: Vec<String>,
    /// The name that the checkpoint had when it was released.
    pub checkpoint: CheckpointName,
    /// When that was, in milliseconds since 1970.
    pub released_ms: u64,
    /// They are finite.
    pub metrics: BTreeMap<String, f64>,
}
