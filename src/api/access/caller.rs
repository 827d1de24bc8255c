//! An authenticated client, and the reasons for refusing one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use evershard_proto::namespace::Scope;
use evershard_security::{DENIED, Grant};
use evershard_telemetry::metric_definitions as metric;
use tonic::Status;

use super::policy::Need;

/// The holder of a token. Requests of nodes, and of clusters without TLS, have none.
#[derive(Debug, Clone)]
pub(crate) struct Caller(Arc<(Grant, AtomicBool)>);

impl Caller {
    pub(super) fn new(grant: Grant) -> Self {
        Caller(Arc::new((grant, AtomicBool::new(false))))
    }

    pub(super) fn grant(&self) -> &Grant {
        &self.0.0
    }

    /// Also takes effect on streams that are already open.
    pub(super) fn revoke(&self) {
        self.0.1.store(true, Ordering::Relaxed);
    }

    pub(super) fn authorize(&self, need: Need, scope: &Scope) -> Result<(), Status> {
        let grant = self.grant();
        if self.0.1.load(Ordering::Relaxed) {
            return Err(unauthenticated("the token was revoked"));
        }
        if grant.is_expired() {
            return Err(unauthenticated(&format!("token {} has expired: ask for a new one", grant.name)));
        }
        let role = grant.role_in(scope.as_str());
        let needed = match need {
            Need::Token(needed) if Some(needed) > role => format!("the role {needed}"),
            Need::Node => "a node certificate".to_owned(),
            Need::Token(_) | Need::Nothing => return Ok(()),
        };
        metrics::counter!(metric::ACCESS_DENIED_TOTAL, "reason" => "forbidden").increment(1);
        let role = role.map_or("no role".to_owned(), |role| format!("the role {role}"));
        let place =
            if scope.is_all() { "on the whole cluster".to_owned() } else { format!("in namespace {scope}") };
        Err(Status::permission_denied(format!(
            "{DENIED}this needs {needed}, and token {} has {role} {place}",
            grant.name
        )))
    }
}

/// A call that the guard has authenticated.
#[derive(Debug, Clone)]
pub(super) struct Call {
    pub(super) caller: Caller,
    pub(super) from: SocketAddr,
    pub(super) scope: Scope,
}

pub(super) fn unauthenticated(reason: &str) -> Status {
    metrics::counter!(metric::ACCESS_DENIED_TOTAL, "reason" => "unauthenticated").increment(1);
    Status::unauthenticated(format!("{DENIED}{reason}"))
}
