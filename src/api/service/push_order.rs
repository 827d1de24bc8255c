//! Keeps a stream's pushes to one shard in order while they wait for room there. Pushes to other shards pass them.

use std::collections::HashMap;
use std::convert::Infallible;

use evershard_storage::mutants::Mutant;
use tokio::sync::oneshot::{self, error::TryRecvError};

/// Groups without a waiting push are forgotten when there are this many more than the last time.
const GROUPS_KEPT: usize = 256;

/// The order of one stream's pushes.
#[derive(Debug, Default)]
pub(super) struct PushOrder {
    /// By group: closes when the latest push was proposed or refused.
    latest: HashMap<u64, oneshot::Receiver<Infallible>>,
    /// How many of them were waiting when the others were last forgotten.
    waiting: usize,
}

/// A push's place in the order. Dropping it lets the next push go. The default belongs to no stream.
#[derive(Debug, Default)]
pub(super) struct Place {
    previous: Option<oneshot::Receiver<Infallible>>,
    _held: Option<oneshot::Sender<Infallible>>,
}

impl PushOrder {
    pub(super) fn next(&mut self, group: u64) -> Place {
        if self.latest.len() >= 2 * self.waiting + GROUPS_KEPT {
            self.latest.retain(|_, push| is_waiting(push));
            self.waiting = self.latest.len();
        }
        let (held, released) = oneshot::channel();
        let mut previous = self.latest.insert(group, released);
        let previous = previous.take_if(|push| is_waiting(push) && !Mutant::WaitingPushOvertaken.is_on());
        Place { previous, _held: Some(held) }
    }
}

fn is_waiting(push: &mut oneshot::Receiver<Infallible>) -> bool {
    push.try_recv() == Err(TryRecvError::Empty)
}

impl Place {
    pub(super) fn is_behind(&self) -> bool {
        self.previous.is_some()
    }

    /// Waits for the earlier pushes. Each of them has an earlier deadline for its own wait.
    pub(super) async fn reached(&mut self) {
        if let Some(previous) = &mut self.previous {
            let Err(_closed) = previous.await;
            self.previous = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_push_waits_only_for_earlier_ones_to_its_shard() {
        let is_reached = |place: &mut Place| place.reached().now_or_never().is_some();
        let mut order = PushOrder::default();
        let (mut first, mut second) = (order.next(1), order.next(1));
        assert!((2..10_000).all(|group| is_reached(&mut order.next(group))));
        assert!(order.latest.len() <= GROUPS_KEPT + 2);
        let mut third = order.next(1);
        assert_eq!([&mut first, &mut second, &mut third].map(is_reached), [true, false, false]);
        drop(first);
        assert_eq!([&mut second, &mut third].map(is_reached), [true, false]);
        drop(second);
        assert!(is_reached(&mut third));
    }
}
