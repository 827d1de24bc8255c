//! tokio's watch channel, with receivers that wake in the order in which they began to wait.
//!
//! tokio spreads waiting receivers over several lists with a random number that cannot be seeded. Here they wait on one
//! [`Notify`] instead, and only read from the channel.

use std::sync::Arc;

use futures_util::FutureExt as _;
use openraft_rt::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use tokio::sync::{Notify, watch};

/// See the module.
pub struct OrderedWatch;

/// The sending side.
pub struct Sender<T> {
    channel: watch::Sender<T>,
    changed: Arc<Notify>,
}

/// The receiving side.
pub struct Receiver<T> {
    channel: watch::Receiver<T>,
    changed: Arc<Notify>,
}

impl Watch for OrderedWatch {
    type Sender<T: Send + Sync> = Sender<T>;
    type Receiver<T: Send + Sync> = Receiver<T>;
    type Ref<'a, T: Send + 'a> = watch::Ref<'a, T>;

    fn channel<T: Send + Sync>(initial: T) -> (Sender<T>, Receiver<T>) {
        let sender = Sender { channel: watch::Sender::new(initial), changed: Arc::default() };
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T: Send + Sync> WatchSender<OrderedWatch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.channel.send(value).map_err(|unsent| SendError(unsent.0))?;
        self.changed.notify_waiters();
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let is_modified = self.channel.send_if_modified(modify);
        if is_modified {
            self.changed.notify_waiters();
        }
        is_modified
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.channel.borrow()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver { channel: self.channel.subscribe(), changed: Arc::clone(&self.changed) }
    }
}

impl<T: Send + Sync> WatchReceiver<OrderedWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        // On one thread, nothing is sent between the check and the wait.
        loop {
            match tokio::task::unconstrained(self.channel.changed()).now_or_never() {
                Some(changed) => return changed.map_err(|_| RecvError(())),
                None => self.changed.notified().await,
            }
        }
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.channel.borrow()
    }

    fn borrow_and_update(&mut self) -> watch::Ref<'_, T> {
        self.channel.borrow_and_update()
    }
}

impl<T> Drop for Sender<T> {
    /// The receivers find out whether this was the last sender.
    fn drop(&mut self) {
        self.changed.notify_waiters();
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { channel: self.channel.clone(), changed: Arc::clone(&self.changed) }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self { channel: self.channel.clone(), changed: Arc::clone(&self.changed) }
    }
}
