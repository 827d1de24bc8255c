//! A node's counters, from its Prometheus metrics.
//!
//! Not here: reading their text (`evershard::metrics`), what they count (the server's `telemetry`).

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use evershard::metrics;
use evershard_proto::v1::GetActivityRequest;
use tonic::transport::Uri;

use crate::connection::Node;

/// Metrics that are not there by then are not shown.
const ANSWER_MAX: Duration = Duration::from_millis(500);

/// What a node has done since it was started.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Counters {
    pub(super) pushes: f64,
    pub(super) push_bytes: f64,
    pub(super) pulls: f64,
    pub(super) pulled_rows: f64,
}

/// Where the metrics of the node at `address` are for us. `None` when they are for its own machine alone, and that is another one.
pub(super) fn reachable(address: &str, http: &str) -> Option<String> {
    let http: SocketAddr = http.parse().ok()?;
    let uri: Uri = address.parse().ok()?;
    let host = uri.host()?;
    let plain = host.trim_start_matches('[').trim_end_matches(']');
    let is_here = plain == "localhost" || plain.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    if http.ip().is_unspecified() {
        Some(format!("{host}:{}", http.port()))
    } else {
        (is_here || !http.ip().is_loopback()).then(|| http.to_string())
    }
}

impl Counters {
    /// `None` when there is no answer in time.
    pub(super) async fn fetch(address: &str) -> Option<Self> {
        Some(Self::parse(&metrics::read(address, ANSWER_MAX).await?))
    }

    /// The same over gRPC, for a node with TLS.
    pub(super) async fn ask(node: &Node) -> Option<Self> {
        let reply =
            tokio::time::timeout(ANSWER_MAX, node.monitor().get_activity(GetActivityRequest::default()))
                .await;
        Some(Self::parse(&reply.ok()?.ok()?.get_ref().metrics))
    }

    /// Sums each counter over its labels.
    fn parse(text: &str) -> Self {
        let sum = |name| metrics::counter(text, name).unwrap_or(0.0);
        Counters {
            pushes: sum("evershard_pushes_total") + sum("evershard_step_pushes_total"),
            push_bytes: sum("evershard_push_bytes_total") + sum("evershard_step_bytes_total"),
            pulls: sum("evershard_pulls_total"),
            pulled_rows: sum("evershard_pull_rows_total"),
        }
    }
}

#[cfg(test)]
mod tests {
    use evershard_formats::{bytes_or_damaged, frugal};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn fuzz_counters(
            bytes in bytes_or_damaged(Just(b"evershard_pushes_total{outcome=\"applied\"} 7\nevershard_pulls_total 9\n".to_vec())),
        ) {
            let text = String::from_utf8_lossy(&bytes);
            frugal(text.len(), || Counters::parse(&text));
            let _ = reachable(&text, "127.0.0.1:7401");
        }
    }

    #[test]
    fn counters_are_summed_over_their_labels() {
        let text = "HTTP/1.0 200 OK\r\n\r\n# TYPE evershard_pushes_total counter
evershard_pushes_total{outcome=\"applied\"} 7
evershard_pushes_total{outcome=\"re fused\"} 2
evershard_push_seconds_bucket{le=\"0.1\"} 99
evershard_pull_rows_total 4096";
        let expected = Counters { pushes: 9.0, pulled_rows: 4096.0, ..Counters::default() };
        assert_eq!(Counters::parse(text), expected);
    }

    #[test]
    fn metrics_of_another_machine_alone_are_not_asked_for_here() {
        let found = |address, http| reachable(address, http);
        assert_eq!(found("http://127.0.0.1:7400", "127.0.0.1:7401").as_deref(), Some("127.0.0.1:7401"));
        assert_eq!(found("http://10.0.0.1:7400", "127.0.0.1:7401"), None);
        assert_eq!(found("http://10.0.0.1:7400", "0.0.0.0:7401").as_deref(), Some("10.0.0.1:7401"));
        assert_eq!(found("http://a.example:7400", "10.0.0.2:7401").as_deref(), Some("10.0.0.2:7401"));
        assert_eq!(found("http://[::1]:7400", "[::]:7401").as_deref(), Some("[::1]:7401"));
        assert_eq!(found("http://a:1", ""), None);
    }
}
