//! Non-blocking TCP on one machine, with edge-triggered epoll. Nothing leaves the process.
//!
//! A connection delays its bytes and keeps their order. Faults are the business of the proxies of `evershard-chaos`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use libc::{EADDRINUSE, EAGAIN, EBADF, ECONNREFUSED, ECONNRESET, ENOTCONN, EPIPE};

use super::clock::{self, Nanos};
use super::delays::Delays;
use super::scheduler::ProcessId;

pub(crate) type Fd = i32;
/// Fails with an `errno`.
pub(crate) type Outcome<T> = Result<T, i32>;

/// Above every real descriptor. Ours are even, and never reused; the next odd one is a duplicate.
const FIRST_FD: Fd = 1 << 30;
const FIRST_PORT: u16 = 10_000;
/// A sender blocks when this much is unread.
const WINDOW_BYTES: usize = 512 << 10;
/// A connection comes from this address plus its process id.
const CALLERS: u32 = Ipv4Addr::new(127, 1, 0, 0).to_bits();

pub(crate) fn is_simulated(fd: Fd) -> bool {
    fd >= FIRST_FD
}

/// The process that made a connection from `caller`.
pub(crate) fn owner(caller: SocketAddr) -> Option<ProcessId> {
    let SocketAddr::V4(caller) = caller else { return None };
    caller.ip().to_bits().checked_sub(CALLERS)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Packet {
    Bytes(usize),
    Fin,
    Reset,
}

#[derive(Debug)]
struct Stream {
    local: SocketAddrV4,
    remote: SocketAddrV4,
    peer: Fd,
    /// The first `arrived` bytes can be read. The rest are in flight.
    incoming: VecDeque<u8>,
    arrived: usize,
    /// `Fin` or `Reset`, once it has arrived.
    end: Option<Packet>,
    /// When the last packet to the peer arrives.
    last_due: Nanos,
    is_peer_blocked: bool,
    resets_on_close: bool,
}

#[derive(Debug)]
enum Kind {
    Unconnected { port: u16 },
    Listener { port: u16, backlog: VecDeque<Fd> },
    Stream(Stream),
    Epoll { changed: Vec<Fd> },
    Event,
}

#[derive(Debug)]
struct Descriptor {
    owner: ProcessId,
    kind: Kind,
    /// The epoll and the token that it is registered with.
    watcher: Option<(Fd, u64)>,
}

#[derive(Debug)]
pub(crate) struct Network {
    descriptors: Vec<Option<Descriptor>>,
    listeners: BTreeMap<u16, Fd>,
    last_port: u16,
    in_flight: BinaryHeap<Reverse<(Nanos, Fd, Packet)>>,
    delays: Delays,
    /// Epolls that have new events.
    pub(super) woken: Vec<Fd>,
    /// Writes to connections so far.
    pub(crate) writes: u64,
}

fn index(fd: Fd) -> usize {
    (fd - FIRST_FD) as usize / 2
}

impl Network {
    pub(super) fn new(delays: Delays) -> Self {
        Network {
            descriptors: Vec::new(),
            listeners: BTreeMap::new(),
            last_port: FIRST_PORT,
            in_flight: BinaryHeap::new(),
            delays,
            woken: Vec::new(),
            writes: 0,
        }
    }

    fn open(&mut self, owner: ProcessId, kind: Kind) -> Fd {
        self.descriptors.push(Some(Descriptor { owner, kind, watcher: None }));
        FIRST_FD + 2 * (self.descriptors.len() as Fd - 1)
    }

    fn get(&mut self, fd: Fd) -> Outcome<&mut Descriptor> {
        self.descriptors.get_mut(index(fd)).and_then(Option::as_mut).ok_or(EBADF)
    }

    fn stream(&mut self, fd: Fd) -> Outcome<&mut Stream> {
        match &mut self.get(fd)?.kind {
            Kind::Stream(stream) => Ok(stream),
            _ => Err(ENOTCONN),
        }
    }

    pub(crate) fn socket(&mut self, owner: ProcessId) -> Fd {
        self.open(owner, Kind::Unconnected { port: 0 })
    }

    pub(crate) fn epoll(&mut self, owner: ProcessId) -> Fd {
        self.open(owner, Kind::Epoll { changed: Vec::new() })
    }

    pub(crate) fn event(&mut self, owner: ProcessId) -> Fd {
        self.open(owner, Kind::Event)
    }

    pub(crate) fn bind(&mut self, fd: Fd, port: u16) -> Outcome<()> {
        self.last_port += u16::from(port == 0);
        self.get(fd)?.kind = Kind::Unconnected { port: if port == 0 { self.last_port } else { port } };
        Ok(())
    }

    pub(crate) fn listen(&mut self, fd: Fd) -> Outcome<()> {
        let port = self.local(fd)?.port();
        if *self.listeners.entry(port).or_insert(fd) != fd {
            return Err(EADDRINUSE);
        }
        self.get(fd)?.kind = Kind::Listener { port, backlog: VecDeque::new() };
        Ok(())
    }

    pub(crate) fn connect(&mut self, fd: Fd, remote: SocketAddrV4) -> Outcome<()> {
        let listener = *self.listeners.get(&remote.port()).ok_or(ECONNREFUSED)?;
        let (caller, called) = (self.get(fd)?.owner, self.get(listener)?.owner);
        let local = SocketAddrV4::new((CALLERS + caller).into(), index(fd) as u16);
        let end = |local, remote, peer| {
            Kind::Stream(Stream {
                local,
                remote,
                peer,
                incoming: VecDeque::new(),
                arrived: 0,
                end: None,
                last_due: 0,
                is_peer_blocked: false,
                resets_on_close: false,
            })
        };
        let accepted = self.open(called, end(remote, local, fd));
        self.get(fd)?.kind = end(local, remote, accepted);
        if let Kind::Listener { backlog, .. } = &mut self.get(listener)?.kind {
            backlog.push_back(accepted);
        }
        self.notify(listener);
        Ok(())
    }

    pub(crate) fn accept(&mut self, fd: Fd) -> Outcome<Fd> {
        let Kind::Listener { backlog, .. } = &mut self.get(fd)?.kind else { return Err(EBADF) };
        backlog.pop_front().ok_or(EAGAIN)
    }

    pub(crate) fn local(&mut self, fd: Fd) -> Outcome<SocketAddrV4> {
        match &self.get(fd)?.kind {
            Kind::Unconnected { port } | Kind::Listener { port, .. } => {
                Ok(SocketAddrV4::new(Ipv4Addr::LOCALHOST, *port))
            }
            Kind::Stream(stream) => Ok(stream.local),
            Kind::Epoll { .. } | Kind::Event => Err(EBADF),
        }
    }

    pub(crate) fn remote(&mut self, fd: Fd) -> Outcome<SocketAddrV4> {
        Ok(self.stream(fd)?.remote)
    }

    pub(crate) fn write<'a>(&mut self, fd: Fd, parts: impl Iterator<Item = &'a [u8]>) -> Outcome<usize> {
        if matches!(self.get(fd)?.kind, Kind::Event) {
            self.notify(fd);
            return Ok(parts.map(<[u8]>::len).sum());
        }
        let Stream { peer, end, .. } = *self.stream(fd)?;
        let Ok(peer) = self.stream(peer) else {
            // The sender does not know yet that nobody reads.
            return if end.is_none() { Ok(parts.map(<[u8]>::len).sum()) } else { Err(EPIPE) };
        };
        let before = peer.incoming.len();
        for part in parts {
            peer.incoming.extend(&part[..part.len().min(WINDOW_BYTES - peer.incoming.len())]);
        }
        peer.is_peer_blocked = peer.incoming.len() == WINDOW_BYTES;
        let written = peer.incoming.len() - before;
        if written == 0 && peer.is_peer_blocked {
            return Err(EAGAIN);
        }
        self.writes += 1;
        self.send(fd, Packet::Bytes(written))?;
        Ok(written)
    }

    pub(crate) fn read(&mut self, fd: Fd, buffer: &mut [u8]) -> Outcome<usize> {
        let stream = self.stream(fd).map_err(|_| EAGAIN)?;
        let length = match (stream.arrived, stream.end) {
            (_, Some(Packet::Reset)) => return Err(ECONNRESET),
            (0, None) => return Err(EAGAIN),
            (arrived, _) => arrived.min(buffer.len()),
        };
        stream.incoming.read_exact(&mut buffer[..length]).map_err(|_| EBADF)?;
        stream.arrived -= length;
        if std::mem::take(&mut stream.is_peer_blocked) {
            let peer = stream.peer;
            self.notify(peer);
        }
        Ok(length)
    }

    fn send(&mut self, fd: Fd, packet: Packet) -> Outcome<()> {
        let due = clock::now() + self.delays.packet();
        let stream = self.stream(fd)?;
        stream.last_due = due.max(stream.last_due + 1);
        let entry = Reverse((stream.last_due, stream.peer, packet));
        self.in_flight.push(entry);
        Ok(())
    }

    /// Delivers the packets that are due, and returns when the next one is.
    pub(super) fn deliver(&mut self, now: Nanos) -> Option<Nanos> {
        while let Some(&Reverse((due, fd, packet))) = self.in_flight.peek() {
            if due > now {
                return Some(due);
            }
            self.in_flight.pop();
            let Ok(stream) = self.stream(fd) else { continue };
            match packet {
                Packet::Bytes(length) => stream.arrived += length,
                end => stream.end = Some(end),
            }
            self.notify(fd);
        }
        None
    }

    pub(crate) fn shut_down(&mut self, fd: Fd) -> Outcome<()> {
        self.send(fd, Packet::Fin)
    }

    pub(crate) fn reset_on_close(&mut self, fd: Fd) -> Outcome<()> {
        self.stream(fd).map(|stream| stream.resets_on_close = true)
    }

    pub(crate) fn close(&mut self, fd: Fd) {
        if fd % 2 == 1 {
            return;
        }
        if let Ok(stream) = self.stream(fd) {
            let end = if stream.resets_on_close || stream.arrived > 0 { Packet::Reset } else { Packet::Fin };
            let _ = self.send(fd, end);
        }
        let closed = self.descriptors.get_mut(index(fd)).and_then(Option::take);
        if let Some(Descriptor { kind: Kind::Listener { port, backlog }, .. }) = closed {
            self.listeners.remove(&port);
            backlog.into_iter().for_each(|pending| self.close(pending));
        }
    }

    pub(super) fn close_all(&mut self, owner: ProcessId) {
        for fd in (0..self.descriptors.len() as Fd).map(|at| FIRST_FD + 2 * at) {
            if self.get(fd).is_ok_and(|descriptor| descriptor.owner == owner) {
                self.close(fd);
            }
        }
    }

    /// Registers `fd` with an epoll, or without a token removes it.
    pub(crate) fn watch(&mut self, epoll: Fd, fd: Fd, token: Option<u64>) -> Outcome<()> {
        let descriptor = self.get(fd)?;
        descriptor.watcher = token.map(|token| (epoll & !1, token));
        if !matches!(descriptor.kind, Kind::Event) {
            self.notify(fd);
        }
        Ok(())
    }

    fn notify(&mut self, fd: Fd) {
        let Ok(&mut Descriptor { watcher: Some((epoll, _)), .. }) = self.get(fd) else { return };
        if let Ok(Descriptor { kind: Kind::Epoll { changed }, .. }) = self.get(epoll)
            && !changed.contains(&fd)
        {
            changed.push(fd);
            self.woken.push(epoll);
        }
    }

    /// Takes the next event of an epoll, as its token and flags.
    pub(crate) fn next_event(&mut self, epoll: Fd) -> Option<(u64, i32)> {
        loop {
            let Kind::Epoll { changed } = &mut self.get(epoll).ok()?.kind else { return None };
            let Some(fd) = changed.pop() else {
                self.woken.retain(|other| *other != epoll);
                return None;
            };
            let Ok(Descriptor { kind, watcher: Some((_, token)), .. }) = self.get(fd) else { continue };
            let flags = match kind {
                Kind::Stream(Stream { end: Some(_), .. }) => {
                    libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLRDHUP
                }
                Kind::Stream(Stream { arrived: 0, .. }) => libc::EPOLLOUT,
                Kind::Stream(_) => libc::EPOLLIN | libc::EPOLLOUT,
                _ => libc::EPOLLIN,
            };
            return Some((*token, flags));
        }
    }
}
