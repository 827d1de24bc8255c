//! An authenticated client, and the reasons for refusing one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use evershard_security::{DENIED, Grant};
use tonic::Status;

use super::policy::Need;
use crate::telemetry::metric_definitions as metric;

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

    pub(crate) fn authorize(&self, need: Need) -> Result<(), Status> {
        if self.0.1.load(Ordering::Relaxed) {
            return Err(unauthenticated("the token was revoked"));
        }
        let Grant { name, role, .. } = self.grant();
        let needed = match need {
            Need::Token(needed) if needed > *role => format!("the role {needed}"),
            Need::Node => "a node certificate".to_owned(),
            Need::Token(_) | Need::Nothing => return Ok(()),
        };
        metrics::counter!(metric::ACCESS_DENIED_TOTAL, "reason" => "forbidden").increment(1);
        Err(Status::permission_denied(format!(
            "{DENIED}this needs {needed}, and token {name} has the role {role}"
        )))
    }
}

pub(super) fn unauthenticated(reason: &str) -> Status {
    metrics::counter!(metric::ACCESS_DENIED_TOTAL, "reason" => "unauthenticated").increment(1);
    Status::unauthenticated(format!("{DENIED}{reason}"))
}
