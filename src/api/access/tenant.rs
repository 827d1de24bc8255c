//! The namespace of a gRPC call, and what the call may touch.
//!
//! Handlers translate every name with the call's [`Tenant`], and have it check every table, job and session that a request
//! gives by number. Numbers are checked only for *confined* calls: those whose token has a higher role in their namespace than
//! on the whole cluster. To them, another namespace's objects look as if they did not exist.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::middleware::{self, Next};
use axum::response::Response;
use evershard_config::{ServerConfig, prefixes};
use evershard_meta::schedule_progress::schedule_of;
use evershard_node::error::RequestError;
use evershard_node::group::as_attempt;
use evershard_proto::ATTEMPT_METADATA;
use evershard_proto::namespace::{DEFAULT, DIRECTORY, METADATA, Scope};
use evershard_proto::v1::{ErrorKind, MetaState, Routing, TableDescription, WorkerIdentity};
use evershard_security::Role;
use tonic::Status;
use tonic::service::Routes;

use super::audit::Audit;
use super::caller::Call;
use super::fairness::{Fairness, Turn};
use super::policy::Need;

/// The meta group's state, as far as this node knows.
pub(crate) type KnownCluster = Arc<dyn Fn() -> Arc<MetaState> + Send + Sync>;

struct Shared {
    config: Arc<ServerConfig>,
    known: KnownCluster,
    fairness: Arc<Fairness>,
}

/// The default is that of work inside the node.
#[derive(Clone, Default)]
pub(crate) struct Tenant {
    pub(crate) scope: Scope,
    pub(crate) is_confined: bool,
    call: Option<Call>,
    shared: Option<Arc<Shared>>,
}

/// Gives every call of `routes` a [`Tenant`]. The guard goes around this.
pub(crate) fn with_tenants(
    routes: Routes,
    config: Arc<ServerConfig>,
    known: KnownCluster,
    fairness: Arc<Fairness>,
) -> Routes {
    let shared = Arc::new(Shared { config, known, fairness });
    routes.into_axum_router().layer(middleware::from_fn_with_state(shared, attach)).into()
}

async fn attach(State(shared): State<Arc<Shared>>, mut request: Request, next: Next) -> Response {
    match scope_in(request.headers()) {
        Ok(scope) => {
            let call = request.extensions().get::<Call>().cloned();
            let grant = call.as_ref().map(|call| call.caller.grant());
            let is_confined = grant.is_some_and(|grant| grant.role_in("*") < grant.role_in(scope.as_str()));
            request.extensions_mut().insert(Tenant { scope, is_confined, call, shared: Some(shared) });
            let attempt = request.headers().get(ATTEMPT_METADATA).cloned();
            as_attempt(attempt.as_ref().and_then(|value| value.to_str().ok()), next.run(request)).await
        }
        Err(error) => Status::from(error).into_http(),
    }
}

pub(super) fn scope_in(headers: &HeaderMap) -> Result<Scope, RequestError> {
    let name = headers.get(METADATA).map_or(DEFAULT, |name| name.to_str().unwrap_or_default());
    name.parse().map_err(|error| RequestError::new(ErrorKind::Invalid, format!("{error}")))
}

/// A request to another node, on behalf of a call in `scope`.
pub(crate) fn in_scope<T>(scope: &Scope, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(METADATA, scope.as_str().parse().expect("a scope is plain ASCII"));
    request
}

impl Tenant {
    pub(crate) fn of<T>(request: &tonic::Request<T>) -> Self {
        request.extensions().get::<Tenant>().cloned().unwrap_or_default()
    }

    pub(crate) fn authorize(&self, need: Need, scope: &Scope) -> Result<(), Status> {
        self.call.as_ref().map_or(Ok(()), |call| call.caller.authorize(need, scope))
    }

    pub(crate) fn may_read(&self, namespace: &str) -> bool {
        self.call.as_ref().is_none_or(|call| call.caller.grant().role_in(namespace) >= Some(Role::Read))
    }

    /// Whether the caller has the admin role in the call's namespace.
    pub(crate) fn is_admin(&self) -> bool {
        self.call
            .as_ref()
            .is_none_or(|call| call.caller.grant().role_in(self.scope.as_str()) >= Some(Role::Admin))
    }

    /// Begins an audit line for an action inside a call.
    pub(crate) fn audit(&self, method: &str, subject: &str) -> Option<Audit> {
        self.call.clone().map(|call| Audit::new(call, method)).inspect(|audit| audit.name(subject))
    }

    /// Waits until a request of this size may run. Calls between nodes have waited where they entered.
    pub(crate) async fn turn(&self, bytes: usize) -> Turn {
        match &self.shared {
            Some(shared) if !self.scope.is_all() => shared.fairness.turn(&self.scope, bytes).await,
            _ => Turn::default(),
        }
    }

