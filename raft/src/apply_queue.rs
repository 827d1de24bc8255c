//! The queue of the apply threads: any thread takes any lane that has work.
//!
//! The work of one lane runs in order, and never on two threads at once. Lanes take turns, one piece of work each.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use evershard_storage::mutants::Mutant;
use parking_lot::{Condvar, Mutex};

pub(crate) struct ApplyQueue<W> {
    state: Mutex<State<W>>,
    has_work: Condvar,
}

struct State<W> {
    /// The lanes that are ready or running, with their work that has not begun.
    lanes: HashMap<u64, VecDeque<W>>,
    ready: VecDeque<u64>,
    is_closed: bool,
}

impl<W> ApplyQueue<W> {
    pub(crate) fn new() -> Arc<Self> {
        let state = State { lanes: HashMap::new(), ready: VecDeque::new(), is_closed: false };
        Arc::new(ApplyQueue { state: Mutex::new(state), has_work: Condvar::new() })
    }

    pub(crate) fn push(&self, lane: u64, work: W) {
        let mut state = self.state.lock();
        let is_idle = !state.lanes.contains_key(&lane) || Mutant::LaneOnTwoThreads.is_on();
        state.lanes.entry(lane).or_default().push_back(work);
        if is_idle {
            state.ready.push_back(lane);
            drop(state);
            self.has_work.notify_one();
        }
    }

    /// The iterators end when the queued work is done.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.has_work.notify_all();
    }

    /// The work of one thread. Asking for the next piece reports that the previous one is done.
    pub(crate) fn for_thread(self: &Arc<Self>) -> impl Iterator<Item = W> + use<W> {
        let (queue, mut running) = (Arc::clone(self), None);
        std::iter::from_fn(move || {
            let (lane, work) = queue.next(running.take())?;
            running = Some(lane);
            Some(work)
        })
    }

    fn next(&self, finished: Option<u64>) -> Option<(u64, W)> {
        let mut state = self.state.lock();
        if let Some(lane) = finished {
            match state.lanes.entry(lane) {
                Entry::Occupied(work) if work.get().is_empty() => drop(work.remove()),
                Entry::Occupied(_) => state.ready.push_back(lane),
                Entry::Vacant(_) => {}
            }
        }
        loop {
            while let Some(lane) = state.ready.pop_front() {
                if let Some(work) = state.lanes.get_mut(&lane).and_then(VecDeque::pop_front) {
                    return Some((lane, work));
                }
            }
            if state.is_closed {
                return None;
            }
            self.has_work.wait(&mut state);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_thread_takes_any_lane_but_no_lane_runs_twice() {
        let queue = ApplyQueue::new();
        for (lane, work) in [(0, "a1"), (0, "a2"), (0, "a3"), (8, "b1"), (16, "c1")] {
            queue.push(lane, work);
        }
        queue.close();
        let (mut one, mut other) = (queue.for_thread(), queue.for_thread());
        assert_eq!([one.next(), other.next()], [Some("a1"), Some("b1")]);
        assert_eq!(one.next(), Some("c1"), "lanes take turns");
        assert_eq!(other.next(), Some("a2"));
        assert_eq!(one.next(), None, "the other thread is still in that lane");
        assert_eq!([other.next(), other.next()], [Some("a3"), None]);
    }
}
