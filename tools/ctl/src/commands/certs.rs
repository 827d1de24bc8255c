//! `evershardctl certs ...`: certificates and tokens in a local directory. No cluster is asked.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use evershard_security::{AccessList, Authority, DEFAULT_DAYS, Role};
use serde_json::json;

use super::tokens::{self, PermissionArgs};
use crate::cli::{Flags, Output};
use crate::error::CtlError;
use crate::output;

#[derive(Debug, Args)]
#[command(after_help = "Example:
  evershardctl certs init --dir certs --node ps1.example --node ps2.example --node ps3.example,10.0.0.3

Each server needs its own subdirectory and access.toml. Each client needs ca.crt and one token.
Keep ca.key off the servers: it can sign node certificates.")]
pub(crate) struct CertsArgs {
    /// Directory of the CA, the certificates and the tokens.
    #[arg(long, global = true, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    #[command(subcommand)]
    command: CertsCommand,
}

#[derive(Debug, Subcommand)]
enum CertsCommand {
    /// Create a CA, node certificates, and one token for each role.
    Init(Nodes),
    /// Create or renew node certificates.
    #[command(mut_arg("nodes", |arg| arg.required(true)))]
    Issue(Nodes),
    /// Create a token and add it to access.toml.
    #[command(after_help = "\
In a namespace, the higher of --role and --grant counts. Each node checks --expires against its own clock.

Examples:
  evershardctl certs add-token alice --role admin
  evershardctl certs add-token ads-team --grant ads=admin --grant search=read --expires 90d")]
    AddToken {
        /// Who holds it. Appears in the audit log.
        name: String,
        #[command(flatten)]
        allowed: PermissionArgs,
    },
    /// Show the roles and expiry of each token in access.toml.
    ListTokens,
    /// Remove a token from access.toml.
    RevokeToken {
        /// The token's name.
        name: String,
    },
}

#[derive(Debug, Args)]
struct Nodes {
    /// The names and IP addresses under which one node is reached. Repeat for each node.
    #[arg(long = "node", value_name = "HOST,HOST", value_parser = parse_hosts)]
    nodes: Vec<String>,
    /// Validity of the node certificates.
    #[arg(long, value_name = "N", default_value_t = DEFAULT_DAYS, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
}

fn hosts(node: &str) -> Vec<&str> {
    node.split(',').map(str::trim).collect()
}

fn parse_hosts(node: &str) -> Result<String, evershard_security::SecurityError> {
    Authority::check_hosts(&hosts(node)).map(|()| node.to_owned())
}

pub(crate) fn run(flags: &Flags, args: &CertsArgs) -> Result<ExitCode, CtlError> {
    let authority = Authority::at(&args.dir);
    let mut written = Vec::new();
    match &args.command {
        CertsCommand::Init(nodes) => {
            nodes.check_distinct(&authority)?;
            authority.init()?;
            written.extend([authority.ca_file(), args.dir.join("ca.key"), authority.access_file()]);
            written.extend(Role::ALL.map(|role| authority.token_file(&role.to_string())));
            written.extend(nodes.issue(&authority)?);
        }
        CertsCommand::Issue(nodes) => {
            nodes.check_distinct(&authority)?;
            written.extend(nodes.issue(&authority)?);
        }
        CertsCommand::ListTokens => {
            tokens::list(&AccessList::read(&authority.access_file())?, flags.output)?;
            return Ok(ExitCode::SUCCESS);
        }
        CertsCommand::AddToken { name, allowed } => {
            if flags.namespace.is_some() {
                let what = "--namespace does not limit a token: use --grant NAMESPACE=ROLE".to_owned();
                return Err(CtlError::Usage { what });
            }
            authority.add_token(name, allowed.permissions()?)?;
            written.extend([authority.token_file(name), authority.access_file()]);
        }
        CertsCommand::RevokeToken { name } => {
            authority.revoke_token(name)?;
            written.push(authority.access_file());
        }
    }
    let written: Vec<String> = written.iter().map(|path| path.display().to_string()).collect();
    match flags.output {
        Some(Output::Json) => output::json(&json!({ "written": written }))?,
        _ => output::text_line(&written.join("\n"))?,
    }
    eprintln!("copy the certificates and access.toml to the servers when they change; servers reload them");
    Ok(ExitCode::SUCCESS)
}

impl Nodes {
    fn check_distinct(&self, authority: &Authority) -> Result<(), CtlError> {
        let mut seen = std::collections::HashSet::new();
        match self.nodes.iter().find(|node| !seen.insert(authority.node_files(hosts(node)[0]).cert)) {
            Some(node) => {
                Err(CtlError::Usage { what: format!("--node {node}: another node has the same first host") })
            }
            None => Ok(()),
        }
    }

    fn issue(&self, authority: &Authority) -> Result<Vec<PathBuf>, CtlError> {
        let mut written = Vec::new();
        for node in &self.nodes {
            let files = authority.issue(&hosts(node), self.days)?;
            written.extend([files.cert, files.key, files.ca]);
        }
        Ok(written)
    }
}
