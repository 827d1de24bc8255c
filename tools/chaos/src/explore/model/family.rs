//! The kinds of tables in a history, and how one number stands for a whole row.
//!
//! Column `c` of row `id` is the number times a power of two that depends on `id` and `c`. The optimizers used are
//! linear, so this holds exactly in `f32`, and a torn or misplaced row does not decode.

use evershard::{Admission, Eviction, Optimizer, TableDefinition, TensorDtype, definition};
use evershard_proto::key::mix64;
use evershard_proto::v1::{Momentum, optimizer};
use serde::{Deserialize, Serialize};

pub(super) const MOMENTUM: f32 = 0.5;
pub(super) const ADMIT_AT: u32 = 3;
pub(super) const EXPIRE_SECONDS: u64 = 6;
pub(super) const STEPS_TO_LIVE: u64 = 2;
pub(super) const MIN_L2: f32 = 2.5;
pub(super) const MAX_ROWS: u64 = 24;
/// Elements in a block of a dense tensor. The model treats a block as a row.
pub(crate) const BLOCK: usize = 16384;
pub(crate) const BLOCKS: u64 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Family {
    Plain,
    /// Has optimizer state.
    Momentum,
    /// Has wide rows.
    Bulk,
    /// Stores bf16. Its numbers stay small, so that they are exact.
    Half,
    Tensor,
    Admission,
    Expiry,
    StepsToLive,
    MinL2,
    MaxRows,
    /// `max_rows` with counts that decay. The model does not predict which rows go.
    Decay,
}

impl Family {
    /// The name of its table.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Family::Plain => "plain",
            Family::Momentum => "momentum",
            Family::Bulk => "bulk",
            Family::Half => "half",
            Family::Tensor => "tensor",
            Family::Admission => "admission",
            Family::Expiry => "expiry",
            Family::StepsToLive => "steps-to-live",
            Family::MinL2 => "min-l2",
            Family::MaxRows => "max-rows",
            Family::Decay => "decay",
        }
    }

    pub(crate) fn evicts(self) -> bool {
        self.eviction().is_some()
    }

    pub(crate) fn eviction(self) -> Option<Eviction> {
        let none = Eviction::default();
        match self {
            Family::Expiry => Some(Eviction { expire_seconds: EXPIRE_SECONDS, ..none }),
            Family::StepsToLive => Some(Eviction { steps_to_live: STEPS_TO_LIVE, ..none }),
            Family::MinL2 => Some(Eviction { min_l2: MIN_L2, ..none }),
            Family::MaxRows => Some(Eviction { max_rows: MAX_ROWS, ..none }),
            Family::Decay => Some(Eviction { max_rows: MAX_ROWS, half_life_steps: 2, ..none }),
            _ => None,
        }
    }

    /// Its rule with about `percent` of the usual room. For `max_rows`, that is the room that its `rows` take now.
    pub(crate) fn eviction_scaled(self, percent: u64, rows: usize) -> Eviction {
        let (none, part) = (Eviction::default(), |whole: u64| (whole * percent / 100).max(1));
        match self {
            // Every history waits for the last expiry.
            Family::Expiry => Eviction { expire_seconds: part(EXPIRE_SECONDS).min(9), ..none },
            Family::StepsToLive => Eviction { steps_to_live: part(STEPS_TO_LIVE), ..none },
            Family::MinL2 => Eviction { min_l2: MIN_L2 * 100.0 / percent as f32, ..none },
            _ => Eviction { max_rows: part(rows as u64), ..none },
        }
    }

    pub(crate) fn definition(self, name: &str) -> TableDefinition {
        let sparse = |dim| definition::sparse(name, dim, definition::sgd(1.0));
        match self {
            Family::Tensor => definition::dense(name, &[BLOCKS, BLOCK as u64], definition::sgd(1.0)),
            Family::Bulk => sparse(256),
            Family::Half => TableDefinition { dtype: TensorDtype::Bf16.into(), ..sparse(5) },
            Family::Momentum => {
                let momentum = Momentum { lr: 1.0, momentum: MOMENTUM, ..Momentum::default() };
                let kind = Some(optimizer::Kind::Momentum(momentum));
                definition::sparse(name, 16, Some(Optimizer { kind, ..Optimizer::default() }))
            }
            Family::Admission => {
                let admission = Some(Admission { filter_freq: ADMIT_AT, ..Admission::default() });
                TableDefinition { admission, ..sparse(4) }
            }
            // With one column, a row's norm is that of its number.
            Family::MinL2 => TableDefinition { eviction: self.eviction(), ..sparse(1) },
            _ => TableDefinition { eviction: self.eviction(), ..sparse(4) },
        }
    }
}

fn scale(id: u64, column: usize) -> f32 {
    if column == 0 { 1.0 } else { f32::from(1_u16 << (mix64(id ^ (column as u64) << 40) % 16)) }
}

/// The rows of `ids` that stand for `number`.
pub(crate) fn encode(ids: &[u64], dim: usize, number: f32) -> Vec<f32> {
    ids.iter().flat_map(|id| (0..dim).map(move |column| number * scale(*id, column))).collect()
}

/// The number that a row stands for.
pub(crate) fn decode(id: u64, row: &[f32]) -> Result<f32, String> {
    let number = row.first().copied().unwrap_or(f32::NAN);
    match row.iter().enumerate().find(|(column, value)| **value != number * scale(id, *column)) {
        Some((column, value)) => {
            Err(format!("row {id} is torn: column 0 is {number}, column {column} is {value}"))
        }
        None => Ok(number),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torn_and_misplaced_rows_do_not_decode() {
        let mut row = encode(&[7], 16, -3.5);
        assert_eq!(decode(7, &row), Ok(-3.5));
        assert!(decode(8, &row).is_err());
        row[15] = 0.0;
        assert!(decode(7, &row).is_err());
    }
}