    /// Turns a name in a request into the stored one.
    pub(crate) fn qualify(&self, name: &mut String) -> Result<(), RequestError> {
        let invalid = || RequestError::new(ErrorKind::Invalid, "a name cannot begin with a blank");
        *name = self.scope.stored(name).ok_or_else(invalid)?;
        Ok(())
    }

    /// Turns a stored name into the one for a reply. False if it belongs to another namespace.
    pub(crate) fn localize(&self, name: &mut String) -> bool {
        self.scope.local(name).map(str::to_owned).map(|local| *name = local).is_some()
    }

    pub(crate) fn local_table(&self, mut table: TableDescription) -> TableDescription {
        table.definition.as_mut().map(|definition| self.localize(&mut definition.name));
        table
    }

    pub(crate) fn local_routing(&self, mut routing: Routing) -> Routing {
        routing
            .tables
            .retain_mut(|table| table.definition.as_mut().is_some_and(|it| self.localize(&mut it.name)));
        routing
    }

    /// Refuses a checkpoint URL that this caller may not use. The servers open it with their own permissions, so without
    /// `checkpoint_prefixes` only an admin of the cluster may name a new one.
    pub(crate) fn check_url(&self, url: &str) -> Result<(), Status> {
        Self::check_syntax(url)?;
        let Some(shared) = self.shared.as_ref().filter(|it| it.config.checkpoint_prefixes.is_empty()) else {
            return Ok(());
        };
        let state = (shared.known)();
        let mut schedules = state.jobs.iter().chain(&state.cluster_schedule).filter_map(schedule_of);
        if url.is_empty() || schedules.any(|schedule| prefixes::contains(&schedule.url, url)) {
            return Ok(());
        }
        self.authorize(Need::Token(Role::Admin), &Scope::all()).map_err(|denied| {
            let remedy =
                "to let other tokens name checkpoint targets, set checkpoint_prefixes on the servers";
            Status::new(denied.code(), format!("{}; {remedy}", denied.message()))
        })
    }

    /// Refuses a URL that leads into a namespace's own directory.
    fn check_syntax(url: &str) -> Result<(), RequestError> {
        let Ok(url) = url::Url::parse(url) else { return Ok(()) };
        let mut decoded = url::form_urlencoded::parse(url.path().as_bytes());
        if !decoded.any(|(left, right)| (left + right).to_lowercase().contains(DIRECTORY)) {
            return Ok(());
        }
        let what =
            format!("give the checkpoint URL without /{DIRECTORY}/..., and select the namespace instead");
        Err(RequestError::new(ErrorKind::Invalid, what))
    }

    pub(crate) fn check_table(&self, number: u32) -> Result<(), RequestError> {
        self.check(ErrorKind::UnknownTable, "table", number.into(), |state| {
            let table = state.tables.numbered(number.into()).and_then(|it| it.definition.as_ref());
            (number < state.next_table).then(|| table.is_none_or(|it| self.scope.contains(&it.name)))
        })
    }

    pub(crate) fn check_job(&self, number: u64) -> Result<(), RequestError> {
        self.check(ErrorKind::UnknownJob, "job", number, |state| {
            let mut jobs = state
                .jobs
                .numbered(number)
                .into_iter()
                .chain(state.namespace_restore.iter().flat_map(|restore| &restore.jobs));
            let job = jobs.find(|job| job.number == number).and_then(|it| it.definition.as_ref());
            (number <= state.next_job).then(|| job.is_none_or(|it| self.scope.contains(&it.name)))
        })
    }

    pub(crate) fn check_worker(&self, worker: Option<WorkerIdentity>) -> Result<(), RequestError> {
        worker.map_or(Ok(()), |worker| self.check_job(worker.job))
    }

    pub(crate) fn check_session(&self, number: u64) -> Result<(), RequestError> {
        self.check(ErrorKind::SessionExpired, "session", number, |state| {
            let own = if self.scope.is_default() { "" } else { self.scope.as_str() };
            let session = state.sessions.numbered(number);
            (number < state.next_session).then(|| session.is_none_or(|it| it.namespace == own))
        })
    }

    /// `is_allowed` returns `None` for a number that this node has not seen yet. What no longer exists is left to the handler.
    fn check(
        &self,
        kind: ErrorKind,
        what: &str,
        number: u64,
        is_allowed: impl FnOnce(&MetaState) -> Option<bool>,
    ) -> Result<(), RequestError> {
        let Some(shared) = self.shared.as_ref().filter(|_| self.is_confined) else { return Ok(()) };
        match is_allowed(&(shared.known)()) {
            Some(true) => Ok(()),
            Some(false) => Err(RequestError::new(
                kind,
                format!("namespace {} has no {what} number {number}", self.scope),
            )),
            None => Err(RequestError::new(
                ErrorKind::Unavailable,
                format!("{what} number {number} is not known here yet"),
            )
            .retry_soon()),
        }
    }
}
