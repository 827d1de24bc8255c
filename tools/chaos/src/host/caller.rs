//! Who is at the other end of a connection on this machine: the kernel says which socket it is, and which process has it.
//!
//! Servers know each other by one address each, so the address that a connection came to does not tell who calls.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::FromRawFd;

/// Which of the `processes` made the connection from `caller` to `door`.
pub(super) fn process_at(caller: SocketAddr, door: SocketAddr, processes: &[u32]) -> Option<u32> {
    let (SocketAddr::V4(caller), SocketAddr::V4(door)) = (caller, door) else { return None };
    let listed = || Some(inode_of(&fs::read_to_string("/proc/net/tcp").ok()?, caller, door)?.to_owned());
    let socket =
        format!("socket:[{}]", ask_kernel(caller, door).map(|inode| inode.to_string()).or_else(listed)?);
    processes.iter().copied().find(|process| has_open(*process, &socket))
}

/// Looks up one socket's inode with sock_diag(7), which not every kernel has. It takes 0.1 ms, where reading
/// `/proc/net/tcp` takes over 10 ms.
fn ask_kernel(local: SocketAddrV4, remote: SocketAddrV4) -> Option<u32> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const REQUEST_BYTES: u32 = 72;
    const INODE_AT: usize = 84;
    let kind = libc::SOCK_DGRAM | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
    // SAFETY: socket(2) takes no pointers.
    let descriptor = unsafe { libc::socket(libc::AF_NETLINK, kind, libc::NETLINK_SOCK_DIAG) };
    // SAFETY: the descriptor is open, and nothing else owns it.
    let mut netlink = (descriptor >= 0).then(|| unsafe { fs::File::from_raw_fd(descriptor) })?;
    let request: [&[u8]; _] = [
        // nlmsghdr
        &REQUEST_BYTES.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8],
        // inet_diag_req_v2, for any state
        &[libc::AF_INET as u8, libc::IPPROTO_TCP as u8, 0, 0, 0xff, 0xff, 0xff, 0xff],
        // inet_diag_sockid, for any interface and cookie
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &local.ip().octets(),
        &[0; 12],
        &remote.ip().octets(),
        &[0; 16],
        &[0xff; 8],
    ];
    netlink.write_all(&request.concat()).ok()?;
    let mut reply = [0; 512];
    let length = netlink.read(&mut reply).ok()?;
    let inode = reply[..length].get(INODE_AT..)?.first_chunk()?;
    (reply[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()).then(|| u32::from_ne_bytes(*inode))
}

/// The number of the socket that is at `local` and connected to `remote`.
fn inode_of(sockets: &str, local: SocketAddrV4, remote: SocketAddrV4) -> Option<&str> {
    let (local, remote) = (as_listed(local), as_listed(remote));
    sockets.lines().find_map(|line| {
        // sl local remote state queues timer retransmits uid timeout inode ...
        let mut words = line.split_ascii_whitespace().skip(1);
        let is_it = words.next() == Some(&local) && words.next() == Some(&remote);
        if is_it { words.nth(6) } else { None }
    })
}

/// Addresses are listed as the machine has them in memory.
fn as_listed(address: SocketAddrV4) -> String {
    format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port())
}

fn has_open(process: u32, file: &str) -> bool {
    let Ok(open) = fs::read_dir(format!("/proc/{process}/fd")) else { return false };
    open.flatten().any(|entry| fs::read_link(entry.path()).is_ok_and(|target| target.as_os_str() == file))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_is_traced_to_the_process_that_made_it() {
        let door = TcpListener::bind("127.0.0.1:0").unwrap();
        let caller = TcpStream::connect(door.local_addr().unwrap()).unwrap();
        let (from, to) = (caller.local_addr().unwrap(), caller.peer_addr().unwrap());
        // The first process of a system has no connection of ours.
        assert_eq!(process_at(from, to, &[1, std::process::id()]), Some(std::process::id()));
        assert_eq!(process_at(from, to, &[1]), None);
    }

    #[test]
    fn a_line_names_both_ends_and_the_socket() {
        let listed = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n   \
            3: 0100007F:1CE8 0100007F:D3A2 01 00000000:00000000 00:00000000 00000000  1000        0 4711 1 0000 20 4 30 10 -1\n";
        let (local, remote) = ("127.0.0.1:7400".parse().unwrap(), "127.0.0.1:54178".parse().unwrap());
        assert_eq!(inode_of(listed, local, remote), Some("4711"));
        assert_eq!(inode_of(listed, remote, local), None);
    }
}
