//! The configuration file: named contexts, each a cluster and how to talk to it.
//!
//! ```toml
//! current = "prod"
//!
//! [contexts.prod]
//! endpoints = ["http://10.0.0.1:7400", "http://10.0.0.2:7400"]
//! namespace = "ads"
//! output = "table"    # or "json"
//! timeout = 30        # seconds
//! tls_ca = "/etc/evershard/ca.crt"
//! token_file = "/etc/evershard/admin.token"
//! ```
//!
//! Invariants:
//! - a key that is not known is an error that names it: a misspelt one would be another cluster;
//! - the file is replaced as a whole, and what the user wrote around our values (comments, order) stays.
//!
//! Not here: what wins over what (`settings`).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use evershard_proto::namespace::InvalidNamespace;
use serde::{Deserialize, Serialize};
use toml_edit::{Array, DocumentMut, Item, Table, value};

use super::TIMEOUT_MAX;
use crate::cli::Output;

const VARIABLE: &str = "EVERSHARD_CONFIG";

/// The configuration makes no sense, or cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    /// The file cannot be read or written.
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// A file that was named is not there.
    #[error(
        "{path}, which {VARIABLE} names, is not there: `evershardctl context set NAME --endpoints URL` makes it"
    )]
    Missing { path: PathBuf },
    /// It is not what it should be; names the line and the key.
    #[error("{path}: {what}")]
    Malformed { path: PathBuf, what: String },
    /// No such context.
    #[error("there is no context {name} in {path}; there are: {existing}")]
    Unknown { name: String, path: PathBuf, existing: String },
    /// A context's name.
    #[error("{name:?} cannot be a context's name: letters, digits, '.', '_' and '-', at most 64")]
    Name { name: String },
    /// The namespace of a context or an environment variable.
    #[error("invalid namespace {value:?} from {from}: {source}")]
    Namespace { value: String, from: &'static str, source: InvalidNamespace },
    /// An environment variable.
    #[error("{name} is {value:?}: expected {expected}")]
    Variable { name: &'static str, value: String, expected: &'static str },
    /// Neither a home nor a variable says where the file is.
    #[error("there is no home directory: name the configuration file in {VARIABLE}")]
    NoHome,
}

/// A cluster, and how to talk to it. What is not there is left to defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    pub(crate) endpoints: Option<Vec<String>>,
    pub(crate) output: Option<Output>,
    pub(crate) timeout: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tls_ca: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token_file: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) namespace: Option<String>,
}

/// What the file says.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Content {
    current: Option<String>,
    #[serde(default)]
    contexts: BTreeMap<String, Context>,
}

/// The file, as read.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConfigFile {
    /// `None` when nobody says where it is.
    path: Option<PathBuf>,
    text: DocumentMut,
    content: Content,
}

/// Refuses names that would be hard to type or to see.
pub(crate) fn check_name(name: &str) -> Result<(), ConfigError> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let fits = (1..=64).contains(&name.len()) && name.chars().all(is_plain);
    if fits { Ok(()) } else { Err(ConfigError::Name { name: name.to_owned() }) }
}

