//! Redirects a command under `check_resume` or `evershard-chaos run --train` to the test's cluster and directory.
//!
//! `python/evershard/_check/sandbox.py` describes that directory.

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
