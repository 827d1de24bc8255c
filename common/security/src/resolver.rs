//! Resolves host names so that a slow or failing name server does not prevent connections.
//!
//! Every connection attempt starts a lookup, one per host at a time. The lookup outlives the attempt, and until it has
//! succeeded, attempts use the previous addresses.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

/// How long an attempt waits for an answer if it has previous addresses.
const FRESH_WITHIN: Duration = Duration::from_millis(100);
/// The same if it has none. glibc waits 5 s for each name server that is down.
const FIRST_WITHIN: Duration = Duration::from_secs(20);
const HOSTS_MAX: usize = 4096;

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

#[derive(Debug, Default)]
struct Known {
    addresses: Vec<SocketAddr>,
    is_looked_up: bool,
    error: Option<String>,
}

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Resolver {
    hosts: Arc<Mutex<HashMap<String, watch::Sender<Known>>>>,
    lookup: Arc<Lookup>,
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl Default for Resolver {
    fn default() -> Self {
        Resolver {
            hosts: Arc::default(),
            lookup: Arc::new(|host| Ok((host, 0).to_socket_addrs()?.collect())),
        }
    }
}

impl Resolver {
    /// Waits for a host's first addresses. Call it before a connect timeout starts.
    pub(crate) async fn prepare(&self, host: &str) -> io::Result<()> {
        let is_literal = host.starts_with('[') || host.parse::<IpAddr>().is_ok();
        let is_known =
            || self.hosts.lock().get(host).is_some_and(|known| !known.borrow().addresses.is_empty());
        if is_literal || is_known() { Ok(()) } else { self.resolve(host).await.map(drop) }
    }

    pub(crate) async fn resolve(&self, host: &str) -> io::Result<Vec<SocketAddr>> {
        let mut known = self.start(host)?;
        let within = if known.borrow().addresses.is_empty() { FIRST_WITHIN } else { FRESH_WITHIN };
        // Without an answer, the previous addresses apply.
        let _ = tokio::time::timeout(within, known.wait_for(|known| !known.is_looked_up)).await;
        let known = known.borrow();
        if known.addresses.is_empty() {
            let why = known.error.as_deref().unwrap_or("the name server did not answer");
            return Err(io::Error::other(format!("cannot resolve {host}: {why}")));
        }
        Ok(known.addresses.clone())
    }

    /// Starts a lookup unless one is running.
    fn start(&self, host: &str) -> io::Result<watch::Receiver<Known>> {
        let known = {
            let mut hosts = self.hosts.lock();
            if hosts.len() >= HOSTS_MAX {
                hosts.clear();
            }
            hosts.entry(host.to_owned()).or_default().clone()
        };
        if known.send_if_modified(|known| !std::mem::replace(&mut known.is_looked_up, true)) {
            let (host, lookup, answer) = (host.to_owned(), Arc::clone(&self.lookup), known.clone());
            // Not in tokio's blocking pool, which a runtime waits for when it shuts down.
            let thread = std::thread::Builder::new().name("dns".into()).spawn(move || {
                let found = lookup(&host);
                answer.send_modify(|known| {
                    known.is_looked_up = false;
                    match found {
                        Ok(addresses) => known.addresses = addresses,
                        Err(error) => known.error = Some(error.to_string()),
                    }
                });
            });
            thread.inspect_err(|_| known.send_modify(|known| known.is_looked_up = false))?;
        }
        Ok(known.subscribe())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn address(last: u8) -> Vec<SocketAddr> {
        vec![([127, 0, 0, last], 0).into()]
    }

    /// Each lookup blocks until the test sends its answer.
    fn scripted() -> (Resolver, mpsc::Sender<io::Result<Vec<SocketAddr>>>) {
        let (answers, queue) = mpsc::channel();
        let queue = Mutex::new(queue);
        let lookup = move |_: &str| queue.lock().recv().map_err(io::Error::other)?;
        (Resolver { hosts: Arc::default(), lookup: Arc::new(lookup) }, answers)
    }

    async fn settled(resolver: &Resolver) {
        let mut known = resolver.hosts.lock()["node"].subscribe();
        known.wait_for(|known| !known.is_looked_up).await.unwrap();
    }

    #[tokio::test]
    async fn a_late_answer_serves_the_next_attempt() {
        let (resolver, answers) = scripted();
        for _ in 0..3 {
            assert!(tokio::time::timeout(Duration::from_millis(5), resolver.resolve("node")).await.is_err());
        }
        answers.send(Ok(address(1))).unwrap();
        settled(&resolver).await;
        assert_eq!(resolver.resolve("node").await.unwrap(), address(1), "while the next lookup hangs");
        answers.send(Ok(address(2))).unwrap();
        settled(&resolver).await;
        assert_eq!(resolver.resolve("node").await.unwrap(), address(2));
    }

    #[tokio::test]
    async fn a_failed_lookup_keeps_the_previous_addresses() {
        let (resolver, answers) = scripted();
        for answer in [Err(io::Error::other("no such name")), Ok(address(1)), Err(io::Error::other("down"))] {
            answers.send(answer).unwrap();
        }
        assert_eq!(
            resolver.prepare("node").await.unwrap_err().to_string(),
            "cannot resolve node: no such name"
        );
        assert_eq!(resolver.resolve("node").await.unwrap(), address(1));
        assert_eq!(resolver.resolve("node").await.unwrap(), address(1));
    }
}
