//! Loopback ports that stay reserved while their server is down.

use std::io;
use std::net::Ipv4Addr;

use tokio::net::TcpSocket;

/// A bound socket that never listens. The kernel gives its port neither to an outgoing connection nor to another
/// reservation, but a server that names the port can listen on it.
#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) port: u16,
    _socket: TcpSocket,
}

impl Reservation {
    pub(super) fn new() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        socket.set_reuseaddr(true)?;
        Ok(Reservation { port: socket.local_addr()?.port(), _socket: socket })
    }
}
