//! IPv4 stream sockets and epoll, as far as tokio and hyper use them.

use std::net::{Ipv4Addr, SocketAddrV4};

use libc::{c_int, c_uint, epoll_event, msghdr, sockaddr_in, socklen_t};

use super::files::{read, write, writev};
use super::returned;
use crate::kernel::clock::{self, MILLISECOND, Nanos};
use crate::kernel::network::{Fd, Outcome, is_simulated};
use crate::kernel::{self, Signal, with_network};

fn parse(address: &sockaddr_in) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr)), u16::from_be(address.sin_port))
}

unsafe fn report(address: Outcome<SocketAddrV4>, to: *mut sockaddr_in, length: *mut socklen_t) -> c_int {
    returned(address.map(|address| {
        let address = sockaddr_in {
            sin_family: libc::AF_INET as _,
            sin_port: address.port().to_be(),
            sin_addr: libc::in_addr { s_addr: address.ip().to_bits().to_be() },
            sin_zero: [0; 8],
        };
        // SAFETY: the callers' contracts give room for an address of the socket's family.
        unsafe {
            to.write(address);
            length.write(size_of::<sockaddr_in>() as socklen_t);
        }
        0
    }))
}

fn done(outcome: Outcome<()>) -> c_int {
    returned(outcome.map(|()| 0))
}

#[unsafe(no_mangle)]
extern "C" fn socket(family: c_int, _: c_int, _: c_int) -> Fd {
    let open = || with_network(|network| network.socket(kernel::process()));
    returned((family == libc::AF_INET).then(open).ok_or(libc::EAFNOSUPPORT))
}

#[unsafe(no_mangle)]
extern "C" fn bind(fd: Fd, address: &sockaddr_in, _: socklen_t) -> c_int {
    done(with_network(|network| network.bind(fd, parse(address).port())))
}

#[unsafe(no_mangle)]
extern "C" fn listen(fd: Fd, _: c_int) -> c_int {
    done(with_network(|network| network.listen(fd)))
}

#[unsafe(no_mangle)]
extern "C" fn connect(fd: Fd, address: &sockaddr_in, _: socklen_t) -> c_int {
    done(with_network(|network| network.connect(fd, parse(address))))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn accept4(fd: Fd, address: *mut sockaddr_in, length: *mut socklen_t, _: c_int) -> Fd {
    // SAFETY: see the parent module.
    returned(with_network(|network| network.accept(fd)).inspect(|fd| unsafe {
        getpeername(*fd, address, length);
    }))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getsockname(fd: Fd, address: *mut sockaddr_in, length: *mut socklen_t) -> c_int {
    // SAFETY: see the parent module.
    unsafe { report(with_network(|network| network.local(fd)), address, length) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getpeername(fd: Fd, address: *mut sockaddr_in, length: *mut socklen_t) -> c_int {
    // SAFETY: see the parent module.
    unsafe { report(with_network(|network| network.remote(fd)), address, length) }
}

#[unsafe(no_mangle)]
extern "C" fn setsockopt(fd: Fd, level: c_int, option: c_int, _: *const u8, _: socklen_t) -> c_int {
    let lingers = (level, option) == (libc::SOL_SOCKET, libc::SO_LINGER);
    if lingers { done(with_network(|network| network.reset_on_close(fd))) } else { 0 }
}

/// Every option is zero. The one that is read is `SO_ERROR`.
#[unsafe(no_mangle)]
unsafe extern "C" fn getsockopt(_: Fd, _: c_int, _: c_int, value: *mut u8, length: &socklen_t) -> c_int {
    // SAFETY: see the parent module.
    unsafe { value.write_bytes(0, *length as usize) };
    0
}

#[unsafe(no_mangle)]
extern "C" fn shutdown(fd: Fd, _: c_int) -> c_int {
    done(with_network(|network| network.shut_down(fd)))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn recv(fd: Fd, buffer: *mut u8, length: usize, flags: c_int) -> isize {
    assert_eq!(flags & libc::MSG_PEEK, 0, "only TLS peeks, and it is not simulated");
    // SAFETY: the contract is the same.
    unsafe { read(fd, buffer.cast(), length) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn send(fd: Fd, bytes: *const u8, length: usize, _: c_int) -> isize {
    // SAFETY: the contract is the same.
    unsafe { write(fd, bytes.cast(), length) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn sendmsg(fd: Fd, message: &msghdr, _: c_int) -> isize {
    // SAFETY: the contract is the same.
    unsafe { writev(fd, message.msg_iov, message.msg_iovlen as c_int) }
}

#[unsafe(no_mangle)]
extern "C" fn eventfd(_: c_uint, _: c_int) -> Fd {
    with_network(|network| network.event(kernel::process()))
}

#[unsafe(no_mangle)]
extern "C" fn epoll_create1(_: c_int) -> Fd {
    with_network(|network| network.epoll(kernel::process()))
}

/// The only real descriptor that is registered is tokio's for signals, which never come.
#[unsafe(no_mangle)]
extern "C" fn epoll_ctl(epoll: Fd, operation: c_int, fd: Fd, event: Option<&epoll_event>) -> c_int {
    let token = event.filter(|_| operation != libc::EPOLL_CTL_DEL).map(|event| event.u64);
    if is_simulated(fd) { done(with_network(|network| network.watch(epoll, fd, token))) } else { 0 }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(epoll: Fd, events: *mut epoll_event, most: c_int, millis: c_int) -> c_int {
    let deadline = Nanos::try_from(millis).ok().map(|millis| clock::now() + millis * MILLISECOND);
    loop {
        let mut count = 0;
        while count < most
            && let Some((token, flags)) = with_network(|network| network.next_event(epoll))
        {
            // SAFETY: the caller has room for `most`.
            unsafe { events.add(count as usize).write(epoll_event { events: flags as u32, u64: token }) };
            count += 1;
        }
        if millis == 0 {
            kernel::yield_now();
        }
        if count > 0 || millis == 0 || !kernel::wait(Signal::Epoll(epoll), deadline) {
            return count;
        }
    }
}
