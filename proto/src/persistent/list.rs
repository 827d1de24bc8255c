//! A persistent list whose items can be looked up by their numbers.

use std::fmt;
use std::ops::{Index, IndexMut, Range};
use std::sync::Arc;

use imbl::{OrdMap, Vector};

use super::codec::Repeated;
use crate::v1;

/// An item of a [`List`].
pub trait Numbered: Clone {
    /// It must not change while the item is in a list.
    fn key(&self) -> u64;
}

macro_rules! numbered {
    ($($message:ident.$field:ident),*) => {$(
        impl Numbered for v1::$message {
            fn key(&self) -> u64 {
                self.$field.into()
            }
        }
    )*};
}

numbered!(
    GroupPlacement.group,
    MetaTable.number,
    MetaSession.session,
    MetaJob.number,
    FinishedSplit.group,
    StepDecision.job,
    Launch.number,
    Recovery.number,
    SetAside.number,
    Forgetting.id
);

/// Looking up, changing or appending an item takes logarithmic time. Removing one takes linear time, but copies no other.
#[derive(Clone, Default)]
pub struct List<T> {
    items: Vector<Arc<T>>,
    /// By number, the position of the first item that has it.
    positions: OrdMap<u64, usize>,
}

impl<T: Numbered> List<T> {
    /// The number of items.
    #[must_use]
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Whether there is no item.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Where the item with this number is.
    #[must_use]
    pub fn position_of(&self, number: u64) -> Option<usize> {
        self.positions.get(&number).copied()
    }

    /// The item with this number.
    #[must_use]
    pub fn numbered(&self, number: u64) -> Option<&T> {
        self.position_of(number).map(|at| &self[at])
    }

    /// The item with this number, which is copied if another list shares it.
    pub fn numbered_mut(&mut self, number: u64) -> Option<&mut T> {
        self.position_of(number).map(|at| &mut self[at])
    }

    /// The first item that fits. Only that one is copied.
    pub fn find_mut(&mut self, fits: impl FnMut(&T) -> bool) -> Option<&mut T> {
        self.iter().position(fits).map(|at| &mut self[at])
    }

    /// The oldest item.
    #[must_use]
    pub fn first(&self) -> Option<&T> {
        self.iter().next()
    }

    /// In order.
    #[must_use]
    pub fn iter(&self) -> Iter<'_, T> {
        Iter { list: self, left: 0..self.len() }
    }

    /// Copies every shared item that it visits.
    pub fn iter_mut(&mut self) -> impl DoubleEndedIterator<Item = &mut T> {
        self.items.iter_mut().map(Arc::make_mut)
    }

    /// Appends an item.
    pub fn push(&mut self, item: T) {
        self.push_shared(Arc::new(item));
    }

    fn push_shared(&mut self, item: Arc<T>) {
        self.positions.entry(item.key()).or_insert(self.items.len());
        self.items.push_back(item);
    }

    /// Removes the item at a position.
    ///
    /// # Panics
    /// If there is none.
    pub fn remove(&mut self, at: usize) -> T {
        let (removed, mut positions) = (self[at].clone(), 0..);
        self.retain(|_| positions.next() != Some(at));
        removed
    }

    /// Keeps the items that fit.
    pub fn retain(&mut self, mut fits: impl FnMut(&T) -> bool) {
        self.rebuild(|item| fits(item));
    }

    /// Copies every shared item, and keeps those that fit.
    pub fn retain_mut(&mut self, mut fits: impl FnMut(&mut T) -> bool) {
        self.rebuild(|item| fits(Arc::make_mut(item)));
    }

    /// Removes all items.
    pub fn clear(&mut self) {
        self.rebuild(|_| false);
    }

    fn rebuild(&mut self, mut fits: impl FnMut(&mut Arc<T>) -> bool) {
        self.positions.clear();
        for mut item in std::mem::take(&mut self.items) {
            if fits(&mut item) {
                self.push_shared(item);
            }
        }
    }
}

impl<T> Index<usize> for List<T> {
    type Output = T;

    fn index(&self, at: usize) -> &T {
        &self.items[at]
    }
}

impl<T: Clone> IndexMut<usize> for List<T> {
    fn index_mut(&mut self, at: usize) -> &mut T {
        Arc::make_mut(&mut self.items[at])
    }
}

impl<T: Numbered + PartialEq> PartialEq for List<T> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other)
    }
}

impl<T: Numbered + fmt::Debug> fmt::Debug for List<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self).finish()
    }
}

impl<T: Numbered> Extend<T> for List<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, items: I) {
        items.into_iter().for_each(|item| self.push(item));
    }
}

impl<T: Numbered> FromIterator<T> for List<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut list = List { items: Vector::new(), positions: OrdMap::new() };
        list.extend(items);
        list
    }
}

impl<T: Numbered> From<Vec<T>> for List<T> {
    fn from(items: Vec<T>) -> Self {
        items.into_iter().collect()
    }
}

impl<'a, T: Numbered> IntoIterator for &'a List<T> {
    type Item = &'a T;
    type IntoIter = Iter<'a, T>;

    fn into_iter(self) -> Iter<'a, T> {
        self.iter()
    }
}

impl<T: Numbered + prost::Message + Default> Repeated for List<T> {
    type Item = T;

    fn append(&mut self, item: T) {
        self.push(item);
    }

    fn field_bytes(&self, tag: u32) -> usize {
        self.iter().map(|item| prost::encoding::message::encoded_len(tag, item)).sum()
    }
}

/// The items of a [`List`].
#[derive(Clone)]
pub struct Iter<'a, T> {
    list: &'a List<T>,
    left: Range<usize>,
}

impl<'a, T> Iterator for Iter<'a, T> {
    type Item = &'a T;

    fn next(&mut self) -> Option<&'a T> {
        Some(&self.list[self.left.next()?])
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.left.size_hint()
    }
}

impl<T> DoubleEndedIterator for Iter<'_, T> {
    fn next_back(&mut self) -> Option<Self::Item> {
        Some(&self.list[self.left.next_back()?])
    }
}

impl<T> ExactSizeIterator for Iter<'_, T> {}
