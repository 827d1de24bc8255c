//! What the groups' constructors share.

use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

/// `wire!(A(b, c))` is `A::new` with clones of `b` and `c`.
#[macro_export]
macro_rules! wire {
    ($part:ident($($handle:expr),* $(,)?)) => { $part::new($($handle.to_owned()),*) };
}

/// [`wire!`], in an `Arc`.
#[macro_export]
macro_rules! shared {
    ($($part:tt)*) => { std::sync::Arc::new($crate::wire!($($part)*)) };
}

pub use {shared, wire};

/// Background tasks. The server starts them once the replicas are open.
pub struct Tasks {
    pub stop: CancellationToken,
    pub futures: Vec<BoxFuture<'static, ()>>,
}

impl Tasks {
    pub fn add<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        task: impl FnOnce(CancellationToken) -> F,
    ) {
        self.futures.push(Box::pin(task(self.stop.clone())));
    }
}
