//! `evershardctl namespace ...`.

use std::process::ExitCode;

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use evershard_proto::namespace::{InvalidNamespace, Scope};
use evershard_proto::v1::{ListNamespacesRequest, NamespaceUsage, Quota};
use serde_json::{Value, json};

use crate::cli::{Global, Output};
use crate::commands::status::bytes;
use crate::confirm::announce;
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

#[derive(Debug, Subcommand)]
pub(crate) enum NamespaceCommand {
    /// Show the namespaces that you may read, with their usage and quotas.
    #[command(after_help = "Example:\n  evershardctl namespace list")]
    List,
    /// Limit a namespace. Needs the admin role on the whole cluster.
    SetQuota(QuotaArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
A limit of 0 is unlimited. Limits that you leave out stay as they are.

Bytes are the weights and optimizer state of one replica, which each node extrapolates from the row counts of
its own shards. The log, checkpoints and the second copy during a restore do not count. The package's own
evershard.* tables and jobs do, including each job's local state. So do the counts of unadmitted ids in memory.

Pushes are refused once the bytes are above the quota, so those in flight, and a BSP step whose pushes were
accepted, can exceed it. If only some shards refuse, the client gets PartialPush. Pushes under '*' are not
limited.

Example:
  evershardctl namespace set-quota ads --bytes 200GiB --tables 50")]
#[group(id = "limits", required = true, multiple = true, args = ["bytes", "tables", "jobs"])]
pub(crate) struct QuotaArgs {
    /// The namespace, which need not exist yet.
    #[arg(value_parser = parse_name)]
    name: Scope,
    /// Size of weights and optimizer state, counting one replica.
    #[arg(long, value_name = "SIZE")]
    bytes: Option<ByteSize>,
    /// Number of tables and tensors.
    #[arg(long, value_name = "N")]
    tables: Option<u32>,
    /// Number of jobs.
    #[arg(long, value_name = "N")]
    jobs: Option<u32>,
}

/// Parses one namespace: `*` is refused.
pub(crate) fn parse_name(text: &str) -> Result<Scope, InvalidNamespace> {
    text.parse().ok().filter(|scope: &Scope| !scope.is_all()).ok_or(InvalidNamespace)
}

pub(crate) async fn run(global: &Global, command: &NamespaceCommand) -> Result<ExitCode, CtlError> {
    let connection = Connection::open(global).await?;
    let listed = connection.call_meta_leader("list the namespaces", |node| async move {
        node.namespaces().list_namespaces(ListNamespacesRequest {}).await
    });
    let namespaces = listed.await?.0.namespaces;
    match command {
        NamespaceCommand::List => list(global, &namespaces)?,
        NamespaceCommand::SetQuota(args) => {
            let current = namespaces.into_iter().find(|usage| usage.name == args.name.as_str());
            set_quota(global, &connection, args, current.and_then(|usage| usage.quota).unwrap_or_default())
                .await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn list(global: &Global, namespaces: &[NamespaceUsage]) -> Result<(), CtlError> {
    let all = namespaces.iter().map(|usage| (usage, usage.quota.clone().unwrap_or_default()));
    if global.output == Output::Json {
        let views = all.map(|(NamespaceUsage { name, bytes, tables, jobs, .. }, quota)| {
json!({ "name": name, "bytes": bytes, "tables": tables, "jobs": jobs, "quota": as_json(&quota) })
});
        return output::json(&json!({ "namespaces": views.collect::<Vec<_>>() }));
    }
    let rows = all.map(|(usage, quota)| {
        [
            usage.name.clone(),
            bytes(usage.bytes),
            usage.tables.to_string(),
            usage.jobs.to_string(),
            as_text(&quota),
        ]
    });
    output::print(&output::table(["namespace", "size", "tables", "jobs", "quota"], rows))
}

async fn set_quota(
    global: &Global,
    connection: &Connection,
    args: &QuotaArgs,
    current: Quota,
) -> Result<(), CtlError> {
    announce(&connection.routing, Some(&args.name));
    let quota = &Quota {
        namespace: args.name.to_string(),
        bytes: args.bytes.map_or(current.bytes, |size| size.as_u64()),
        tables: args.tables.unwrap_or(current.tables),
        jobs: args.jobs.unwrap_or(current.jobs),
    };
    connection
        .call_meta_leader(
            "set a quota",
            |node| async move { node.namespaces().set_quota(quota.clone()).await },
        )
        .await?;
    match global.output {
        Output::Json => output::json(&json!({ "name": quota.namespace, "quota": as_json(quota) })),
        Output::Table => output::text_line(&format!("quota of {}: {}", args.name, as_text(quota))),
    }
}

fn as_json(quota: &Quota) -> Value {
    json!({ "bytes": quota.bytes, "tables": quota.tables, "jobs": quota.jobs })
}

fn as_text(quota: &Quota) -> String {
    let limits = [
        (quota.bytes > 0).then(|| format!("size {}", bytes(quota.bytes))),
        (quota.tables > 0).then(|| format!("tables {}", quota.tables)),
        (quota.jobs > 0).then(|| format!("jobs {}", quota.jobs)),
    ];
    let limits: Vec<String> = limits.into_iter().flatten().collect();
    if limits.is_empty() { "unlimited".to_owned() } else { limits.join(", ") }
}
