//! The one layer in front of every gRPC and HTTP route.

use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use evershard_proto::namespace::Scope;
use evershard_security::{Protocol, TOKEN_FILE_VARIABLE};
use tonic::{Code, Status};

use super::audit::Audit;
use super::caller::{Call, Caller, unauthenticated};
use super::keyring::Keyring;
use super::listener::{Origin, Transport};
use super::policy::{self, Need};
use super::tenant::scope_in;

/// Guards the routes that `router` has now, and its fallback. Serve it from a [`super::Listener`].
pub fn guarded(router: Router, keyring: Option<Arc<Keyring>>, protocol: Protocol) -> Router {
    match keyring {
        Some(keyring) => router.layer(middleware::from_fn_with_state((keyring, protocol), guard)),
        None => router,
    }
}

async fn guard(
    State((keyring, protocol)): State<(Arc<Keyring>, Protocol)>,
    ConnectInfo(origin): ConnectInfo<Origin>,
    mut request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    let need = policy::of(protocol, path);
    let caller = match origin.transport {
        _ if need == Need::Nothing => return next.run(request).await,
        Transport::Node => return next.run(request).await,
        Transport::Plaintext if keyring.allow_plaintext => return next.run(request).await,
        Transport::Plaintext => Err(unauthenticated("this server requires TLS; use https://")),
        Transport::Tls => authenticate(&keyring, request.headers()),
    };
    let caller = match caller {
        Ok(caller) => caller,
        Err(status) => return refuse(status, protocol, &origin),
    };
    let scope = match scope_in(request.headers()) {
        _ if protocol == Protocol::Http || policy::is_cluster_wide(path) => Scope::all(),
        Ok(scope) => scope,
        Err(error) => return Status::from(error).into_http(),
    };
    let call = Call { caller, from: origin.address, scope };
    let audit = (protocol == Protocol::Grpc && policy::is_audited(path, need))
        .then(|| Audit::new(call.clone(), path.trim_start_matches("/evershard.v1.")));
    let response = match call.caller.authorize(need, &call.scope) {
        Ok(()) => {
            request.extensions_mut().insert(call);
            if let Some(audit) = &audit {
                request.extensions_mut().insert(audit.clone());
            }
            next.run(request).await
        }
        Err(status) => refuse(status, protocol, &origin),
    };
    if let Some(audit) = audit {
        audit.responded(Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code()));
    }
    response
}

fn authenticate(keyring: &Keyring, headers: &HeaderMap) -> Result<Caller, Status> {
    let token = token_in(headers).ok_or_else(|| {
        unauthenticated(&format!("this server requires a token; set {TOKEN_FILE_VARIABLE}"))
    })?;
    keyring.find(&token).ok_or_else(|| unauthenticated("the token is unknown or was revoked"))
}

/// Browsers send the token as the password of HTTP Basic authentication.
fn token_in(headers: &HeaderMap) -> Option<String> {
    let (scheme, value) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("basic") {
        let pair = String::from_utf8(BASE64_STANDARD.decode(value.trim()).ok()?).ok()?;
        return pair.split_once(':').map(|(_, password)| password.trim().to_owned());
    }
    scheme.eq_ignore_ascii_case("bearer").then(|| value.trim().to_owned())
}

pub(super) fn refuse(status: Status, protocol: Protocol, origin: &Origin) -> Response {
    let text = format!("{}\n", status.message());
    match (protocol, origin.transport) {
        (Protocol::Grpc, _) => status.into_http(),
        // No challenge: a browser would send the token in plaintext.
        (Protocol::Http, Transport::Plaintext) => (StatusCode::FORBIDDEN, text).into_response(),
        (Protocol::Http, _) => {
            let challenge = [(WWW_AUTHENTICATE, "Basic realm=\"Evershard: enter a token as the password\"")];
            (StatusCode::UNAUTHORIZED, challenge, text).into_response()
        }
    }
}
