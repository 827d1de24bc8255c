//! The first few of many items.

use std::collections::BinaryHeap;

/// Keeps the lowest items that it is offered, up to a limit.
#[derive(Debug, Clone)]
pub struct Top<T> {
    limit: usize,
    kept: BinaryHeap<T>,
}

impl<T: Ord + Clone> Top<T> {
    pub(super) fn new(limit: usize) -> Self {
        Top { limit, kept: BinaryHeap::new() }
    }

    pub(super) fn offer(&mut self, item: T) {
        if self.kept.len() < self.limit {
            self.kept.push(item);
        } else if let Some(mut highest) = self.kept.peek_mut()
            && item < *highest
        {
            *highest = item;
        }
    }

    /// In ascending order.
    #[must_use]
    pub fn sorted(&self) -> Vec<T> {
        self.kept.clone().into_sorted_vec()
    }
}
