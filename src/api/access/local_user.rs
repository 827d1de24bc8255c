//! Without TLS, admits only the server's own user and root. Every account of a machine can reach a loopback port.
//!
//! The kernel's `sock_diag` names the owner of the client's socket, so clients need no credentials.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::sync::LazyLock;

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
const NOBODY: u32 = 65534;
/// The same in every network namespace.
const LOOPBACK_INTERFACE: u32 = 1;
const REMEDY: &str = "Other accounts need a server with TLS and tokens, or one with --insecure";

// From the kernel's `sock_diag.h` and `inet_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u8 = 10;
const REQUEST_BYTES: u32 = 72;
const STATE_AT: usize = 17;
const USER_AT: usize = 80;
const INODE_AT: usize = 84;

/// An unreadable map counts as empty.
static UNMAPPED_USER: LazyLock<Option<u32>> = LazyLock::new(|| {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    unmapped_user(&read("/proc/self/uid_map"), &read("/proc/sys/kernel/overflowuid"))
});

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
    let own = kernel.metadata()?.uid();
    if *UNMAPPED_USER == Some(own) {
        return Err(io::Error::other(format!(
            "its user namespace shows all other accounts as its own user, {own}"
        )));
    }
    Ok((word(USER_AT), own))
}

/// Whether a server of this process could admit its own user without TLS.
#[must_use]
pub fn can_tell_users() -> bool {
    let try_own = || {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let client = TcpStream::connect(listener.local_addr()?)?;
        users(client.local_addr()?, listener.local_addr()?)
    };
    try_own().is_ok_and(|(client, own)| client == own)
}

/// The id that the kernel reports for the accounts which a user namespace with this `uid_map` lacks. `None` if it has all.
fn unmapped_user(uid_map: &str, overflow_uid: &str) -> Option<u32> {
    let counts = uid_map.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u64>().ok());
    (counts.sum::<u64>() < u32::MAX.into()).then(|| overflow_uid.trim().parse().unwrap_or(NOBODY))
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
    // This also finds a socket that is bound to no interface.
    let interface = LOOPBACK_INTERFACE.to_ne_bytes();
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
        &interface,
        &no_cookie,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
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
        assert!(can_tell_users());
    }

    #[test]
    fn only_a_namespace_that_lacks_accounts_has_an_ambiguous_user() {
        assert_eq!(unmapped_user("         0          0 4294967295\n", "65534\n"), None);
        assert_eq!(unmapped_user("65534 1000 1\n", "65534\n"), Some(65534));
        assert_eq!(unmapped_user("0 1000 1\n1 100000 65536\n", "99\n"), Some(99));
        assert_eq!(unmapped_user("", ""), Some(NOBODY));
    }
}
