//! The access file: the name, roles, expiry and hash of every token.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use crate::{SecurityError, pem};

/// What a token allows. Each role includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Pull rows and read status.
    Read,
    /// Also create tables, push, run jobs and create checkpoints.
    Train,
    /// Also drop, restore and reconfigure.
    Admin,
}

impl Role {
    /// In ascending order.
    pub const ALL: [Role; 3] = [Role::Read, Role::Train, Role::Admin];
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Read => "read",
            Role::Train => "train",
            Role::Admin => "admin",
        })
    }
}

impl FromStr for Role {
    type Err = SecurityError;

    fn from_str(text: &str) -> Result<Self, SecurityError> {
        let role = Role::ALL.into_iter().find(|role| role.to_string() == text);
        role.ok_or_else(|| SecurityError::Invalid("the roles are read, train and admin".to_owned()))
    }
}

/// One token. Servers without namespaces refuse a file that uses `namespaces` or `expires_at`, so they never
/// grant more than it says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// Who holds it, for the audit log.
    pub name: String,
    /// Its role on the whole cluster, and so in every namespace.
    pub role: Option<Role>,
    /// See [`hash_token`].
    pub sha256: String,
    /// The Unix time, in seconds, from which it is refused.
    pub expires_at: Option<u64>,
    /// Its roles in single namespaces.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub namespaces: BTreeMap<String, Role>,
}

impl Grant {
    /// The higher of the cluster-wide role and the namespace's. For `*`, only the cluster-wide role counts.
    #[must_use]
    pub fn role_in(&self, namespace: &str) -> Option<Role> {
        self.role.max(self.namespaces.get(namespace).copied().filter(|_| namespace != "*"))
    }

    /// By the system clock.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        self.expires_at.is_some_and(|at| !UNIX_EPOCH.elapsed().is_ok_and(|now| now.as_secs() < at))
    }

    pub(crate) fn check(&self) -> Result<(), SecurityError> {
        check_name(&self.name)?;
        let problem = if self.role.is_none() && self.namespaces.is_empty() {
            "needs a role, on the cluster or in a namespace"
        } else if self.namespaces.keys().any(|namespace| check_name(namespace).is_err()) {
            "names an invalid namespace; use `role` for the whole cluster"
        } else {
            return Ok(());
        };
        Err(SecurityError::Invalid(format!("token {} {problem}", self.name)))
    }
}

/// The content of an access file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessList {
    /// Required, so that a truncated file is an error instead of revoking every token.
    #[serde(rename = "token")]
    pub grants: Vec<Grant>,
}

impl AccessList {
    /// Blocks on the disk.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn read(path: &Path) -> Result<Self, SecurityError> {
        Self::parse(&pem::read(path)?).map_err(|problem| SecurityError::file(path, problem))
    }

    fn parse(text: &str) -> Result<Self, String> {
        // The parser's messages quote the input, where someone may have pasted a token.
        let mut list: Self = toml::from_str(text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            let line = before.matches('\n').count() + 1;
            format!(
                "line {line}: expected [[token]] tables with name, sha256, role (read, train or admin) or \
                 namespaces (a role for each), and optionally expires_at (Unix seconds)"
            )
        })?;
        let mut seen = HashSet::new();
        for grant in &mut list.grants {
            grant.check().map_err(|error| error.to_string())?;
            let Grant { name, sha256, .. } = grant;
            sha256.make_ascii_lowercase();
            if sha256.len() != 64 || !sha256.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                return Err(format!("token {name}: sha256 must be 64 hexadecimal digits"));
            }
            if *sha256 == hash_token("") {
                return Err(format!("token {name} is empty"));
            }
            if !seen.insert(sha256.clone()) {
                return Err(format!("token {name} is listed twice"));
            }
        }
        Ok(list)
    }
}

/// Names appear in log lines and file names.
fn check_name(name: &str) -> Result<(), SecurityError> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
    if (1..=64).contains(&name.len()) && name.bytes().all(is_plain) {
        return Ok(());
    }
    Err(SecurityError::Invalid("a token's name is 1 to 64 letters, digits, '.', '_', '-' or '@'".to_owned()))
}

/// The SHA-256 of a token, in lower-case hexadecimal. Servers compare only hashes, so timing reveals nothing about a token.
#[must_use]
pub fn hash_token(token: &str) -> String {
    hex(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, token.as_bytes()).as_ref())
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(role: &str, sha256: &str) -> String {
        format!("[[token]]\nname = 'ci'\nrole = '{role}'\nsha256 = '{sha256}'\n")
    }

    #[test]
    fn hashes_are_those_of_sha256sum() {
        let hash = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(hash_token("abc"), hash);
        let list = AccessList::parse(&entry("train", &hash.to_uppercase())).unwrap();
        assert_eq!(list.grants[0].sha256, hash);
    }

    #[test]
    fn a_cluster_wide_token_keeps_its_meaning_and_format() {
        let text = entry("train", &hash_token("abc"));
        let list = AccessList::parse(&text).unwrap();
        assert_eq!(["*", "default", "ads"].map(|name| list.grants[0].role_in(name)), [Some(Role::Train); 3]);
        assert!(!list.grants[0].is_expired());
        assert_eq!(toml::to_string(&list).unwrap().replace('"', "'"), text);
    }

    #[test]
    fn the_higher_role_counts() {
        let text = entry("train", &hash_token("abc")) + "namespaces = { a = 'admin', b = 'read' }";
        let mut grant = AccessList::parse(&text).unwrap().grants.remove(0);
        let roles = |grant: &Grant| ["a", "b", "default", "*"].map(|name| grant.role_in(name));
        assert_eq!(roles(&grant), [Role::Admin, Role::Train, Role::Train, Role::Train].map(Some));
        grant.role = None;
        assert_eq!(roles(&grant), [Some(Role::Admin), Some(Role::Read), None, None]);
    }

    #[test]
    fn a_token_expires_at_its_time() {
        let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
        for (at, is_expired) in [(0, true), (now, true), (now + 3600, false)] {
            let text = format!("{}expires_at = {at}", entry("read", &hash_token("abc")));
            assert_eq!(AccessList::parse(&text).unwrap().grants[0].is_expired(), is_expired);
        }
    }

    #[test]
    fn invalid_files_are_refused_without_being_quoted() {
        let hash = hash_token("abc");
        for (text, problem) in [
            (String::new(), "line 1"),
            ("es_secret".to_owned(), "line 1"),
            (entry("es_secret", &hash), "line 3"),
            (entry("read", "es_secret"), "64 hexadecimal"),
            (entry("read", &hash_token("")), "is empty"),
            (entry("read", &hash) + &entry("admin", &hash), "twice"),
            (entry("read", &hash).replace("role = 'read'", ""), "needs a role"),
            (entry("read", &hash) + "namespaces = { '*' = 'admin' }", "invalid namespace"),
        ] {
            let error = AccessList::parse(&text).unwrap_err();
            assert!(error.contains(problem) && !error.contains("es_secret"), "{error}");
        }
    }
}
