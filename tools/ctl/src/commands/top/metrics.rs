//! A node's counters, from its Prometheus metrics.
//!
//! Not here: reading their text (`evershard::metrics`), what they count (the server's `telemetry`).

use std::time::Duration;

use evershard::metrics;
use evershard_proto::v1::GetActivityRequest;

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

impl Counters {
    /// `None` when there is no answer in time.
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
}
