//! `evershardctl cluster unsafe-recover`: the majority of a cluster's replicas is lost for good, and the node that is left goes
//! on alone. It is asked of that node only.

use std::process::ExitCode;

use clap::Args;
use evershard_proto::v1::UnsafeRecoverRequest;
use serde_json::json;
use tokio::time::timeout;

use crate::cli::{Global, Output};
use crate::confirm::confirm;
use crate::connection::Node;
use crate::error::{CtlError, detail_of, is_transient, words};
use crate::output;

/// Give up lost replicas and go on with the one that is left. LOSES what only the lost nodes had acknowledged.
#[derive(Debug, Args)]
#[command(after_help = "\
Use only when the disks of a majority of nodes are permanently lost. If a node can be restarted, restart it
instead. Acknowledged pushes that had not reached the survivor are lost and cannot be identified.
Never restart a stopped lost node with its old data: wipe it and start it empty, and it is rebuilt. Leave
running nodes as they are: their corrupt replicas are replaced.

Only groups without a quorum are changed. If a shard has two quarantined replicas on otherwise healthy nodes,
leave those nodes running and name them in --lost-nodes. A replica that was still being copied is no survivor:
- A running split is cancelled.
- If the survivor was catching up on a finished split, the halves are filled from its copy of the old shard.
- If it was receiving a moved replica or catching up on a restore, the command recovers the other groups and
  fails, naming these shards. Recover them on another node, or restore a checkpoint with --force.

If no other replica of a shard is left, the command also uses one that was quarantined because its disk was
rolled back, such as a volume snapshot.

Clients that predate recovery epochs are locked out afterwards. Groups of a restore that only the lost nodes
knew of occupy disk until their node is wiped.

Example, with node 1 left of three:
  evershardctl cluster unsafe-recover --survivor http://10.0.0.1:7400 --lost-nodes 2,3 --cluster-id 6f1c...-...")]
pub(crate) struct UnsafeRecoverArgs {
    /// URL of the surviving node.
    #[arg(long, value_name = "URL")]
    survivor: String,
    /// IDs of the nodes whose replicas are abandoned.
    #[arg(long, value_name = "N,N", value_delimiter = ',', required = true)]
    lost_nodes: Vec<u64>,
    /// Cluster ID, as shown by `evershardctl status`, to confirm the target cluster.
    #[arg(long, value_name = "UUID")]
    cluster_id: String,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(global: &Global, args: &UnsafeRecoverArgs) -> Result<ExitCode, CtlError> {
    let node = Node::new(&args.survivor, &global.connector())?;
    let lost: Vec<String> = args.lost_nodes.iter().map(u64::to_string).collect();
    eprintln!("cluster {} at {}", args.cluster_id, node.address);
    if !args.yes {
        eprintln!(
            "what only nodes {} had acknowledged will be lost; those that are down must never start with their old data",
            lost.join(", ")
        );
        confirm("continue with the replicas of the survivor alone?")?;
    }
    let request =
        UnsafeRecoverRequest { cluster_id: args.cluster_id.clone(), lost_nodes: args.lost_nodes.clone() };
    let answer = timeout(global.timeout(), async { node.admin().unsafe_recover(request).await }).await;
    let unavailable = |problem: String| CtlError::Unavailable {
        seconds: global.timeout,
        tried: format!("  {}: {problem}", node.address),
    };
    let groups = match answer {
        Ok(Ok(reply)) => reply.into_inner().groups,
        // From a connection that broke.
        Ok(Err(status)) if is_transient(&status) && detail_of(&status).is_none() => {
            return Err(unavailable(words(&status)));
        }
        Ok(Err(status)) => {
            let (address, action, message) = (node.address.clone(), "recover", words(&status));
            return Err(if is_transient(&status) {
                CtlError::NotNow { address, action, message }
            } else {
                CtlError::Refused { address, action, message }
            });
        }
        Err(_) => {
            return Err(unavailable("no answer; it is safe to run the command again".to_owned()));
        }
    };
    match global.output {
        Output::Json => {
            let groups: Vec<_> = groups
                .iter()
                .map(|g| json!({ "group": g.group, "replica": g.replica, "last_index": g.last_index }))
                .collect();
            output::json(&json!({ "groups": groups }))?;
        }
        Output::Table => output::print(&output::table(
            ["group", "replica", "last index"],
            groups.iter().map(|g| [g.group.to_string(), g.replica.to_string(), g.last_index.to_string()]),
        ))?,
    }
    eprintln!(
        "{} groups continue with one voter each; start nodes that are down with EMPTY data directories, and \
         they are rebuilt",
        groups.len()
    );
    Ok(ExitCode::SUCCESS)
}
