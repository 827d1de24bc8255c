//! The access file: the name, role and hash of every valid token.

use std::collections::HashSet;
use std::fmt;
use std::path::Path;
use std::str::FromStr;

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

/// One token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// Who holds it, for the audit log.
    pub name: String,
    /// What it allows.
    pub role: Role,
    /// See [`hash_token`].
    pub sha256: String,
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
                "line {line}: expected [[token]] tables with name, role (read, train or admin) and sha256"
            )
        })?;
        let mut seen = HashSet::new();
        for Grant { name, sha256, .. } in &mut list.grants {
            check_name(name).map_err(|error| error.to_string())?;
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
pub(crate) fn check_name(name: &str) -> Result<(), SecurityError> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
    if (1..=64).contains(&name.len()) && name.bytes().all(is_plain) {
        return Ok(());
    }
    Err(SecurityError::Invalid("a token's name is 1 to 64 letters, digits, '.', '_', '-' or '@'".to_owned()))
}

/// The SHA-256 of a token, in lower-case hexadecimal. Servers compare only hashes, so timing reveals nothing about a token.
#[must_use]
pub fn hash_token(token: &str) -> String {
    hex(ring::digest::digest(&ring::digest::SHA256, token.as_bytes()).as_ref())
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
        assert_eq!(list.grants, [Grant { name: "ci".into(), role: Role::Train, sha256: hash.into() }]);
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
        ] {
            let error = AccessList::parse(&text).unwrap_err();
            assert!(error.contains(problem) && !error.contains("es_secret"), "{error}");
        }
    }
}
