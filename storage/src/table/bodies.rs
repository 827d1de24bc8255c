//! The floats of live rows, in a table whose other records are small.
//!
//! A table with admission may count many more ids than it has rows. Its slots therefore hold only a header, a link and the
//! notes. A live row links to a *body* with its weights, optimizer state and notes. Bodies are dense: the last one moves into
//! the place of a freed one, so their memory follows the number of rows.

use super::RowShape;
use super::arena::Arena;
use super::slot::Slot;

#[derive(Debug)]
pub(super) struct Bodies {
    /// The key of a body is the number of its slot.
    arena: Arena,
}

/// The first float of a slot has the bits of its body's number plus one, or 0.
#[inline]
fn link_in(slots: &Arena, slot: Slot) -> Option<Slot> {
    slots.row(slot).1[0].to_bits().checked_sub(1).map(Slot::from_number)
}

fn set_link(slots: &mut Arena, slot: Slot, body: Option<Slot>) {
    slots.row_mut(slot).1[0] = f32::from_bits(body.map_or(0, |body| body.number() + 1));
}

impl Bodies {
    pub(super) fn new(shape: RowShape) -> Self {
        Bodies { arena: Arena::new(shape) }
    }

    /// The shape of the slots that link to rows of this shape.
    pub(super) fn slot_shape(shape: RowShape) -> RowShape {
        RowShape { dim: 1, state: 0, notes: shape.notes }
    }

    pub(super) fn len(&self) -> u32 {
        self.arena.used()
    }

    pub(super) fn bytes(&self) -> usize {
        self.arena.bytes()
    }

    pub(super) fn row_bytes(&self) -> usize {
        self.arena.row_bytes()
    }

    /// The floats of a slot's body, or else its notes.
    #[inline]
    pub(super) fn floats<'a>(&'a self, slots: &'a Arena, slot: Slot) -> &'a [f32] {
        link_in(slots, slot).map_or_else(|| &slots.row(slot).1[1..], |body| self.arena.row(body).1)
    }

    #[inline]
    pub(super) fn prefetch(&self, slots: &Arena, slot: Slot, floats: usize) {
        if let Some(body) = link_in(slots, slot) {
            self.arena.prefetch(body, floats);
        }
    }

    /// The floats of a slot's body. A new body has zeros, and the slot's notes.
    #[inline]
    pub(super) fn attach(&mut self, slots: &mut Arena, slot: Slot) -> &mut [f32] {
        if let Some(body) = link_in(slots, slot) {
            return self.arena.row_mut(body).1;
        }
        let body = self.arena.allocate(slot.number().into());
        set_link(slots, slot, Some(body));
        let notes_at = self.arena.shape().notes_at();
        let floats = self.arena.row_mut(body).1;
        floats[notes_at..].copy_from_slice(&slots.row(slot).1[1..]);
        floats
    }

    /// Frees a slot's body, if it has one. The slot gets its notes.
    pub(super) fn detach(&mut self, slots: &mut Arena, slot: Slot) {
        let Some(body) = link_in(slots, slot) else { return };
        let notes = &self.arena.row(body).1[self.arena.shape().notes_at()..];
        slots.row_mut(slot).1[1..].copy_from_slice(notes);
        set_link(slots, slot, None);
        if let Some(owner) = self.arena.swap_remove(body) {
            // Fits: it is the number of a slot.
            set_link(slots, Slot::from_number(owner as u32), Some(body));
        }
    }
}
