//! Threads that answer large pulls, so that gathering a megabyte of rows never holds up the runtime.
//!
//! Invariants: the queue is bounded, a full one is an answer (EXHAUSTED) and not a wait; work that panics fails its caller and nobody else;
//! threads are joined on drop.
//!
//! Not here: what a pull reads (`read/`).

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::JoinHandle;

use crossbeam_channel::{Sender, TrySendError, bounded};
use evershard_node::error::RequestError;
use evershard_proto::v1::ErrorKind;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

type Work = Box<dyn FnOnce() + Send>;

/// Pulls waiting for a thread, at the most.
const QUEUE_MAX: usize = 1024;

/// The pool could not take or finish the work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReadPoolError {
    /// Too many pulls are waiting.
    #[error("{QUEUE_MAX} pulls are waiting for a thread")]
    Full,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    Stopped,
    /// A bug.
    #[error("the request handler panicked: see the node's log")]
    Panicked,
}

/// A fixed number of named threads.
#[derive(Debug)]
pub(crate) struct ReadPool {
    queue: Option<Sender<Work>>,
    threads: Vec<JoinHandle<()>>,
}

impl ReadPool {
    /// Starts `threads` threads with this name.
    ///
    /// # Errors
    /// What the system said when it refused a thread.
    pub(crate) fn start(name: &str, threads: usize) -> std::io::Result<Self> {
        let (queue, work) = bounded::<Work>(QUEUE_MAX);
        let threads = (0..threads)
            .map(|n| {
                let work = work.clone();
                std::thread::Builder::new().name(format!("{name}-{n}")).spawn(move || {
                    for job in work {
                        // With the last of its threads the node would answer no large pull any more, and look well.
                        if catch_unwind(AssertUnwindSafe(job)).is_err() {
                            tracing::error!("a request handler panicked");
                        }
                    }
                })
            })
            .collect::<Result<_, _>>()?;
        Ok(ReadPool { queue: Some(queue), threads })
    }

    pub(super) fn threads(&self) -> usize {
        self.threads.len()
    }

    /// Runs `work` on one of the threads.
    ///
    /// # Errors
    /// [`ReadPoolError`]; `work` has not run, or not to its end.
    pub(super) async fn run<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, ReadPoolError> {
        let (done, result) = oneshot::channel();
        let job: Work = Box::new(move || {
            // The caller may have gone away, before or meanwhile: then nobody wants the result.
            if !done.is_closed() {
                let _ = done.send(work());
            }
        });
        let queue = self.queue.as_ref().ok_or(ReadPoolError::Stopped)?;
        match queue.try_send(job) {
            Ok(()) => result.await.map_err(|_| ReadPoolError::Panicked),
            Err(TrySendError::Full(_)) => Err(ReadPoolError::Full),
            Err(TrySendError::Disconnected(_)) => Err(ReadPoolError::Stopped),
        }
    }

    /// Like [`ReadPool::run`], but work that `is_short` runs on the caller's thread, which saves two thread switches.
    pub(super) async fn run_unless<R: Send + 'static>(
        &self,
        is_short: bool,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, ReadPoolError> {
        if is_short {
            return catch_unwind(AssertUnwindSafe(work)).map_err(|_| ReadPoolError::Panicked);
        }
        self.run(work).await
    }

    /// The same; `room` is held until the work is over or has left the queue, also when the caller goes away before.
    ///
    /// # Errors
    /// As [`ReadPool::run`].
    pub(super) async fn run_in<R: Send + 'static>(
        &self,
        room: OwnedSemaphorePermit,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, ReadPoolError> {
        let (result, _room) = self.run(move || (work(), room)).await?;
        Ok(result)
    }
}

impl Drop for ReadPool {
    fn drop(&mut self) {
        self.queue = None;
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a read thread panicked");
            }
        }
    }
}

impl ReadPoolError {
    /// The threads for reading did not do the work.
    #[must_use]
    pub(super) fn in_group(self, group: u64) -> RequestError {
        let refused = |kind| RequestError::new(kind, self.to_string()).in_group(group);
        match self {
            ReadPoolError::Full => refused(ErrorKind::Exhausted).retry_soon(),
            ReadPoolError::Stopped => refused(ErrorKind::Unavailable).retry_soon(),
            // The same work would panic again.
            ReadPoolError::Panicked => refused(ErrorKind::Internal),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures_util::FutureExt;
    use tokio::sync::Semaphore;

    use super::*;

    fn fails() {
        panic!("a bug");
    }

    #[tokio::test]
    async fn work_that_panics_takes_no_thread_along() {
        let pool = ReadPool::start("test", 1).expect("a thread");
        assert_eq!(pool.run(fails).await, Err(ReadPoolError::Panicked));
        assert_eq!(pool.run(|| 1).await, Ok(1));
    }

    #[tokio::test]
    async fn what_an_abandoned_call_left_in_the_queue_holds_its_room_and_is_not_done() {
        let pool = ReadPool::start("test", 1).expect("a thread");
        let (go, gate) = bounded::<()>(0);
        let mut busy = Box::pin(pool.run(move || gate.recv().is_ok()));
        assert!(busy.as_mut().now_or_never().is_none(), "the only thread waits");

        let bound = Arc::new(Semaphore::new(1));
        let room = Arc::clone(&bound).try_acquire_owned().expect("room");
        let was_done = Arc::new(AtomicBool::new(false));
        let doing = Arc::clone(&was_done);
        let call = pool.run_in(room, move || doing.store(true, Ordering::Relaxed));
        assert!(call.now_or_never().is_none(), "it waits for the thread, and its caller goes away");
        assert_eq!(bound.available_permits(), 0, "the queue still holds what the call read");

        go.send(()).expect("the thread waits");
        assert_eq!(busy.await, Ok(true));
        // One thread: whatever came before is over.
        assert_eq!(pool.run(|| ()).await, Ok(()));
        assert_eq!(bound.available_permits(), 1);
        assert!(!was_done.load(Ordering::Relaxed));
    }

    #[test]
    fn work_that_panicked_is_not_asked_for_again() {
        let kinds = [ReadPoolError::Full, ReadPoolError::Stopped, ReadPoolError::Panicked].map(|error| {
            let told = error.in_group(7);
            (told.kind(), told.0.retry_after_ms > 0)
        });
        let expected =
            [(ErrorKind::Exhausted, true), (ErrorKind::Unavailable, true), (ErrorKind::Internal, false)];
        assert_eq!(kinds, expected);
    }
}
