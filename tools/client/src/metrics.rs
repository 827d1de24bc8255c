//! Reads a server's Prometheus metrics, for monitoring tools.
//!
//! The metrics address is the `http` field returned by [`crate::Admin::node_status`].

use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// More than any server has to say.
const BYTES_MAX: usize = 8 << 20;

/// Fetches `/metrics` from `address` (`host:port`) over plain HTTP. Returns `None` if the request fails or
/// takes longer than `within`.
pub async fn read(address: &str, within: Duration) -> Option<String> {
    let asked = async {
        let stream = TokioIo::new(TcpStream::connect(address).await.ok()?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.ok()?;
        let request = hyper::Request::get("/metrics").header("host", address).body(String::new()).ok()?;
        let body = async move {
            Limited::new(sender.send_request(request).await.ok()?, BYTES_MAX).collect().await.ok()
        };
        tokio::join!(body, connection).0
    };
    let body = timeout(within, asked).await.ok()??;
    Some(String::from_utf8_lossy(&body.to_bytes()).into_owned())
}

/// Returns the sum of all series of the metric `name` in `text`, or `None` if there are none. To select one
/// series, include its complete label set in `name`.
#[must_use]
pub fn counter(text: &str, name: &str) -> Option<f64> {
    let value = |line: &str| -> Option<f64> {
        let rest = line.strip_prefix(name).filter(|rest| rest.starts_with(['{', ' ']))?;
        // Labels may have spaces in them.
        let (_, value) = rest.trim_end().rsplit_once(' ')?;
        value.parse().ok()
    };
    text.lines().filter_map(value).reduce(|sum, value| sum + value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[test]
    fn a_counter_is_found_by_its_whole_name_and_summed_over_its_labels() {
        let text = "HTTP/1.0 200 OK\r\n\r\n# TYPE snapshots_total counter
snapshots_total{outcome=\"sent\"} 7
snapshots_total{outcome=\"re ceived\"} 2
snapshots_total_ever 9";
        assert_eq!(counter(text, "snapshots_total{outcome=\"re ceived\"}"), Some(2.0));
        assert_eq!(counter(text, "snapshots_total"), Some(9.0));
        assert_eq!(counter(text, "snapshots_total_ever"), Some(9.0));
        assert_eq!(counter(text, "snapshots"), None);
    }

    #[tokio::test]
    async fn what_does_not_speak_http_has_no_metrics() {
        for (said, expected) in [("HTTP/1.0 200 OK\r\n\r\npushes 7\n", Some(7.0)), ("pushes 7\n", None)] {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("bound").to_string();
            let server = async {
                let (mut stream, _) = listener.accept().await.expect("a connection");
                assert_ne!(stream.read(&mut [0; 1024]).await.expect("a request"), 0);
                stream.write_all(said.as_bytes()).await.expect("it listens");
            };
            let (text, ()) = tokio::join!(read(&address, Duration::from_mins(1)), server);
            assert_eq!(text.and_then(|text| counter(&text, "pushes")), expected);
        }
    }
}
