//! The rule that ends calls to a node that is down, in servers, clients and tools.
//!
//! A frozen or disconnected node closes no connection, so its calls would wait for a keepalive timeout. A call ends sooner if
//! all of these hold:
//!
//! 1. The call has been quiet for a moment.
//! 2. The cluster's failure detector reports the node as down.
//! 3. The node does not answer a health check on the call's own connection.
//!
//! A node that is only slow answers pings, so it keeps its calls. The third condition protects one that answers this caller but
//! no pings, such as a node that has yet to join its cluster.
//!
//! A stream of replies stands for long work, which is costly to repeat. So it waits longer, and longer still as it ages.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http_body::Frame;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Bytes, Service, http};

const QUIET: Duration = Duration::from_millis(50);
const ANSWER_WITHIN: Duration = Duration::from_millis(150);
/// For a stream, plus a quarter of its age.
const STREAM_ANSWER_WITHIN: Duration = Duration::from_millis(400);
/// After a node that was reported as down has answered.
const RECHECK_AFTER: Duration = Duration::from_millis(250);
/// An uncompressed gRPC message without fields.
const EMPTY_MESSAGE: &str = "\0\0\0\0\0";

/// A future that borrows nothing.
pub type Report = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The failure detector's view of the node behind one channel.
pub trait Detector: std::fmt::Debug + Send + Sync {
    /// Resolves once the node is reported as down.
    fn reports_down(&self) -> Report;
}

/// Watches one call.
pub(crate) struct Outage {
    detector: Arc<dyn Detector>,
    connection: tonic::transport::Channel,
    began: Instant,
}

impl Outage {
    pub(crate) fn new(detector: Arc<dyn Detector>, connection: tonic::transport::Channel) -> Self {
        Outage { detector, connection, began: Instant::now() }
    }

    /// The response, unless the node goes down first. Its body fails if the node goes down later.
    pub(crate) async fn guard(
        self,
        response: impl Future<Output = Result<http::Response<Body>, Status>>,
    ) -> Result<http::Response<Body>, Status> {
        let response = tokio::select! {
            biased;
            response = response => response?,
            () = self.when_down(ANSWER_WITHIN) => return Err(down()),
        };
        Ok(response.map(|body| Body::new(Guarded { body, outage: self, quiet: None })))
    }

    fn when_down(&self, answer_within: Duration) -> impl Future<Output = ()> + use<> {
        let detector = self.detector.clone();
        let connection = self.connection.clone();
        async move {
            sleep(QUIET).await;
            loop {
                detector.reports_down().await;
                if timeout(answer_within, Box::pin(check_health(connection.clone()))).await != Ok(true) {
                    return;
                }
                sleep(RECHECK_AFTER).await;
            }
        }
    }
}

/// Whether the node answers at all. A refusal is an answer too.
async fn check_health(mut connection: tonic::transport::Channel) -> bool {
    let request = http::Request::post("/grpc.health.v1.Health/Check")
        .version(http::Version::HTTP_2)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(EMPTY_MESSAGE.to_owned()))
        .expect("the request's parts are constants");
    std::future::poll_fn(|context| connection.poll_ready(context)).await.is_ok()
        && connection.call(request).await.is_ok()
}

fn down() -> Status {
    Status::unavailable("the node is down")
}

struct Guarded {
    body: Body,
    outage: Outage,
    /// Set since the last frame.
    quiet: Option<Report>,
}

impl http_body::Body for Guarded {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Guarded { body, outage, quiet } = self.get_mut();
        if let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(context) {
            *quiet = None;
            return Poll::Ready(frame);
        }
        let answer_within = || STREAM_ANSWER_WITHIN + outage.began.elapsed() / 4;
        ready!(
            quiet.get_or_insert_with(|| Box::pin(outage.when_down(answer_within()))).as_mut().poll(context)
        );
        *quiet = None;
        *body = Body::empty();
        Poll::Ready(Some(Err(down())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use tokio::net::TcpListener;
    use tonic::codegen::BoxFuture;
    use tonic::transport::server::TcpIncoming;
    use tonic::transport::{Endpoint, Server};

    use super::*;
    use crate::Connector;

    /// Far more than the rule waits.
    const SLOW: Duration = Duration::from_millis(700);

    #[derive(Debug)]
    struct Fixed {
        is_down: bool,
    }

    impl Detector for Fixed {
        fn reports_down(&self) -> Report {
            if self.is_down { Box::pin(async {}) } else { Box::pin(std::future::pending()) }
        }
    }

    /// Answers calls slowly, and health checks after this long.
    #[derive(Clone)]
    struct Node(Duration);

    impl Service<http::Request<Body>> for Node {
        type Response = http::Response<Body>;
        type Error = Infallible;
        type Future = BoxFuture<Self::Response, Infallible>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: http::Request<Body>) -> Self::Future {
            let delay = if request.uri().path() == "/work" { SLOW } else { self.0 };
            Box::pin(async move {
                sleep(delay).await;
                Ok(http::Response::new(Body::empty()))
            })
        }
    }

    /// Without a `node`, connections are accepted and never answered.
    async fn call(node: Option<Node>, is_down: bool) -> Result<(), String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let _frozen = match node {
            Some(node) => {
                tokio::spawn(Server::builder().serve_with_incoming(node, TcpIncoming::from(listener)));
                None
            }
            None => Some(listener),
        };
        let mut channel = Connector::default().lazy(&endpoint).watched_by(Arc::new(Fixed { is_down }));
        std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
        let reply = channel.call(http::Request::post("/work").body(Body::empty()).unwrap());
        let reply = timeout(Duration::from_secs(30), reply).await.expect("the call ends");
        reply.map(drop).map_err(|status| status.message().to_owned())
    }

    #[tokio::test]
    async fn a_call_ends_only_if_its_node_is_reported_and_silent() {
        assert_eq!(call(None, true).await, Err("the node is down".into()));
        assert_eq!(call(Some(Node(SLOW)), false).await, Ok(()), "a slow node that answers pings");
        assert_eq!(
            call(Some(Node(Duration::ZERO)), true).await,
            Ok(()),
            "a node that answers only this caller"
        );
    }
}
