//! Namespaces: how a call selects one, and how it shows in stored names and in checkpoint locations.
//!
//! Servers store a table or job of namespace `ads` as `" ads/name"`. A user's name cannot start with a space, so the names
//! of the default namespace are stored as they are. Servers add and remove the prefix at their API.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The gRPC metadata that selects a [`Scope`]. Servers repeat it in their response.
pub const METADATA: &str = "evershard-namespace";
/// The namespace of calls that name none.
pub const DEFAULT: &str = "default";
/// The longest name of a namespace.
pub const NAME_BYTES_MAX: usize = 63;
/// The directory, below a checkpoint URL, with the checkpoints of all scopes but the default namespace.
pub const DIRECTORY: &str = "evershard-namespaces";
/// Holds the tables of runs that were set aside, under their numbers.
pub const DISCARDED: &str = "evershard.discarded";
const ALL: &str = "*";

/// One namespace, or `*` for the whole cluster. It can be [narrowed](Scope::narrowed_to) to some of its tables and jobs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Scope(String, Option<Arc<BTreeSet<String>>>);

/// Not the name of a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a namespace has 1 to {NAME_BYTES_MAX} characters from a-z, 0-9, '.', '_' and '-', and starts with a letter or digit"
)]
pub struct InvalidNamespace;

fn is_valid(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    name.len() <= NAME_BYTES_MAX
        && name.bytes().next().is_some_and(is_plain)
        && name.bytes().all(|byte| is_plain(byte) || b"._-".contains(&byte))
}

/// The namespace of a stored name, and the name within it.
#[must_use]
pub fn split(stored: &str) -> (&str, &str) {
    let parts = stored.strip_prefix(' ').and_then(|rest| rest.split_once('/'));
    parts.filter(|(namespace, _)| is_valid(namespace) && *namespace != DEFAULT).unwrap_or((DEFAULT, stored))
}

impl Scope {
    /// The whole cluster. Names appear as they are stored.
    #[must_use]
    pub fn all() -> Self {
        Scope(ALL.to_owned(), None)
    }

    /// The namespace of a stored name.
    #[must_use]
    pub fn of(stored: &str) -> Self {
        Scope(split(stored).0.to_owned(), None)
    }

    /// Only the tables and jobs of these names in this namespace.
    #[must_use]
    pub fn narrowed_to(self, names: impl IntoIterator<Item = String>) -> Self {
        Scope(self.0, Some(Arc::new(names.into_iter().collect())))
    }

    /// The names that it was narrowed to, if it was.
    #[must_use]
    pub fn only(&self) -> Option<&BTreeSet<String>> {
        self.1.as_deref()
    }

    /// Whether both are in one namespace, and may have a table or job in common.
    #[must_use]
    pub fn overlaps(&self, other: &Scope) -> bool {
        self.0 == other.0 && self.only().zip(other.only()).is_none_or(|(own, other)| !own.is_disjoint(other))
    }

    /// The namespace's name, or `*`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this is the whole cluster.
    #[must_use]
    pub fn is_all(&self) -> bool {
        self.0 == ALL
    }

    /// Whether this is the default namespace.
    #[must_use]
    pub fn is_default(&self) -> bool {
        self.0 == DEFAULT
    }

    /// Whether a stored name belongs here.
    #[must_use]
    pub fn contains(&self, stored: &str) -> bool {
        self.local(stored).is_some()
    }

    /// What a stored name is called here; `None` if it belongs elsewhere.
    #[must_use]
    pub fn local<'a>(&self, stored: &'a str) -> Option<&'a str> {
        let (namespace, name) = split(stored);
        if self.is_all() {
            Some(stored)
        } else {
            (namespace == self.0 && self.1.as_ref().is_none_or(|only| only.contains(name))).then_some(name)
        }
    }

    /// How a name of this scope is stored; `None` if it would reach into another namespace.
    #[must_use]
    pub fn stored(&self, name: &str) -> Option<String> {
        let stored =
            if self.is_all() || self.is_default() { name.to_owned() } else { format!(" {}/{name}", self.0) };
        self.contains(&stored).then_some(stored)
    }

    /// Where this scope's checkpoints are, below the URL that users give.
    #[must_use]
    pub fn location(&self, url: &str) -> String {
        if self.is_default() {
            return url.to_owned();
        }
        let (base, suffix) = url.split_at(url.find(['?', '#']).unwrap_or(url.len()));
        let name = if self.is_all() { "_all" } else { &self.0 };
        format!("{}/{DIRECTORY}/{name}{suffix}", base.trim_suffix('/'))
    }
}

impl Default for Scope {
    fn default() -> Self {
        Scope(DEFAULT.to_owned(), None)
    }
}

impl FromStr for Scope {
    type Err = InvalidNamespace;

    fn from_str(text: &str) -> Result<Self, InvalidNamespace> {
        (text == ALL || is_valid(text)).then(|| Scope(text.to_owned(), None)).ok_or(InvalidNamespace)
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_name_never_leaves_its_namespace(name in "( |/|a|b|default|é){0,6}", own in 0..3usize) {
            let scopes: [Scope; 3] = [DEFAULT, "a", "ab"].map(|name| name.parse().unwrap());
            let stored = scopes[own].stored(&name);
            prop_assert!(stored.is_some() || name.starts_with(' '));
            for (at, scope) in scopes.iter().enumerate() {
                if let Some(stored) = &stored {
                    prop_assert_eq!(scope.local(stored), (at == own).then_some(name.as_str()));
                }
            }
        }
    }

    #[test]
    fn a_narrowed_scope_has_only_its_names() {
        let ads: Scope = "ads".parse().unwrap();
        let run = |name: &str| ads.clone().narrowed_to([name.to_owned()]);
        assert!(run("a").contains(" ads/a") && !run("a").contains(" ads/b") && !run("a").contains("a"));
        assert!(run("a").overlaps(&ads) && run("a").overlaps(&run("a")) && !run("a").overlaps(&run("b")));
    }

    #[test]
    fn a_fragment_does_not_hide_the_namespace_of_a_location() {
        let scope: Scope = "ads".parse().unwrap();
        assert_eq!(scope.location("s3://bucket/run/#x"), "s3://bucket/run/evershard-namespaces/ads#x");
    }
}
