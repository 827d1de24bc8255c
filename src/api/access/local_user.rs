//! Without TLS, admits only the server's own user and root. Every account of a machine can reach a loopback port.
//!
//! The kernel's `sock_diag` names the owner of the client's socket, so clients need no credentials.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use evershard_security::Protocol;
use socket2::{Domain, Socket, Type};

use super::caller::unauthenticated;
use super::guard::refuse;
use super::listener::Origin;
use super::policy::{self, Need};

const ROOT: u32 = 0;
const REMEDY: &str = "Other accounts need a server with TLS and tokens, or one with --insecure";

// From the kernel's `sock_diag.h` and `inet_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u8 = 10;
const REQUEST_BYTES: u32 = 72;
const STATE_AT: usize = 17;
const USER_AT: usize = 80;
const INODE_AT: usize = 84;

/// Guards the routes of the loopback port `server`. Serve them from a [`super::Listener`].
pub fn for_own_user(router: Router, server: SocketAddr, protocol: Protocol) -> Router {
    router.layer(middleware::from_fn_with_state((server, protocol), guard))
}

async fn guard(
    State((server, protocol)): State<(SocketAddr, Protocol)>,
    ConnectInfo(origin): ConnectInfo<Origin>,
    request: Request,
    next: Next,
) -> Response {
    if policy::of(protocol, request.uri().path()) == Need::Nothing || origin.is_own_user.get().is_some() {
        return next.run(request).await;
    }
    let reason = match users(origin.address, server) {
        Ok((client, own)) if client == own || client == ROOT => {
            let _ = origin.is_own_user.set(());
            return next.run(request).await;
        }
        Ok((client, own)) => format!("this server has no TLS, and admits only user {own}, not user {client}"),
        Err(error) => format!("this server has no TLS, and cannot tell which user is connecting: {error}"),
    };
    refuse(unauthenticated(&format!("{reason}. {REMEDY}")), protocol, &origin)
}

/// The user of the socket that connects `client` to `server`, and this process's user. The kernel answers without blocking.
fn users(client: SocketAddr, server: SocketAddr) -> io::Result<(u32, u32)> {
    let socket =
        Socket::new(Domain::from(libc::AF_NETLINK), Type::DGRAM, Some(libc::NETLINK_SOCK_DIAG.into()))?;
    socket.set_nonblocking(true)?;
    let mut kernel = File::from(OwnedFd::from(socket));
    kernel.write_all(&request(client, server))?;
    let mut reply = [0; 1024];
    let length = kernel.read(&mut reply)?;
    let word = |at: usize| u32::from_ne_bytes(std::array::from_fn(|byte| reply[at + byte]));
    let is_found = length >= INODE_AT + 4 && reply[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    // A closed socket has no inode, and reads as root's. Without a match, the kernel may return a listener on that port.
    if !is_found || word(INODE_AT) == 0 || reply[STATE_AT] == TCP_LISTEN {
        return Err(io::Error::other("the kernel does not list the connection"));
    }
    Ok((word(USER_AT), kernel.metadata()?.uid()))
}

/// An `nlmsghdr` and an `inet_diag_req_v2` for one TCP socket.
fn request(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let family = if client.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let address = |socket: SocketAddr| match socket.ip() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let sequence_and_port = [0; 8];
    let all_states = [0xff; 4];
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &sequence_and_port,
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &all_states,
        &client.port().to_be_bytes(),
        &server.port().to_be_bytes(),
        &address(client),
        &address(server),
        &any_interface,
        &no_cookie,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_an_open_connection_has_a_user() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let client = TcpStream::connect(server).unwrap();
        let (_accepted, address) = listener.accept().unwrap();
        let (user, own) = users(address, server).unwrap();
        assert_eq!(user, own);
        drop(client);
        assert!(users(address, server).is_err(), "a closed socket must not pass for root's");
        assert!(users(server, "127.0.0.1:1".parse().unwrap()).is_err(), "a listener is no client");
    }
}
