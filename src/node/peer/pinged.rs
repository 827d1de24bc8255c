//! Tells the channels to other nodes which of those nodes answer no pings.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use evershard_security::{Detector, Report};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Whether the node at an address is down. Unset until the node's parts exist.
pub(super) type IsDown = OnceLock<Box<dyn Fn(&str) -> bool + Send + Sync>>;

/// One node's address.
#[derive(Clone, Default)]
pub(super) struct Pinged {
    pub(super) is_down: Arc<IsDown>,
    address: Arc<str>,
}

impl Pinged {
    pub(super) fn at(&self, address: &str) -> Self {
        Pinged { is_down: self.is_down.clone(), address: address.into() }
    }
}

impl fmt::Debug for Pinged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)
    }
}

impl Detector for Pinged {
    fn reports_down(&self) -> Report {
        let Pinged { is_down, address } = self.clone();
        Box::pin(async move {
            while !is_down.get().is_some_and(|is_down| is_down(&address)) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
    }
}
