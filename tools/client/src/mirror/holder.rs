//! Which node holds a mirror, and when the mirror leaves it. Pure: the caller measures the times.
//!
//! Each step waits for its copy, so the mirror leaves a node that is silent, or that is slow several times in a row. The
//! cause may be the worker's own host or link. So each move doubles both limits, and quick copies bring them back.

use std::time::Duration;

/// A working node sends an event every 50 ms, however slow the transfer is.
const SILENCE_MIN: Duration = Duration::from_millis(250);
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(3);
/// A copy is slow if it takes this many times as long as usual, and this much more.
const SLOW_FACTOR: u32 = 4;
const SLOW_MARGIN: Duration = Duration::from_millis(20);
const SLOW_IN_A_ROW: u32 = 3;
const QUICK_IN_A_ROW: u32 = 100;
const DOUBLINGS_MAX: u32 = 10;
/// What is usual until a copy has been quicker, so that a first holder that is slow is left too.
const FIRST_LATENCY: Duration = Duration::from_millis(5);
const FIRST_BYTES_PER_SECOND: f64 = 100e6;

#[derive(Debug, Default)]
pub(super) struct Holder {
    /// The node that took the last copy.
    pub(super) address: Option<String>,
    /// The time of the quickest copy of about `usual_bytes`.
    usual: Duration,
    usual_bytes: usize,
    slow: u32,
    quick: u32,
    doublings: u32,
}

impl Holder {
    /// How long a node may be silent, if there is another.
    pub(super) fn silence(&self) -> Duration {
        SILENCE_MAX.min(SILENCE_MIN * (1 << self.doublings))
    }

    /// The order in which to try the nodes.
    pub(super) fn order(&self, mut addresses: Vec<String>) -> Vec<String> {
        let Some(holder) = &self.address else { return addresses };
        match addresses.iter().position(|address| address == holder) {
            Some(at) if self.slow >= SLOW_IN_A_ROW => addresses.rotate_left(at + 1),
            Some(at) => addresses.rotate_left(at),
            None => addresses.push(holder.clone()),
        }
        addresses
    }

    /// Records that a node has taken a copy, `time` after the first node was asked.
    pub(super) fn took(&mut self, address: String, bytes: usize, time: Duration) {
        if bytes > 2 * self.usual_bytes {
            self.usual_bytes = bytes;
            self.usual = FIRST_LATENCY + Duration::from_secs_f64(bytes as f64 / FIRST_BYTES_PER_SECOND);
        }
        self.usual = self.usual.min(time);
        let has_moved = self.address.as_ref().is_some_and(|holder| *holder != address);
        self.address = Some(address);
        if has_moved || self.slow >= SLOW_IN_A_ROW {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
            self.slow = 0;
            self.quick = 0;
            return;
        }
        let limit = (self.usual * SLOW_FACTOR + SLOW_MARGIN) * (1 << self.doublings);
        self.slow = if time > limit { self.slow + 1 } else { 0 };
        self.quick = if time <= limit / 4 { self.quick + 1 } else { 0 };
        if self.quick >= QUICK_IN_A_ROW {
            self.doublings = self.doublings.saturating_sub(1);
            self.quick = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends copies to three nodes that take so many milliseconds each, and returns who took them.
    fn send(holder: &mut Holder, times: [u64; 3], copies: usize) -> String {
        let mut takers = String::new();
        for _ in 0..copies {
            let node = holder.order(["0", "1", "2"].map(String::from).into()).remove(0);
            takers += &node;
            let time = Duration::from_millis(times[node.parse::<usize>().unwrap()]);
            holder.took(node, 1000, time);
        }
        takers
    }

    #[test]
    fn a_slow_node_is_left_also_as_the_first_holder_and_the_third_time() {
        let mut holder = Holder::default();
        assert_eq!(send(&mut holder, [100, 1, 1], 6), "000111");
        for times in [[1, 100, 1], [1, 1, 100], [100, 1, 1]] {
            send(&mut holder, [1, 1, 1], 200);
            let takers = send(&mut holder, times, 6);
            assert_eq!(takers.matches(&takers[..1]).count(), 3, "{takers}");
        }
    }

    #[test]
    fn a_mirror_settles_if_all_nodes_are_slow() {
        let mut holder = Holder::default();
        send(&mut holder, [500; 3], 20);
        let takers = send(&mut holder, [500; 3], 1000);
        assert_eq!(takers, takers[..1].repeat(1000));
        assert_eq!(holder.silence(), SILENCE_MAX);
    }
}
