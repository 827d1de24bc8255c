//! What the groups' constructors share.

use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

/// `wire!(A(b, c))` is `A::new` with clones of `b` and `c`. `shared!` puts it in an `Arc`.
macro_rules! wire {
    ($part:ident($($handle:expr),* $(,)?)) => { $part::new($($handle.to_owned()),*) };
}
macro_rules! shared {
    ($($part:tt)*) => { std::sync::Arc::new($crate::process::wiring::wire!($($part)*)) };
}
pub(crate) use {shared, wire};

/// Background tasks. The server starts them once the replicas are open.
pub(crate) struct Tasks {
    pub(crate) stop: CancellationToken,
    pub(crate) futures: Vec<BoxFuture<'static, ()>>,
}

impl Tasks {
    pub(crate) fn add<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        task: impl FnOnce(CancellationToken) -> F,
    ) {
        self.futures.push(Box::pin(task(self.stop.clone())));
    }
}
