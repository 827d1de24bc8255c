//! The shape and the header of a row, which the storage and the optimizers share.
//!
//! A row is one record everywhere (memory, RocksDB, checkpoint, a trainer's cache): header, weights, optimizer slots, notes. Weights and slots are
//! adjacent, so an optimizer touches one run of cache lines. Notes are words about the row's use, in tables that ask for them;
//! they lie behind the slots, as floats of their bits.
//!
//! A record is a live row, a tombstone, or counting: an id that its table does not admit yet. A counting record reads as absent;
//! it has no weights, `steps` is how often the id came, and on disk only its notes follow the header.

/// How many floats the rows of a table have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RowShape {
    /// Floats of weights.
    pub dim: u32,
    /// Floats of optimizer state, right behind the weights.
    pub state: u32,
    /// Words about the row's use, behind the state.
    pub notes: u32,
}

impl RowShape {
    /// Rows without notes.
    #[must_use]
    pub const fn plain(dim: u32, state: u32) -> Self {
        RowShape { dim, state, notes: 0 }
    }

    /// Weights, state and notes together.
    #[must_use]
    pub const fn floats(self) -> usize {
        self.dim as usize + self.state as usize + self.notes as usize
    }

    /// Where the notes begin.
    #[must_use]
    pub const fn notes_at(self) -> usize {
        self.dim as usize + self.state as usize
    }

    /// How many floats of a record are on disk: all of a live row, the notes of a counting one, none of a tombstone.
    #[must_use]
    pub const fn stored_floats(self, header: RowHeader) -> usize {
        if header.is_tombstone() {
            0
        } else if header.is_counting() {
            self.notes as usize
        } else {
            self.floats()
        }
    }
}

/// What a row carries besides its floats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RowHeader {
    /// Index of the log entry that last changed the row; replay skips entries at or below it. 0 for rows that entered a
    /// new group. At most [`RowHeader::VERSION_MAX`].
    pub version: u64,
    /// How often the optimizer ran on this row (Adam's bias correction). Of a counting record: how often its id came.
    pub steps: u32,
    /// [`RowHeader::TOMBSTONE`], [`RowHeader::COUNTING`] or none; at most [`RowHeader::FLAGS_MAX`].
    pub flags: u32,
}

impl RowHeader {
    /// The row was removed; what remains is its version, until `replay_from` has passed it.
    pub const TOMBSTONE: u32 = 1;

    /// Not a row yet: its id came less often than its table asks for.
    pub const COUNTING: u32 = 2;

    /// Flags that a row can have.
    pub const FLAGS_MAX: u32 = 0x7f;

    /// Versions that a row can have: in memory they share a word with the flags. A log of a million entries a second takes two
    /// thousand years to get there.
    pub const VERSION_MAX: u64 = (1 << 56) - 1;

    /// Whether the row was removed.
    #[must_use]
    pub const fn is_tombstone(&self) -> bool {
        self.flags & Self::TOMBSTONE != 0
    }

    /// Whether it only counts how often its id came.
    #[must_use]
    pub const fn is_counting(&self) -> bool {
        self.flags & (Self::TOMBSTONE | Self::COUNTING) == Self::COUNTING
    }

    /// Whether there is a row: neither removed nor only counting.
    #[must_use]
    pub const fn is_live(&self) -> bool {
        self.flags & (Self::TOMBSTONE | Self::COUNTING) == 0
    }
}
