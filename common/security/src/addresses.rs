//! Chooses among the addresses of one name, so that a silent one delays a connection only briefly.

use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::dns::Name;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::codegen::{BoxFuture, Service};

use crate::resolver::Resolver;

/// How long an address is waited for before the next one is tried too.
const HEAD_START: Duration = Duration::from_millis(100);
/// The opening of an HTTP/2 connection, to which every server replies, if only by closing.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Resolves a name, and puts first an address that answers at `port`.
#[derive(Debug, Clone)]
pub(crate) struct AnsweringFirst {
    pub(crate) resolver: Resolver,
    pub(crate) port: u16,
}

impl Service<Name> for AnsweringFirst {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let AnsweringFirst { resolver, port } = self.clone();
        Box::pin(async move {
            let mut addresses = resolver.resolve(name.as_str()).await?;
            addresses.iter_mut().for_each(|address| address.set_port(port));
            if addresses.len() > 1
                && let Some(at) = first_to_answer(&addresses).await
            {
                addresses.swap(0, at);
            }
            Ok(addresses.into_iter())
        })
    }
}

/// `None` if all refuse. The caller's connect timeout bounds the wait.
async fn first_to_answer(addresses: &[SocketAddr]) -> Option<usize> {
    let (mut untried, mut greetings) = (addresses.iter().copied().enumerate(), JoinSet::new());
    loop {
        if let Some((at, address)) = untried.next() {
            greetings.spawn(async move { greet(address).await.map(|()| at) });
        }
        tokio::select! {
            greeted = greetings.join_next() => if let Ok(Ok(at)) = greeted? {
                return Some(at);
            },
            () = tokio::time::sleep(HEAD_START), if untried.len() > 0 => {}
        }
    }
}

/// A connection alone proves nothing: the kernel accepts for a frozen process.
async fn greet(address: SocketAddr) -> io::Result<()> {
    let mut socket = TcpStream::connect(address).await?;
    socket.write_all(PREFACE).await?;
    socket.peek(&mut [0]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    async fn listen() -> (SocketAddr, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (listener.local_addr().unwrap(), listener)
    }

    #[tokio::test]
    async fn frozen_and_closed_addresses_are_passed_over() {
        let ((frozen, _accepts_nothing), (live, server)) = (listen().await, listen().await);
        let (closed, _) = listen().await;
        tokio::spawn(async move {
            let (mut socket, _) = server.accept().await.unwrap();
            socket.write_all(b"x").await.unwrap();
            std::future::pending::<()>().await;
        });
        let addresses = [frozen, closed, live];
        let chosen = tokio::time::timeout(Duration::from_mins(1), first_to_answer(&addresses));
        assert_eq!(chosen.await, Ok(Some(2)));
        assert_eq!(first_to_answer(&[closed, closed]).await, None);
    }
}
