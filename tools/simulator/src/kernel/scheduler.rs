//! Which thread runs next. Plain bookkeeping: the kernel does the switching.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustc_hash::FxHashMap;

use super::clock::Nanos;
use super::context::Context;
use super::network::Fd;

pub(crate) type ProcessId = u32;
pub(crate) type ThreadId = usize;

/// What a thread can wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Signal {
    /// A futex or a condition variable.
    Address(usize),
    Epoll(Fd),
    Exit(ThreadId),
}

#[derive(Debug)]
pub(super) struct Thread {
    pub(super) process: ProcessId,
    pub(super) context: &'static Context,
    pub(super) was_signalled: bool,
    pub(super) has_ended: bool,
    awaited: Option<Signal>,
    /// Counts its waits, which tells a current timer from a stale one.
    wait: u64,
}

#[derive(Debug)]
pub(super) struct Process {
    /// The real descriptors of its stdout and stderr.
    pub(super) output: [Fd; 2],
    /// As from `waitpid`.
    pub(super) status: Option<i32>,
    /// While it is suspended, its threads that could run.
    pub(super) suspended: Option<Vec<ThreadId>>,
}

#[derive(Debug)]
pub(super) struct Scheduler {
    pub(super) threads: Vec<Thread>,
    pub(super) processes: Vec<Process>,
    pub(super) ready: Vec<ThreadId>,
    waiting: FxHashMap<Signal, VecDeque<ThreadId>>,
    timers: BinaryHeap<Reverse<(Nanos, ThreadId, u64)>>,
    random: SmallRng,
}

impl Scheduler {
    pub(super) fn new(seed: u64) -> Self {
        Scheduler {
            threads: Vec::new(),
            processes: Vec::new(),
            ready: Vec::new(),
            waiting: FxHashMap::default(),
            timers: BinaryHeap::new(),
            random: SmallRng::seed_from_u64(seed),
        }
    }

    pub(super) fn add_process(&mut self, output: [Fd; 2]) -> ProcessId {
        self.processes.push(Process { output, status: None, suspended: None });
        self.processes.len() as ProcessId - 1
    }

    pub(super) fn add_thread(&mut self, process: ProcessId) -> ThreadId {
        self.threads.push(Thread {
            process,
            context: Context::new(),
            was_signalled: false,
            has_ended: false,
            awaited: None,
            wait: 0,
        });
        self.threads.len() - 1
    }

    pub(super) fn block(&mut self, id: ThreadId, signal: Option<Signal>, deadline: Option<Nanos>) {
        let thread = &mut self.threads[id];
        (thread.awaited, thread.was_signalled) = (signal, false);
        self.timers.extend(deadline.map(|deadline| Reverse((deadline, id, thread.wait))));
        if let Some(signal) = signal {
            self.waiting.entry(signal).or_default().push_back(id);
        }
    }

    /// Returns how many threads it woke.
    pub(super) fn wake(&mut self, signal: Signal, most: usize) -> usize {
        let mut woken = 0;
        while woken < most
            && let Some(id) = self.waiting.get(&signal).and_then(VecDeque::front).copied()
        {
            self.end_wait(id);
            self.threads[id].was_signalled = true;
            self.ready.push(id);
            woken += 1;
        }
        woken
    }

    pub(super) fn end_thread(&mut self, id: ThreadId) {
        self.end_wait(id);
        self.threads[id].has_ended = true;
        self.wake(Signal::Exit(id), usize::MAX);
    }

    fn end_wait(&mut self, id: ThreadId) {
        let thread = &mut self.threads[id];
        thread.wait += 1;
        if let Some(queue) = thread.awaited.take().and_then(|signal| self.waiting.get_mut(&signal)) {
            queue.retain(|other| *other != id);
        }
    }

    /// Wakes the threads whose deadline has come, and returns the next deadline.
    pub(super) fn expire(&mut self, now: Nanos) -> Option<Nanos> {
        while let Some(&Reverse((deadline, id, wait))) = self.timers.peek() {
            if wait == self.threads[id].wait {
                if deadline > now {
                    return Some(deadline);
                }
                self.end_wait(id);
                self.ready.push(id);
            }
            self.timers.pop();
        }
        None
    }

    /// Takes any of the threads that can run.
    pub(super) fn pick(&mut self) -> Option<ThreadId> {
        while !self.ready.is_empty() {
            let id = self.ready.swap_remove(self.random.random_range(0..self.ready.len()));
            let thread = &self.threads[id];
            match &mut self.processes[thread.process as usize].suspended {
                _ if thread.has_ended => {}
                Some(held) => held.push(id),
                None => return Some(id),
            }
        }
        None
    }
}
