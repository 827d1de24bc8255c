//! Runs threads one at a time, in an order that the seed decides.
//!
//! A thread runs until it blocks. It then picks the next one, and passes the turn on. When none can run, time jumps to the
//! next deadline or packet. A process is a set of threads and sockets; those of a killed process never get a turn again.

pub(crate) mod clock;
pub(crate) mod context;
mod delays;
pub(crate) mod network;
mod scheduler;

use std::cell::RefCell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicUsize};

use clock::{MICROSECOND, Nanos};
use context::Context;
use delays::Delays;
use network::{Fd, Network};
use scheduler::Scheduler;
pub(crate) use scheduler::{ProcessId, Signal, ThreadId};

use crate::system::raw;

/// The process of the clients and the checks.
pub(crate) const HARNESS: ProcessId = 0;
/// What a turn costs, so that busy threads do not stop the clock.
const TURN: Nanos = 2 * MICROSECOND;
/// A thread that yields this often in one turn is waiting for another.
const YIELDS_PER_TURN: u32 = 100;

struct Kernel {
    scheduler: Scheduler,
    network: Network,
    syncs: Delays,
    /// Files with a `flock`, which must end with their process.
    locks: Vec<(ProcessId, Fd)>,
    yields: u32,
    digest: u64,
}

struct Exclusive(RefCell<Option<Kernel>>);

// SAFETY: all simulated threads run on one real thread.
unsafe impl Sync for Exclusive {}

static KERNEL: Exclusive = Exclusive(RefCell::new(None));
static THREAD: AtomicUsize = AtomicUsize::new(0);
static PROCESS: AtomicU32 = AtomicU32::new(HARNESS);

fn with<T>(work: impl FnOnce(&mut Kernel) -> T) -> T {
    work(KERNEL.0.borrow_mut().as_mut().expect("the simulation has started"))
}

/// The calling thread must be the only one.
pub(crate) fn start(seed: u64) {
    let mut scheduler = Scheduler::new(seed);
    scheduler.add_process([1, 2]);
    scheduler.add_thread(HARNESS);
    let (network, syncs) = (Network::new(Delays::new(!seed)), Delays::new(seed.rotate_left(32)));
    KERNEL.0.replace(Some(Kernel { scheduler, network, syncs, locks: Vec::new(), yields: 0, digest: 0 }));
    clock::start(seed);
}

pub(crate) fn has_started() -> bool {
    KERNEL.0.try_borrow().is_ok_and(|kernel| kernel.is_some())
}

/// Covers which thread ran at which time, for every turn so far.
pub(crate) fn digest() -> u64 {
    with(|kernel| kernel.digest)
}

pub(crate) fn process() -> ProcessId {
    PROCESS.load(Relaxed)
}

fn thread() -> ThreadId {
    THREAD.load(Relaxed)
}

pub(crate) fn with_network<T>(work: impl FnOnce(&mut Network) -> T) -> T {
    with(|kernel| work(&mut kernel.network))
}

impl Kernel {
    fn next(&mut self) -> ThreadId {
        let mut now = clock::now() + TURN;
        loop {
            clock::set(now);
            let (packet, deadline) = (self.network.deliver(now), self.scheduler.expire(now));
            for epoll in self.network.woken.drain(..) {
                self.scheduler.wake(Signal::Epoll(epoll), 1);
            }
            if let Some(id) = self.scheduler.pick() {
                self.digest =
                    (self.digest.rotate_left(5) ^ now ^ id as u64).wrapping_mul(0x517c_c1b7_2722_0a95);
                self.yields = 0;
                return id;
            }
            now = packet.into_iter().chain(deadline).min().expect("the harness always has a timer");
        }
    }
}

/// Passes the turn on, and returns when the calling thread has it again.
fn switch() {
    let (own, next) = with(|kernel| {
        let (own, id) = (kernel.scheduler.threads[thread()].context, kernel.next());
        let next = &kernel.scheduler.threads[id];
        THREAD.store(id, Relaxed);
        PROCESS.store(next.process, Relaxed);
        (own, next.context)
    });
    if !std::ptr::eq(own, next) {
        own.switch_to(next);
    }
}

