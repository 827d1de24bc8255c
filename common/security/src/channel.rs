//! A gRPC channel that adds the bearer token and the namespace to each call.

use std::error::Error;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::{AUTHORIZATION, HeaderValue};
use tonic::codegen::{BoxFuture, Service, http};

use crate::outage::{Detector, Outage};
use crate::resolver::Resolver;
use crate::{Credentials, DENIED, SecurityError, pem};

/// Equals `evershard_proto::namespace::METADATA`. This crate does not depend on the protocol.
pub const NAMESPACE_METADATA: &str = "evershard-namespace";
const REREAD_AFTER: Duration = Duration::from_secs(1);

/// Says in each call who is calling, and checks who has answered.
pub trait IdentityCheck: std::fmt::Debug + Send + Sync {
    /// Adds headers to a call of the method `path`.
    fn introduce(&self, path: &str, headers: &mut http::HeaderMap);

    /// Sees the headers of each reply.
    ///
    /// # Errors
    /// The reply must not be used.
    fn check(&self, headers: &http::HeaderMap) -> Result<(), Status>;
}

/// Produces the `authorization` header.
#[derive(Debug)]
pub(crate) struct Bearer {
    pub(crate) credentials: Credentials,
    cached: Mutex<Option<(Instant, HeaderValue)>>,
}

impl Bearer {
    pub(crate) fn new(credentials: Credentials) -> Self {
        Bearer { credentials, cached: Mutex::default() }
    }

    async fn header(&self) -> Result<Option<HeaderValue>, SecurityError> {
        let path = match (&self.credentials.token, &self.credentials.token_file) {
            (Some(token), _) => return header_of(token).map(Some),
            (None, None) => return Ok(None),
            (None, Some(path)) => path,
        };
        let known = self.cached.lock().clone();
        if let Some((_, header)) = known.as_ref().filter(|(at, _)| at.elapsed() < REREAD_AFTER) {
            return Ok(Some(header.clone()));
        }
        let text = pem::read_async(path).await;
        let header = text.and_then(|text| header_of(&text).map_err(|error| SecurityError::file(path, error)));
        // A file that is being replaced may be missing or empty for a moment.
        let header = header.or_else(|error| known.map(|(_, header)| header).ok_or(error))?;
        *self.cached.lock() = Some((Instant::now(), header.clone()));
        Ok(Some(header))
    }
}

fn header_of(token: &str) -> Result<HeaderValue, SecurityError> {
    let token = token.trim();
    let is_token = (1..=1024).contains(&token.len()) && token.bytes().all(|byte| byte.is_ascii_graphic());
    let mut header =
        HeaderValue::try_from(format!("Bearer {token}")).ok().filter(|_| is_token).ok_or_else(|| {
            SecurityError::Invalid("a token is 1 to 1024 ASCII characters without spaces".to_owned())
        })?;
    header.set_sensitive(true);
    Ok(header)
}

/// Made by [`crate::Connector`]. Rejected certificates and unusable credentials fail with `UNAUTHENTICATED`.
#[derive(Debug, Clone)]
pub struct Channel {
    pub(crate) inner: tonic::transport::Channel,
    pub(crate) bearer: Option<Arc<Bearer>>,
    /// Of a channel that connects on first use, whose name is resolved before the connect timeout starts.
    pub(crate) host: Option<Arc<(Resolver, String)>>,
    pub(crate) namespace: Option<Arc<str>>,
    pub(crate) failures: Option<Arc<Notify>>,
    pub(crate) detector: Option<Arc<dyn Detector>>,
    pub(crate) identity_check: Option<Arc<dyn IdentityCheck>>,
}

impl Channel {
    /// Notifies `failures` whenever a call fails for lack of a connection.
    #[must_use]
    pub fn reporting_to(self, failures: Arc<Notify>) -> Self {
        Channel { failures: Some(failures), ..self }
    }

    /// Ends calls early once `detector` reports the node as down, and the node is silent here too.
    #[must_use]
    pub fn watched_by(self, detector: Arc<dyn Detector>) -> Self {
        Channel { detector: Some(detector), ..self }
    }
}

impl Service<http::Request<Body>> for Channel {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = BoxFuture<Self::Response, Status>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.inner.poll_ready(context).map_err(status_of)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        // The original holds the slot that `poll_ready` reserved.
        let spare = self.clone();
        let Channel { mut inner, bearer, host, namespace, failures, detector, identity_check } =
            std::mem::replace(self, spare);
        Box::pin(async move {
            let report = |status: Status| {
                if let Some(failures) = &failures {
                    failures.notify_one();
                }
                status
            };
            let failed = |error| report(status_of(error));
            if let Some((resolver, host)) = host.as_deref() {
                resolver
                    .prepare(host)
                    .await
                    .map_err(|error| report(Status::unavailable(error.to_string())))?;
            }
            if let Some(bearer) = bearer
                && let Some(header) = bearer.header().await.map_err(|error| denied(&error))?
            {
                request.headers_mut().insert(AUTHORIZATION, header);
            }
            if let Some(check) = &identity_check {
                let uri = request.uri().clone();
                check.introduce(uri.path(), request.headers_mut());
            }
            if let Some(namespace) = &namespace {
                let header = HeaderValue::from_str(namespace)
                    .map_err(|_| Status::invalid_argument(format!("{namespace:?} is not a namespace")))?;
                request.headers_mut().insert(NAMESPACE_METADATA, header);
            }
            let response = inner.call(request);
            let response = async { response.await.map_err(failed) };
            let response = match detector {
                Some(detector) => Outage::new(detector, inner).guard(response).await?,
                None => response.await?,
            };
            identity_check.map_or(Ok(()), |check| check.check(response.headers()))?;
            Ok(response)
        })
    }
}

fn denied(error: &SecurityError) -> Status {
    Status::unauthenticated(format!("{DENIED}{error}"))
}

pub(crate) fn status_of(error: tonic::transport::Error) -> Status {
    let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
    match causes.find_map(|cause| cause.downcast_ref::<SecurityError>()) {
        Some(cause) => denied(cause),
        None => Status::from_error(error.into()),
    }
}
