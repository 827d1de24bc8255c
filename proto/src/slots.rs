//! The names and sizes of each optimizer's state, for export and import.

use crate::v1::{Optimizer, optimizer};

/// A part of a row's optimizer state, under the name that PyTorch has for it.
#[derive(Debug, Clone, Copy)]
pub struct Slot {
    /// Such as `exp_avg`.
    pub name: &'static str,
    /// Its values per row.
    pub count: usize,
    /// Their value in a row that was never updated.
    pub initial: f32,
}

/// The parts of a row's state, in their order; `None` of an optimizer that this build does not know.
#[must_use]
pub fn slots_of(optimizer: &Optimizer, dim: usize) -> Option<Vec<Slot>> {
    let slot = |name, initial| Slot { name, count: dim, initial };
    Some(match optimizer.kind.as_ref()? {
        optimizer::Kind::Sgd(_) => Vec::new(),
        optimizer::Kind::Momentum(_) => vec![slot("momentum_buffer", 0.0)],
        optimizer::Kind::Adagrad(rule) => vec![slot("sum", rule.initial_accumulator)],
        optimizer::Kind::RowwiseAdagrad(rule) => {
            vec![Slot { name: "sum", count: 1, initial: rule.initial_accumulator }]
        }
        optimizer::Kind::Adam(_) | optimizer::Kind::AdamW(_) | optimizer::Kind::SparseAdam(_) => {
            vec![slot("exp_avg", 0.0), slot("exp_avg_sq", 0.0)]
        }
        optimizer::Kind::Ftrl(_) => vec![slot("z", 0.0), slot("n", 0.0)],
        optimizer::Kind::RmsProp(rule) => {
            let mut slots = vec![slot("square_avg", 0.0)];
            slots.extend(rule.centered.then(|| slot("grad_avg", 0.0)));
            slots.extend((rule.momentum > 0.0).then(|| slot("momentum_buffer", 0.0)));
            slots
        }
    })
}
