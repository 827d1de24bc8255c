//! Implements a gRPC service's trait, in place of `#[tonic::async_trait]`.
//!
//! The generated traits have lifetime bounds on each method, and rustc cannot cache a proof that depends on such bounds. With
//! a handler's body inside such a method, it proves again and again that the whole node is `Send`. So the body becomes a plain
//! `async fn`, a function without bounds boxes it, and the trait's method only calls that function.

/// Takes the `impl` as one would write it under `#[tonic::async_trait]`, but with streams named by their own types.
macro_rules! service {
    (impl $service:ident for $handler:ident {
        $(type $stream:ident = $stream_type:ty;)*
        $($(#[$attribute:meta])* async fn $method:ident(
            &$this:ident, $argument:tt: $request:ty $(,)?
        ) -> $reply:ty $body:block)*
    }) => {
        impl $handler {
            $($(#[$attribute])* async fn $method(&$this, $argument: $request) -> $reply $body)*
        }

        impl $service for $handler {
            $(type $stream = $stream_type;)*
            $(fn $method<'this: 'future, 'future>(
                &'this self,
                request: $request,
            ) -> futures_util::future::BoxFuture<'future, $reply>
            where
                Self: 'future,
            {
                fn boxed(handler: &$handler, request: $request) -> futures_util::future::BoxFuture<'_, $reply> {
                    Box::pin(handler.$method(request))
                }
                boxed(self, request)
            })*
        }
    };
}
pub(crate) use service;
