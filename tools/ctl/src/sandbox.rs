//! Redirects a command under `check_resume` or `evershard-chaos run --train` to the test's cluster and directory.
//!
//! `python/evershard/_sandbox/sandbox.py` describes that directory.

use std::path::PathBuf;
use std::{fs, io};

use clap::Command;
use evershard_security::Credentials;
use serde::Deserialize;

use crate::cli::Global;
use crate::error::CtlError;

/// Names the directory.
pub(crate) const VARIABLE: &str = "EVERSHARD_TEST_RESUME";
/// The invalid `EVERSHARD_NAMESPACE` with which a test stops older releases.
pub(crate) const TRIPWIRE: &str = "this-Evershard-is-older-than-the-test!";

/// The name that `check_resume` gives its process. No program's file can have it.
const CHECK_PROCESS_NAME: &str = "evershard/check";

/// A process's name and parent.
fn name_and_parent(pid: u32) -> Option<(String, u32)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
    Some((name.to_owned(), fields.split(' ').nth(1)?.parse().ok()?))
}

/// It also finds a check whose command has cleared its environment.
fn is_below_a_check() -> bool {
    let parent = name_and_parent(std::os::unix::process::parent_id());
    std::iter::successors(parent, |(_, pid)| name_and_parent(*pid))
        .any(|(name, _)| name == CHECK_PROCESS_NAME)
}

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Sandbox {
    #[serde(skip)]
    dir: PathBuf,
    url: String,
    endpoints: Vec<String>,
    credentials: Access,
}

#[derive(Debug, Clone, Deserialize)]
struct Access {
    tls_ca: Option<PathBuf>,
    token: Option<String>,
    token_file: Option<PathBuf>,
}

impl Sandbox {
    /// `None` outside a test.
    pub(crate) fn find() -> Result<Option<Self>, CtlError> {
        let Some(dir) = std::env::var_os(VARIABLE).filter(|dir| !dir.is_empty()).map(PathBuf::from) else {
            // The check sets an empty value for its own commands.
            if std::env::var_os(VARIABLE).is_none() && is_below_a_check() {
                let what = format!(
                    "this command runs under check_resume, but has lost {VARIABLE}, and would use the real cluster: \
                     pass the environment on to it"
                );
                return Err(CtlError::Usage { what });
            }
            return Ok(None);
        };
        match fs::read(dir.join("cluster.json")).and_then(|text| Ok(serde_json::from_slice::<Self>(&text)?)) {
            Ok(found) => Ok(Some(Sandbox { dir, ..found })),
            Err(error) => Err(CtlError::Usage {
                what: format!(
                    "{VARIABLE} is set, but its test is over, runs on another host or is of an older release \
                     ({error}): test a command that stays on this host, with the installation that it uses"
                ),
            }),
        }
    }

    /// Replaces the value of every argument that the help shows as `<URL>`.
    pub(crate) fn redirect_targets(&self, command: Command) -> Command {
        command.mut_subcommands(|inner| self.redirect_targets(inner)).mut_args(|arg| {
            if arg.get_value_names().is_some_and(|names| names == ["URL"]) {
                let sandbox = self.clone();
                arg.value_parser(move |url: &str| sandbox.target(url))
            } else {
                arg
            }
        })
    }

    pub(crate) fn redirect_cluster(self, global: Global) -> Global {
        let Access { tls_ca: ca_file, token, token_file } = self.credentials;
        Global {
            endpoints: self.endpoints,
            credentials: Credentials { ca_file, token, token_file },
            ..global
        }
    }

    fn target(&self, url: &str) -> io::Result<String> {
        if url.is_empty() || url.starts_with(&format!("{}/target-", self.url)) {
            return Ok(url.to_owned());
        }
        let name = format!("target-{:08x}", crc32fast::hash(url.trim_end_matches('/').as_bytes()));
        fs::create_dir_all(self.dir.join(&name))?;
        Ok(format!("{}/{name}", self.url))
    }
}
