//! What a follower stores in its job's cursor.
//!
//! ```text
//! <last number> <recovery epoch> <token> <source> <copies, as 3-9,12> <table being created> <incomplete jobs>
//! ```
//!
//! Releases up to 0.3.0 wrote and read only the first three words.

use std::collections::BTreeSet;
use std::fmt;

use evershard_checkpoint::follow::Token;
use evershard_checkpoint::hash::FileHash;
use evershard_proto::limits::TABLES_MAX;

const INCOMPLETE_MAX: usize = 256;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The highest number of a table here, to recognize tables that a restore has replaced.
    pub(super) last_number: u32,
    /// An unsafe recovery may lose rows.
    pub(super) recovery_epoch: u64,
    pub(super) token: Token,
    /// The hash of the URL that the token is of. `None` in an older cursor, which has no `copies` either.
    pub(super) source: Option<FileHash>,
    /// The numbers of the tables that a follower has created, or has taken over with `--force`.
    pub(super) copies: BTreeSet<u32>,
    /// The hash of the name of a table whose creation may have succeeded without its number being saved.
    pub(super) creating: Option<FileHash>,
    /// The CRC-32 of each name of a job whose layers the copy lacks. Only `est.load` reads it, to name the cause.
    pub(super) incomplete: Vec<u32>,
}

impl Cursor {
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let mut words = std::str::from_utf8(bytes).ok()?.split(' ');
        let mut cursor = Cursor {
            last_number: words.next()?.parse().ok()?,
            recovery_epoch: words.next()?.parse().ok()?,
            token: words.next()?.parse().ok()?,
            source: words.next().and_then(|word| word.parse().ok()),
            ..Cursor::default()
        };
        for range in words.next().into_iter().flat_map(|word| word.split_terminator(',')) {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let room = TABLES_MAX.saturating_sub(cursor.copies.len());
            cursor.copies.extend((first.parse::<u32>().ok()?..=last.parse().ok()?).take(room));
        }
        cursor.creating = words.next().and_then(|word| word.parse().ok());
        Some(cursor)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range = |run: &[u32]| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        };
        let numbers = Vec::from_iter(self.copies.iter().copied());
        let copies = Vec::from_iter(numbers.chunk_by(|one, next| next - one == 1).map(range)).join(",");
        let [source, creating] =
            [self.source, self.creating].map(|hash| hash.map(|hash| hash.to_string()).unwrap_or_default());
        let incomplete =
            Vec::from_iter(self.incomplete.iter().take(INCOMPLETE_MAX).map(u32::to_string)).join(",");
        write!(
            out,
            "{} {} {} {source} {copies} {creating} {incomplete}",
            self.last_number, self.recovery_epoch, self.token
        )
    }
}

#[cfg(test)]
mod tests {
    use evershard_formats::damaged;
    use proptest::prelude::*;

    use super::*;

    fn cursor() -> impl Strategy<Value = Cursor> {
        (prop::collection::btree_set(0..12_u32, 0..9), any::<bool>()).prop_map(|(copies, is_creating)| {
            let hash = Some(FileHash::of(b"x"));
            Cursor { source: hash, copies, creating: hash.filter(|_| is_creating), ..Cursor::default() }
        })
    }

    #[test]
    fn the_cursor_of_an_older_release_has_no_source() {
        let older = Cursor::parse(format!("7 1 {}", Token::default()).as_bytes());
        assert_eq!(older, Some(Cursor { last_number: 7, recovery_epoch: 1, ..Cursor::default() }));
    }

    proptest! {
        #[test]
        fn a_cursor_is_read_as_it_was_written(cursor in cursor()) {
            prop_assert_eq!(Cursor::parse(cursor.to_string().as_bytes()), Some(cursor));
        }

        #[test]
        fn fuzz_follow_cursor(bytes in damaged(cursor().prop_map(|cursor| cursor.to_string().into_bytes()))) {
            prop_assert!(Cursor::parse(&bytes).is_none_or(|cursor| cursor.copies.len() <= TABLES_MAX));
        }
    }
}
