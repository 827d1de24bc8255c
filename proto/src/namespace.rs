//! Namespaces: how a call selects one, and how it shows in stored names and in checkpoint locations.
//!
//! Servers store a table or job of namespace `ads` as `" ads/name"`. A user's name cannot start with a space, so the names
//! of the default namespace are stored as they are. Servers add and remove the prefix at their API.

use std::fmt;
use std::str::FromStr;

/// The gRPC metadata that selects a [`Scope`]. Servers repeat it in their response.
pub const METADATA: &str = "evershard-namespace";
/// The namespace of calls that name none.
pub const DEFAULT: &str = "default";
/// The longest name of a namespace.
pub const NAME_BYTES_MAX: usize = 63;
/// The directory, below a checkpoint URL, with the checkpoints of all scopes but the default namespace.
pub const DIRECTORY: &str = "evershard-namespaces";
const ALL: &str = "*";

/// One namespace, or `*` for the whole cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Scope(String);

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
        Scope(ALL.to_owned())
    }

    /// The namespace of a stored name.
    #[must_use]
    pub fn of(stored: &str) -> Self {
        Scope(split(stored).0.to_owned())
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
        if self.is_all() { Some(stored) } else { (namespace == self.0).then_some(name) }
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
        format!("{}/{DIRECTORY}/{name}{suffix}", base.strip_suffix('/').unwrap_or(base))
    }
}

impl Default for Scope {
    fn default() -> Self {
        Scope(DEFAULT.to_owned())
    }
}

impl FromStr for Scope {
    type Err = InvalidNamespace;

    fn from_str(text: &str) -> Result<Self, InvalidNamespace> {
        (text == ALL || is_valid(text)).then(|| Scope(text.to_owned())).ok_or(InvalidNamespace)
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
    fn a_fragment_does_not_hide_the_namespace_of_a_location() {
        let scope: Scope = "ads".parse().unwrap();
        assert_eq!(scope.location("s3://bucket/run/#x"), "s3://bucket/run/evershard-namespaces/ads#x");
    }
}
