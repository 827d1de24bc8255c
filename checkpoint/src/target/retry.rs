//! The one retry policy for buckets. It sits below `object_store`, whose own retries are off, and repeats single HTTP requests.
//!
//! A reply is read to its end here, so a connection that breaks in the middle of a listing or a download is retried like any
//! other temporary failure. Every request that Evershard sends may be repeated: `put` resolves the conditional ones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures_util::TryStreamExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};

use super::failure::{Activity, Cause, Refusal, innermost, xml_element};
use super::timeouts;
use crate::manifest::MANIFEST_BYTES_MAX;

/// Of a reply, what is searched for an error and quoted.
const QUOTED_BYTES_MAX: usize = 4096;
/// In the request for a further page of a listing.
const NEXT_PAGE: [&str; 2] = ["continuation-token=", "marker="];
/// The longest pause between two attempts, in first pauses.
const PAUSE_GROWTH_MAX: u32 = 50;

#[derive(Debug, Clone, Copy)]
pub(super) struct Policy {
    /// For one attempt, including its reply.
    pub(super) timeout: Duration,
    /// No attempt begins later than this after the first.
    pub(super) deadline: Duration,
    /// Before the second attempt. It doubles with each further one.
    pub(super) pause: Duration,
}

impl Policy {
    pub(super) fn new(variables: &[(String, String)]) -> Self {
        let timeout = timeouts::request(variables);
        Policy {
            timeout,
            deadline: timeout.saturating_add(timeouts::RETRY_MARGIN),
            pause: Duration::from_millis(100),
        }
    }
}

/// Gives `object_store` clients that follow the policy.
#[derive(Debug, Clone)]
pub(super) struct Connector {
    pub(super) policy: Policy,
    pub(super) activity: Arc<Activity>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(Retrying { client, connector: self.clone() }))
    }
}

#[derive(Debug)]
struct Retrying {
    client: HttpClient,
    connector: Connector,
}

#[async_trait]
impl HttpService for Retrying {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (Connector { policy, activity }, began) = (&self.connector, Instant::now());
        let mut pause = policy.pause;
        loop {
            let refusal = match self.attempt(request.clone()).await {
                Ok(response) => {
                    activity.set_failure(None);
                    let query = request.uri().query().unwrap_or_default();
                    if NEXT_PAGE.iter().any(|key| query.contains(key)) {
                        activity.advance();
                    }
                    return Ok(response);
                }
                Err(refusal) => refusal,
            };
            activity.set_failure(Some(refusal.clone()));
            // Between half and all of the pause, so that the nodes do not retry together.
            let wait = pause.mul_f64(0.5 + f64::from(uuid::Uuid::new_v4().as_bytes()[0]) / 510.0);
            if refusal.cause != Cause::Temporary || began.elapsed() + wait >= policy.deadline {
                return Err(HttpError::new(HttpErrorKind::Unknown, refusal));
            }
            // The reply is not logged, because only the target knows which secrets to remove from it.
            tracing::debug!(method = %request.method(), ?wait, "a bucket request failed; retrying");
            tokio::time::sleep(wait).await;
            pause = (pause * 2).min(policy.pause * PAUSE_GROWTH_MAX);
        }
    }
}

impl Retrying {
    /// Replies that `object_store` acts on, such as "not found", are returned as they are.
    async fn attempt(&self, request: HttpRequest) -> Result<HttpResponse, Refusal> {
        let is_post = request.method().as_str() == "POST";
        // A refusal there makes `object_store` try the older protocol of the instance's metadata service.
        let has_fallback = request.uri().path() == "/latest/api/token";
        let (head, body) = self.client.execute(request).await.map_err(broken)?.into_parts();
        let (mut pieces, mut bytes) = (body.bytes_stream(), Vec::new());
        while let Some(piece) = pieces.try_next().await.map_err(broken)? {
            if bytes.len() + piece.len() > MANIFEST_BYTES_MAX {
                let text = format!("the reply has more than {MANIFEST_BYTES_MAX} bytes");
                return Err(Refusal { cause: Cause::Other, text, is_bare: false });
            }
            bytes.extend_from_slice(&piece);
        }
        // S3 reports the failure of a deletion, or of the last request of a multipart upload, with status 200.
        if is_post || !head.status.is_success() {
            let text = String::from_utf8_lossy(&bytes[..bytes.len().min(QUOTED_BYTES_MAX)]);
            let azure = head.headers.get("x-ms-error-code").and_then(|code| code.to_str().ok());
            let code = xml_element(&text, "Code").or(azure).unwrap_or_default();
            let cause = cause_of(head.status.as_u16(), code);
            if let Some(cause) = cause.filter(|cause| !has_fallback || *cause == Cause::Temporary) {
                let text = format!("{}: {}", head.status, if text.is_empty() { code } else { &text });
                return Err(Refusal { cause, text, is_bare: code.is_empty() });
            }
        }
        Ok(HttpResponse::from_parts(head, bytes.into()))
    }
}

fn broken(error: HttpError) -> Refusal {
    let source = std::error::Error::source(&error).and_then(|source| source.downcast_ref::<reqwest::Error>());
    let is_malformed = source.is_some_and(|source| source.is_builder() || source.is_redirect());
    let cause = if is_malformed { Cause::Other } else { Cause::Temporary };
    Refusal { cause, text: innermost(&error).to_string(), is_bare: false }
}

/// The codes are those of S3, which Google's XML API shares, and of Azure. `None` is no failure of the store.
fn cause_of(status: u16, code: &str) -> Option<Cause> {
    Some(match (status, code) {
        (_, "ExpiredToken" | "ExpiredTokenException" | "TokenRefreshRequired") => Cause::ExpiredCredentials,
        (401, _)
        | (
            _,
            "InvalidAccessKeyId"
            | "InvalidToken"
            | "InvalidSecurity"
            | "SignatureDoesNotMatch"
            | "AuthenticationFailed",
        ) => Cause::WrongCredentials,
        (_, "NoSuchBucket" | "ContainerNotFound") => Cause::NoBucket,
        (_, "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated") => Cause::ColdStorage,
        (501, _) | (_, "RequestTimeTooSkewed") => Cause::Other,
        (408 | 429 | 500.., _)
        | (
            _,
            "InternalError"
            | "ServiceUnavailable"
            | "SlowDown"
            | "RequestTimeout"
            | "RequestTimeoutException"
            | "IncompleteBody"
            | "BadDigest"
            | "XAmzContentSHA256Mismatch"
            | "OperationAborted"
            | "ConditionalRequestConflict"
            | "PriorRequestNotComplete"
            | "Throttling"
            | "ThrottlingException"
            | "KMS.ThrottlingException"
            | "RequestLimitExceeded"
            | "IDPCommunicationError"
            | "ServerBusy"
            | "OperationTimedOut",
        ) => Cause::Temporary,
        (403, _) | (_, "AccessDenied" | "AuthorizationPermissionMismatch") => Cause::Permissions,
        (400, _) => Cause::Other,
        _ => return None,
    })
}
