//! Loopback ports that stay reserved while their server is down.

use std::io;
use std::net::Ipv4Addr;

use tokio::net::TcpSocket;

/// A bound socket that never listens. The kernel gives its port neither to an outgoing connection nor to another
/// reservation, but a server that names the port can listen on it.
#[derive(Debug)]
pub struct Reservation {
    /// On 127.0.0.1.
    pub port: u16,
    _socket: TcpSocket,
}

impl Reservation {
    /// Reserves `port`, or any free port if it is 0.
    ///
    /// # Errors
    /// The port is in use.
    pub fn new(port: u16) -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::LOCALHOST, port).into())?;
        socket.set_reuseaddr(true)?;
        Ok(Reservation { port: socket.local_addr()?.port(), _socket: socket })
    }
}
