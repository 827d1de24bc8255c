//! Asking before something that cannot be undone.

use evershard_proto::namespace::Scope;
use evershard_proto::v1::Routing;

use crate::error::CtlError;

/// Names what a destructive command acts on. Call it with `--yes` too, for the logs of scripts.
pub(crate) fn announce(routing: &Routing, scope: Option<&Scope>) {
    let address = routing.nodes.first().map_or("no address", |node| &node.address);
    let scope = match scope {
        Some(scope) if scope.is_all() => ", all namespaces".to_owned(),
        Some(scope) => format!(", namespace {scope}"),
        None => String::new(),
    };
    eprintln!("cluster {} at {address}{scope}", routing.cluster_id);
}

/// Asks on the terminal; without one the command's `--yes` is needed.
pub(crate) fn confirm(question: &str) -> Result<(), CtlError> {
    evershard_cli::terminal::confirm(question, |hint| CtlError::NotConfirmed { hint })
}