impl ConfigFile {
    /// Reads the file that the environment names, or the usual one. One that is not there is empty; but not one that is named, unless
    /// `may_be_new`.
    pub(crate) fn read(
        variable: impl Fn(&str) -> Option<String>,
        may_be_new: bool,
    ) -> Result<Self, ConfigError> {
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let named = variable(VARIABLE);
        let is_named = named.is_some();
        let usual = || {
            let folder = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
            Some(folder?.join("evershard").join("ctl.toml"))
        };
        let Some(path) = named.or_else(usual) else { return Ok(Self::default()) };
        // A command under test changes a copy.
        let name = format!("ctl-{:08x}.toml", crc32fast::hash(path.as_os_str().as_encoded_bytes()));
        let copy = variable(crate::sandbox::VARIABLE).map(|dir| dir.join(name));
        let text = fs::read_to_string(copy.as_ref().filter(|copy| copy.exists()).unwrap_or(&path));
        let path = copy.unwrap_or(path);
        match text {
            Ok(text) => Self::parse(path, &text),
            Err(error) if error.kind() == ErrorKind::NotFound && (may_be_new || !is_named) => {
                Ok(ConfigFile { path: Some(path), ..Self::default() })
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Err(ConfigError::Missing { path }),
            Err(source) => Err(ConfigError::Io { path, source }),
        }
    }

    pub(super) fn parse(path: PathBuf, text: &str) -> Result<Self, ConfigError> {
        let malformed = |what: String| ConfigError::Malformed { path: path.clone(), what };
        let content: Content = toml_edit::de::from_str(text)
            .map_err(|error| malformed(error.to_string().trim_end().to_owned()))?;
        let text: DocumentMut =
            text.parse().map_err(|error: toml_edit::TomlError| malformed(error.to_string()))?;
        for (name, context) in &content.contexts {
            if context.timeout.is_some_and(|seconds| !(1..=TIMEOUT_MAX).contains(&seconds)) {
                return Err(malformed(format!(
                    "contexts.{name}.timeout is not from 1 to {TIMEOUT_MAX} seconds"
                )));
            }
            if context.endpoints.as_ref().is_some_and(Vec::is_empty) {
                return Err(malformed(format!("contexts.{name}.endpoints is empty")));
            }
        }
        Ok(ConfigFile { path: Some(path), text, content })
    }

    /// For people; `None` when nobody says where it is.
    pub(crate) fn shown_path(&self) -> Option<String> {
        self.path.as_ref().map(|path| path.display().to_string())
    }

    /// The context that is used when nothing else is said.
    pub(crate) fn current(&self) -> Option<&str> {
        self.content.current.as_deref()
    }

    pub(crate) fn contexts(&self) -> &BTreeMap<String, Context> {
        &self.content.contexts
    }

    /// The context of this name.
    pub(crate) fn context(&self, name: &str) -> Result<Context, ConfigError> {
        self.content.contexts.get(name).cloned().ok_or_else(|| {
            let names: Vec<&str> = self.content.contexts.keys().map(String::as_str).collect();
            let existing = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            let path = self.path.clone().unwrap_or_default();
            ConfigError::Unknown { name: name.to_owned(), path, existing }
        })
    }

    /// Makes a context the one that is used when nothing else is said.
    pub(crate) fn set_current(&mut self, name: Option<&str>) {
        self.content.current = name.map(str::to_owned);
        match name {
            Some(name) => self.text["current"] = value(name),
            None => drop(self.text.remove("current")),
        }
    }

    /// Adds a context, or replaces what is given of it.
    pub(crate) fn set_context(&mut self, name: &str, changes: &Context) {
        let contexts = self.text["contexts"].or_insert(implicit_table());
        let written = contexts[name].or_insert(Item::Table(Table::new()));
        let known = self.content.contexts.entry(name.to_owned()).or_default();
        if let Some(endpoints) = &changes.endpoints {
            written["endpoints"] = value(endpoints.iter().map(String::as_str).collect::<Array>());
            known.endpoints = Some(endpoints.clone());
        }
        if let Some(output) = changes.output {
            written["output"] = value(output.name());
            known.output = Some(output);
        }
        if let Some(timeout) = changes.timeout {
            written["timeout"] = value(timeout.cast_signed());
            known.timeout = Some(timeout);
        }
        if let Some(namespace) = &changes.namespace {
            written["namespace"] = value(namespace);
            known.namespace = Some(namespace.clone());
        }
        for (key, path, known) in [
            ("tls_ca", &changes.tls_ca, &mut known.tls_ca),
            ("token_file", &changes.token_file, &mut known.token_file),
        ] {
            if let Some(path) = path {
                written[key] = value(path.display().to_string());
                *known = Some(path.clone());
            }
        }
    }

    /// Forgets a context.
    pub(crate) fn remove_context(&mut self, name: &str) {
        self.content.contexts.remove(name);
        if let Some(contexts) = self.text.get_mut("contexts").and_then(Item::as_table_like_mut) {
            contexts.remove(name);
        }
        if self.current() == Some(name) {
            self.set_current(None);
        }
    }

    /// Replaces the file as a whole.
    pub(crate) fn write(&self) -> Result<(), ConfigError> {
        let path = self.path.as_ref().ok_or(ConfigError::NoHome)?;
        // Where a link leads: it stays a link.
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.clone());
        replace(&path, self.text.to_string().as_bytes()).map_err(|source| ConfigError::Io { path, source })
    }
}

/// `[contexts]` alone says nothing: it is not written.
fn implicit_table() -> Item {
    let mut table = Table::new();
    table.set_implicit(true);
    Item::Table(table)
}

fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    fs::create_dir_all(folder)?;
    let mut name = path.file_name().ok_or(ErrorKind::InvalidInput)?.to_os_string();
    name.push(format!(".{}.tmp", std::process::id()));
    let temporary = folder.join(name);
    let written = File::create(&temporary).and_then(|mut file| {
        if let Ok(known) = fs::metadata(path) {
            file.set_permissions(known.permissions())?;
        }
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    });
    if written.is_err() {
        // Nothing of it is worth keeping; what went wrong is said.
        let _absent = fs::remove_file(&temporary);
    }
    written
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use evershard_formats::{bytes_or_damaged, frugal};
    use proptest::prelude::*;
    use tempfile::TempDir;

    use super::*;

    fn parse(text: &str) -> Result<ConfigFile, ConfigError> {
        ConfigFile::parse("ctl.toml".into(), text)
    }

    #[test]
    fn keys_that_are_not_known_are_named() {
        for (text, key) in [
            ("curent = 'a'", "curent"),
            ("[contexts.a]\nendpoint = 'http://a:1'", "endpoint"),
            ("[contexts.a]\noutput = 'yaml'", "yaml"),
            ("[contexts.a]\ntimeout = 0", "contexts.a.timeout"),
            ("[contexts.a]\nendpoints = []", "contexts.a.endpoints"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(key) && error.starts_with("ctl.toml: "), "{error}");
        }
    }

    #[test]
    fn what_the_user_wrote_stays() {
        let mut file =
            parse("# mine\ncurrent = \"a\"\n\n[contexts.a] # the old one\nendpoints = [\"http://a:1\"]\n")
                .unwrap();
        let endpoints = Some(vec!["http://b:1".to_owned(), "http://b:2".to_owned()]);
        file.set_context(
            "b",
            &Context { endpoints, output: Some(Output::Json), timeout: Some(5), ..Context::default() },
        );
        file.set_context("a", &Context { timeout: Some(9), ..Context::default() });
        file.set_current(Some("b"));
        let text = file.text.to_string();
        for kept in ["# mine", "# the old one", "http://a:1", "timeout = 9"] {
            assert!(text.contains(kept), "{text}");
        }
        let again = parse(&text).unwrap();
        assert_eq!(again.content, file.content);
        assert_eq!(again.current(), Some("b"));
        file.remove_context("b");
        let again = parse(&file.text.to_string()).unwrap();
        assert_eq!((again.current(), again.contexts().len()), (None, 1));
    }

    const WRITTEN: &str = r#"# mine
current = "near"
[contexts]
far = { output = "json" }
[contexts.near]
endpoints = ["http://near:1", "http://near:2"] # all
timeout = 5
"#;

    proptest! {
        /// Whatever is read can be changed, and what is written then is read as it was meant.
        #[test]
        fn fuzz_ctl_config(bytes in bytes_or_damaged(Just(WRITTEN.as_bytes().to_vec()))) {
            let text = String::from_utf8_lossy(&bytes);
            if let Ok(mut file) = frugal(text.len(), || parse(&text)) {
                for name in ["near", "new"] {
                    file.set_context(name, &Context { timeout: Some(9), ..Context::default() });
                }
                file.set_current(Some("new"));
                let again = parse(&file.text.to_string());
                prop_assert!(again.as_ref().is_ok_and(|again| again.content == file.content), "{:?}", again);
            }
        }
    }

    #[test]
    fn the_file_is_replaced_as_a_whole_where_a_link_leads() {
        let home = TempDir::new().unwrap();
        let real = home.path().join("dotfiles.toml");
        fs::write(&real, "current = 'a'\n").unwrap();
        let folder = home.path().join("evershard");
        fs::create_dir(&folder).unwrap();
        std::os::unix::fs::symlink(&real, folder.join("ctl.toml")).unwrap();
        let variable = |name: &str| (name == "XDG_CONFIG_HOME").then(|| home.path().display().to_string());
        let mut file = ConfigFile::read(variable, false).unwrap();
        assert_eq!(file.current(), Some("a"));
        file.set_context("a", &Context { timeout: Some(3), ..Context::default() });
        file.write().unwrap();
        assert!(fs::read_to_string(&real).unwrap().contains("timeout = 3"));
        assert!(folder.join("ctl.toml").is_symlink());
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 2, "nothing else is left");
    }

    #[test]
    fn a_file_that_is_named_must_be_there_unless_it_is_made() {
        let home = TempDir::new().unwrap();
        let path = home.path().join("new").join("my.toml");
        let variable = |name: &str| (name == VARIABLE).then(|| path.display().to_string());
        let error = ConfigFile::read(variable, false).unwrap_err().to_string();
        assert!(error.contains("my.toml") && error.contains("context set"), "{error}");
        let mut file = ConfigFile::read(variable, true).unwrap();
        file.set_context("a", &Context::default());
        file.write().unwrap();
        assert_eq!(ConfigFile::read(variable, false).unwrap().contexts().len(), 1);
        let nowhere = ConfigFile::read(|_| None, false).unwrap();
        assert_matches!(nowhere.write(), Err(ConfigError::NoHome));
    }

    #[test]
    fn names_are_easy_to_type() {
        for name in ["prod", "eu-1.b_2"] {
            check_name(name).unwrap();
        }
        for name in ["", "a b", "ä", "a/b", &"x".repeat(65)] {
            assert!(check_name(name).is_err(), "{name}");
        }
    }
}
