//! Which checkpoint a copy should equal: the newest of a target, or the release of a channel. Its forgotten rows are hidden.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::forget;
use crate::manifest::Content;
use crate::name::CheckpointName;
use crate::newest::Newest;
use crate::release::{self, Channel};
use crate::target::{Target, TargetError};

/// How often it looks for new records of forgotten ids while the checkpoint stays the same.
const RECORDS_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Source {
    newest: Newest,
    channel: Option<Channel>,
    last: Option<Polled>,
}

#[derive(Debug)]
struct Polled {
    /// As the target has it.
    stored: Arc<Content>,
    shown: Arc<Content>,
    /// The names of the records that `shown` obeys, and when they were listed.
    records: BTreeSet<String>,
    listed_at: Instant,
}

impl Source {
    pub(super) fn new(channel: Option<CheckpointName>) -> Self {
        Source { newest: Newest::default(), channel: channel.map(Channel::new), last: None }
    }

    pub(super) fn is_channel(&self) -> bool {
        self.channel.is_some()
    }

    pub(super) fn skip(&mut self, name: &CheckpointName) {
        self.newest.skip(name);
    }

    pub(super) async fn poll(&mut self, target: &Target) -> Result<Option<Arc<Content>>, TargetError> {
        let now = Instant::now();
        let fresh = self.last.as_ref().filter(|last| now < last.listed_at + RECORDS_EVERY);
        let stored = match &mut self.channel {
            None => self.newest.poll(target, now).await?,
            Some(channel) => {
                channel.refresh(target).await?;
                match (channel.release(), fresh) {
                    (None, _) => None,
                    (Some(name), Some(last)) if last.stored.name == *name => Some(Arc::clone(&last.stored)),
                    // An erasure may have replaced the manifest.
                    (Some(name), _) => Some(Arc::new(target.get_manifest(name).await?)),
                }
            }
        };
        let Some(stored) = stored else { return Ok(None) };
        if let Some(last) = fresh.filter(|last| Arc::ptr_eq(&last.stored, &stored)) {
            return Ok(Some(Arc::clone(&last.shown)));
        }
        let records = forget::listed(target).await?;
        let shown = match self.last.take().filter(|last| last.records == records && last.stored == stored) {
            Some(last) => last.shown,
            None => Arc::new(self.shown(target, &stored).await?),
        };
        self.last = Some(Polled { stored, shown: Arc::clone(&shown), records, listed_at: now });
        Ok(Some(shown))
    }

    async fn shown(&self, target: &Target, stored: &Content) -> Result<Content, TargetError> {
        let mut content = stored.clone();
        forget::hide(target, &mut content).await?;
        if !self.is_channel() {
            return Ok(content);
        }
        release::narrowed(content).ok_or_else(|| TargetError::Contradiction {
            target: target.url().to_owned(),
            path: format!("manifests/{}.json", stored.name),
            what: "a channel points to it, but it is no release".to_owned(),
        })
    }
}
