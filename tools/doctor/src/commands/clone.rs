//! `evershard-doctor clone DIR`: makes a copy of a node's data part of a separate cluster.

use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::Args;
use evershard_node::replica::NodeError;
use evershard_node::replica::clone::make_clone;
use serde_json::json;

use crate::cli::{Output, Place};
use crate::data_directory::DataDirectory;
use crate::error::DoctorError;
use crate::output;

#[derive(Debug, Args)]
#[command(after_help = "\
Run it on the copy of each node, with the same --cluster-id and --peers, and never on the original. The clone
keeps all tables and jobs. Its sessions end, and its checkpoint schedules pause until they get other targets.
See docs/operations/disaster-recovery.md.

A node that --peers leaves out is down in the clone. The clone's archive goes to a folder with the new id.

Example:
  evershard-doctor clone /copy/es --cluster-id staging --peers 1=http://s1:7400,2=http://s2:7400")]
pub(crate) struct CloneArgs {
    #[command(flatten)]
    place: Place,
    /// The new cluster's id, which no cluster has had before.
    #[arg(long, value_name = "ID")]
    cluster_id: String,
    /// The address of each node of the new cluster. Plain URLs are those of nodes 1, 2, 3 and so on.
    #[arg(long, value_name = "NODE=URL", value_delimiter = ',', required = true)]
    peers: Vec<String>,
}

pub(crate) fn run(output: Output, args: &CloneArgs) -> Result<ExitCode, DoctorError> {
    let data = DataDirectory::open(&args.place.directory)?;
    let mut peers = BTreeMap::new();
    for (place, text) in (1..).zip(&args.peers) {
        let numbered = text.split_once('=').and_then(|(node, url)| Some((node.trim().parse().ok()?, url)));
        let (node, url) = numbered.unwrap_or((place, text));
        if peers.insert(node, url.trim().to_owned()).is_some() {
            let (path, reason) = (data.path().to_owned(), format!("--peers names node {node} twice"));
            return Err(NodeError::NotCloned { path, reason }.into());
        }
    }
    make_clone(data.path(), &args.cluster_id, &peers)?;
    let (directory, cluster_id) = (data.path().display().to_string(), &args.cluster_id);
    match output {
        Output::Json => output::json(&json!({ "directory": directory, "cluster_id": cluster_id }))?,
        Output::Table => output::line(&format!("{directory} belongs to cluster {cluster_id}")).map(drop)?,
    }
    Ok(ExitCode::SUCCESS)
}
