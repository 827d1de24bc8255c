//! Parts of the input that import cannot read. They may hold the ids or the vectors, so neither is found by elimination
//! while one of them has a fitting size.

use std::ops::RangeInclusive;

use crate::ImportError;
use crate::field::Field;

#[derive(Debug, Clone)]
pub(crate) struct Unread {
    /// A file, or an entry of one.
    pub(crate) name: String,
    /// Such as "a pickled NumPy array".
    pub(crate) what: &'static str,
    /// The row counts of the tables that it could belong to.
    pub(crate) rows: RangeInclusive<u64>,
    pub(crate) holds: Holds,
}

/// What an unread entry could be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holds {
    Ids,
    Vectors,
    Either,
}

/// The row counts that `count` keys could name. A vocabulary often leaves out a few special rows.
pub(crate) fn rows_of_keys(count: u64) -> RangeInclusive<u64> {
    count..=count.saturating_add(count / 100 + 2)
}

/// Whether a name says that its field holds embeddings.
pub(crate) fn is_vector_name(name: &str) -> bool {
    let name = name.to_lowercase();
    ["emb", "vec", "weight", "feat", "factor", "values"].iter().any(|word| name.contains(word))
}

impl Unread {
    /// Content of which nothing is known.
    pub(crate) fn opaque(name: String, what: &'static str) -> Self {
        Unread { name, what, rows: 1..=u64::MAX, holds: Holds::Either }
    }

    fn may_be(&self, wanted: Holds, rows: &[u64]) -> bool {
        [wanted, Holds::Either].contains(&self.holds) && rows.iter().any(|rows| self.rows.contains(rows))
    }

    pub(crate) fn describe(&self) -> String {
        format!("'{}' is {}, which import does not read", self.name, self.what)
    }
}

/// Refuses row numbers, or `ids` that nothing marks as such, beside an entry that could be the real ids. `rows` are the
/// row counts of the table and its parts.
pub(crate) fn check_ids(unread: &[Unread], ids: Option<&Field>, rows: &[u64]) -> Result<(), ImportError> {
    let rival = unread
        .iter()
        .find(|entry| entry.may_be(Holds::Ids, rows) && ids.is_none_or(|ids| ids.name != entry.name));
    let Some(entry) = rival.filter(|_| ids.is_none_or(|ids| !ids.is_named_id())) else { return Ok(()) };
    let flag = ids.map_or("--row-numbers".into(), |ids| format!("--ids '{}'", ids.name));
    Err(ImportError::Input(format!(
        "{}, and it may hold the ids or keys: save them as a plain array, list or column in the order of the rows. If it does not, pass {flag}",
        entry.describe()
    )))
}

/// Refuses `vectors` that nothing marks as such, beside an entry that could be the real vectors.
pub(crate) fn check_vectors(unread: &[Unread], vectors: &Field, rows: &[u64]) -> Result<(), ImportError> {
    let is_marked = !vectors.is_scalar() && is_vector_name(&vectors.name);
    let is_rival = |entry: &&Unread| entry.may_be(Holds::Vectors, rows) && entry.name != vectors.name;
    let Some(entry) = unread.iter().find(is_rival).filter(|_| !is_marked) else { return Ok(()) };
    Err(ImportError::Input(format!(
        "{}, and it may hold the vectors: save them as a plain array or a flat list. If it does not, pass --array '{}'",
        entry.describe(),
        vectors.name
    )))
}