/// Returns false if the deadline came first.
pub(crate) fn wait(signal: Signal, deadline: Option<Nanos>) -> bool {
    with(|kernel| kernel.scheduler.block(thread(), Some(signal), deadline));
    switch();
    with(|kernel| kernel.scheduler.threads[thread()].was_signalled)
}

pub(crate) fn wake(signal: Signal, most: usize) -> usize {
    with(|kernel| kernel.scheduler.wake(signal, most))
}

pub(crate) fn sleep(time: Nanos) {
    with(|kernel| kernel.scheduler.block(thread(), None, Some(clock::now().saturating_add(time))));
    switch();
}

/// Most yields belong to a short spin before a real wait, and are not worth a switch.
pub(crate) fn yield_now() {
    let yields = with(|kernel| {
        kernel.yields += 1;
        kernel.yields
    });
    if yields > YIELDS_PER_TURN {
        sleep(100 * MICROSECOND);
    }
}

pub(crate) fn sync() {
    sleep(with(|kernel| kernel.syncs.sync()));
}

/// Lets every other thread run until it blocks.
pub(crate) fn await_idle() {
    while with(|kernel| !kernel.scheduler.ready.is_empty()) {
        sleep(0);
    }
}

/// The new thread must park in its context before it does anything.
pub(crate) fn create_thread(process: ProcessId) -> (ThreadId, &'static Context) {
    with(|kernel| {
        let id = kernel.scheduler.add_thread(process);
        kernel.scheduler.ready.push(id);
        (id, kernel.scheduler.threads[id].context)
    })
}

pub(crate) fn end_thread() -> ! {
    with(|kernel| kernel.scheduler.end_thread(thread()));
    switch();
    unreachable!("an ended thread got a turn")
}

pub(crate) fn join(id: ThreadId) {
    if !with(|kernel| kernel.scheduler.threads[id].has_ended) {
        wait(Signal::Exit(id), None);
    }
}

pub(crate) fn create_process(output: [Fd; 2]) -> ProcessId {
    with(|kernel| kernel.scheduler.add_process(output))
}

/// Makes the calling thread the first of a process.
pub(crate) fn move_to(process: ProcessId) {
    with(|kernel| kernel.scheduler.threads[thread()].process = process);
    PROCESS.store(process, Relaxed);
    if wait_status(process).is_some() {
        end_thread();
    }
}

/// The real descriptor behind the calling process's descriptor 1 or 2.
pub(crate) fn output(fd: Fd) -> Fd {
    with(|kernel| kernel.scheduler.processes[process() as usize].output[fd as usize - 1])
}

/// Does not return if it is the caller's process.
pub(crate) fn end_process(id: ProcessId, status: i32) {
    with(|Kernel { scheduler, network, locks, .. }| {
        scheduler.processes[id as usize].status.get_or_insert(status);
        for thread in 0..scheduler.threads.len() {
            if scheduler.threads[thread].process == id {
                scheduler.end_thread(thread);
            }
        }
        network.close_all(id);
        for (_, fd) in locks.extract_if(.., |(owner, _)| *owner == id) {
            raw::flock(fd, libc::LOCK_UN);
        }
    });
    if id == process() {
        end_thread();
    }
}

pub(crate) fn wait_status(id: ProcessId) -> Option<i32> {
    with(|kernel| kernel.scheduler.processes[id as usize].status)
}

pub(crate) fn suspend(id: ProcessId) {
    with(|kernel| {
        kernel.scheduler.processes[id as usize].suspended.get_or_insert_default();
    });
    if id == process() {
        sleep(0);
    }
}

pub(crate) fn resume(id: ProcessId) {
    with(|Kernel { scheduler, .. }| {
        scheduler.ready.extend(scheduler.processes[id as usize].suspended.take().into_iter().flatten());
    });
}

pub(crate) fn note_lock(fd: Fd) {
    with(|kernel| kernel.locks.push((process(), fd)));
}

pub(crate) fn forget_lock(fd: Fd) {
    with(|kernel| kernel.locks.retain(|(_, locked)| *locked != fd));
}
