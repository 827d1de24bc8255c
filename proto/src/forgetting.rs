//! Which tables a [`Forgetting`] covers. The meta group and the readers of checkpoints both ask this.

use crate::namespace::split;
use crate::v1::Forgetting;

/// The ids of one record. `evershardctl` divides a longer list.
pub const IDS_MAX: usize = 1 << 17;
/// A record's id stays below this, because most readers of a manifest take its numbers for doubles.
pub const ID_LIMIT: u64 = 1 << f64::MANTISSA_DIGITS;

impl Forgetting {
    /// The ids of its rows.
    pub fn row_ids(&self) -> impl Iterator<Item = u64> {
        self.ids.as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes))
    }

    /// Whether its fields are within their limits.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let (ids, rest) = self.ids.as_chunks::<8>();
        (1..ID_LIMIT).contains(&self.id) && ids.len() <= IDS_MAX && rest.is_empty()
    }

    /// Whether it covers the table of this stored name, in a line of descent that has `jobs`: their stored names and their ids.
    pub fn covers<'a>(
        &self,
        table: &str,
        line: &str,
        jobs: impl IntoIterator<Item = (&'a str, u64)>,
    ) -> bool {
        let (namespace, name) = split(table);
        let is_named = name == self.table && self.lines.iter().any(|own| own == line);
        let run = table.strip_suffix(&self.suffix);
        let is_of = |(job, id): (&str, u64)| Some(job) == run && self.jobs.contains(&id);
        namespace == self.namespace && (is_named || jobs.into_iter().any(is_of))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_covers_its_table_in_its_line_and_in_the_forks_of_its_run() {
        let record = Forgetting {
            namespace: "ads".into(),
            table: "ranker.user".into(),
            lines: vec!["own".into()],
            jobs: vec![7],
            suffix: ".user".into(),
            ..Forgetting::default()
        };
        assert!(record.covers(" ads/ranker.user", "own", []));
        assert!(record.covers(" ads/trial.user", "other", [(" ads/trial", 7)]));
        assert!(!record.covers(" ads/ranker.user", "other", [(" ads/ranker", 8)]), "a namesake");
        assert!(!record.covers(" ads/trial.item", "own", [(" ads/trial", 7)]));
        assert!(!record.covers("ranker.user", "own", [("ranker", 7)]), "another namespace");
    }
}
