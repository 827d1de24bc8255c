//! The faults by name: what each does, how often it must have happened, how long it lasts.
//!
//! Not here: doing it (`strike`), when (`schedule`).

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::proxy::{Conditions, Flow, Party, Way};

/// What can be done to a cluster. Most of it is done to the server that leads a shard: that one has something to lose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
    /// kill -9 a leader, then restart it
    Kill,
    /// kill -9 all servers at once
    KillAll,
    /// Stop a leader with SIGTERM, then restart it
    Restart,
    /// Suspend a leader with SIGSTOP, then resume it with SIGCONT, unaware of the pause
    Pause,
    /// kill -9 a follower and restart it after log truncation, forcing a Raft snapshot transfer
    FallBehind,
    /// Partition a leader from the other servers; clients still reach all servers
    Partition,
    /// Partition a follower from the other servers; the leader keeps its majority
    CutFollower,
    /// Partition a leader from one other server; both still reach the rest
    Bridge,
    /// One-way ring: each server receives only from its predecessor, so requests get no replies
    Ring,
    /// One-way partition: block a leader's traffic to the other servers
    Mute,
    /// One-way partition: block the other servers' traffic to a leader
    Deaf,
    /// Partition clients from a leader; servers still reach each other
    CutClients,
    /// Drop a leader's replies to clients; it still executes their requests
    DropReplies,
    /// Resend the traffic of client push connections to a leader on other connections
    Replay,
    /// Add 50 to 500 ms of latency to all traffic to and from a leader
    Delay,
    /// Simulate 10% packet loss to and from a leader, with TCP retransmission delays
    Loss,
    /// Limit bandwidth between a leader and each other server to 128 KiB/s
    Slow,
    /// Drop large packets between a leader and the other servers, as a wrong MTU does; pings still pass
    Mtu,
    /// Leave connections to a leader half-open: dead, with no notice to the initiator
    HalfOpen,
    /// Reset existing and new connections to a leader
    Reset,
    /// Flip bits in traffic between a leader and the other servers, and in rows that clients read from it
    Flip,
    /// kill -9 a leader for good and delete its data; remove it once repair has rebuilt its replicas
    Lose,
    /// Start a new server, which must get its share of the replicas
    Add,
    /// Drain a leader's server, then remove it
    Drain,
    /// Move a leader's replica to another server
    Move,
    /// Split a shard, until there are 16 shards or twice as many as at the start
    Split,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value();
        f.write_str(value.as_ref().map_or("", |value| value.get_name()))
    }
}

impl Fault {
    /// Needs proxies between the parties, which only a cluster of our own has.
    pub(crate) fn is_of_network(self) -> bool {
        !matches!(self, Fault::Kill | Fault::KillAll | Fault::Restart | Fault::Pause | Fault::FallBehind)
            && !self.changes_placement()
    }

    /// Changes which servers host which replicas; see `reshape`.
    pub(crate) fn changes_placement(self) -> bool {
        matches!(self, Fault::Lose | Fault::Add | Fault::Drain | Fault::Move | Fault::Split)
    }

    /// Needs servers that we started: behind proxies, with little log, or ours to add and destroy.
    pub(crate) fn needs_own_servers(self) -> bool {
        self.is_of_network() || self.changes_placement() || self == Fault::FallBehind
    }

    /// Hits a follower in the chosen shard, not its leader.
    pub(crate) fn is_for_followers(self) -> bool {
        matches!(self, Fault::CutFollower | Fault::FallBehind)
    }

    /// Whether both may go on at the same time: they are of different kinds (process, network, placement). Who has fallen behind is not kept from catching up.
    pub(crate) fn goes_with(self, other: Fault) -> bool {
        let kind = |fault: Fault| (fault.is_of_network(), fault.changes_placement());
        kind(self) != kind(other) && ![self, other].contains(&Fault::FallBehind)
    }

    /// Among fewer servers there is nothing that it could do.
    pub(crate) fn servers_min(self) -> u64 {
        match self {
            // Two servers that do not reach each other reach no third: that is a partition. And each is the next of the other.
            Fault::Bridge | Fault::Ring => 3,
            Fault::Partition | Fault::CutFollower | Fault::Mute | Fault::Deaf | Fault::Slow | Fault::Mtu => 2,
            _ => 1,
        }
    }

    /// A run in which it happened less often proves nothing about it.
    pub(crate) fn wanted(self) -> u64 {
        if self == Fault::Kill { 3 } else { 1 }
    }

    /// How long it lasts, in milliseconds: from less than an election to many of them.
    pub(crate) fn lasts_ms(self) -> Range<u64> {
        match self {
            Fault::Kill => 200..3000,
            // And then until the others' logs have forgotten what it lacks.
            Fault::FallBehind => 200..1000,
            // And then until the change is complete.
            Fault::Lose | Fault::Add | Fault::Drain | Fault::Move | Fault::Split => 50..200,
            Fault::KillAll | Fault::Restart => 50..500,
            Fault::Pause => 100..5000,
            Fault::DropReplies | Fault::Reset => 200..2000,
            Fault::Partition
            | Fault::CutFollower
            | Fault::Bridge
            | Fault::Ring
            | Fault::Mute
            | Fault::Deaf
            | Fault::CutClients
            | Fault::Replay
            | Fault::Delay
            | Fault::Loss
            | Fault::Slow
            | Fault::Mtu
            | Fault::HalfOpen
            | Fault::Flip => 1000..6000,
        }
    }

    /// On which wires it is, when it hits `node`, and what happens there; nothing for faults that are not of the network.
    pub(crate) fn on_wires(self, node: u64, others: &[u64]) -> (Vec<Way>, Conditions) {
        let servers: Vec<Party> = others.iter().copied().map(Party::Node).collect();
        let all = [&[Party::Clients][..], &servers].concat();
        let hit = Party::Node(node);
        let from = |parties: &[Party]| -> Vec<Way> { parties.iter().map(|party| (*party, hit)).collect() };
        let to = |parties: &[Party]| -> Vec<Way> { parties.iter().map(|party| (hit, *party)).collect() };
        let both = |parties: &[Party]| [from(parties), to(parties)].concat();
        let clients = [Party::Clients];
        match self {
            Fault::Kill
            | Fault::KillAll
            | Fault::Restart
            | Fault::Pause
            | Fault::FallBehind
            | Fault::Lose
            | Fault::Add
            | Fault::Drain
            | Fault::Move
            | Fault::Split => (Vec::new(), Conditions::default()),
            Fault::Partition | Fault::CutFollower => (both(&servers), Conditions::flow(Flow::Wait)),
            Fault::Bridge => (both(&servers[..servers.len().min(1)]), Conditions::flow(Flow::Wait)),
            Fault::Ring => {
                let ring = [&[hit][..], &servers].concat();
                (all_but_the_next(&ring), Conditions::flow(Flow::Wait))
            }
            Fault::Mute => (to(&servers), Conditions::flow(Flow::Wait)),
            Fault::Deaf => (from(&servers), Conditions::flow(Flow::Wait)),
            Fault::CutClients => (both(&clients), Conditions::flow(Flow::Wait)),
            Fault::DropReplies => (to(&clients), Conditions::flow(Flow::Lose)),
            Fault::Replay => (from(&clients), Conditions { comes_again: true, ..Conditions::default() }),
            Fault::Delay => {
                let (delay, jitter) = (Duration::from_millis(50), Duration::from_millis(450));
                (both(&all), Conditions { delay, jitter, ..Conditions::default() })
            }
            Fault::Loss => (both(&all), Conditions { lost_one_in: 10, ..Conditions::default() }),
            Fault::Slow => {
                (both(&servers), Conditions { bytes_per_second: 128 << 10, ..Conditions::default() })
            }
            Fault::Mtu => (both(&servers), Conditions { packet_bytes_max: 1400, ..Conditions::default() }),
            Fault::HalfOpen => (from(&all), Conditions::flow(Flow::Forget)),
            Fault::Reset => (from(&all), Conditions::flow(Flow::Reset)),
            Fault::Flip => (both(&all), Conditions { flip_every_bytes: 32 << 10, ..Conditions::default() }),
        }
    }
}

/// The ways from each to all others but the one behind it.
fn all_but_the_next(ring: &[Party]) -> Vec<Way> {
    let mut ways = Vec::new();
    for (at, from) in ring.iter().enumerate() {
        let next = ring[(at + 1) % ring.len()];
        ways.extend(ring.iter().filter(|to| *to != from && **to != next).map(|to| (*from, *to)));
    }
    ways
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_of_the_network_are_on_wires_and_others_are_not() {
        for fault in Fault::value_variants() {
            let (ways, conditions) = fault.on_wires(2, &[1, 3]);
            assert_eq!(fault.is_of_network(), !ways.is_empty(), "{fault}");
            assert_eq!(fault.is_of_network(), conditions != Conditions::default(), "{fault}");
            let hits = |(from, to): &Way| *from == Party::Node(2) || *to == Party::Node(2);
            assert!(*fault == Fault::Ring || ways.iter().all(hits), "{fault}");
            assert!(!fault.lasts_ms().is_empty());
        }
    }

    #[test]
    fn as_few_servers_as_a_fault_needs_have_wires_for_it() {
        for fault in Fault::value_variants() {
            let others: Vec<u64> = (2..=fault.servers_min()).collect();
            assert_eq!(fault.is_of_network(), !fault.on_wires(1, &others).0.is_empty(), "{fault}");
        }
    }

    #[test]
    fn a_deaf_leader_is_heard_and_a_mute_one_hears() {
        let (deaf, _) = Fault::Deaf.on_wires(2, &[1, 3]);
        let (mute, _) = Fault::Mute.on_wires(2, &[1, 3]);
        assert_eq!(deaf, [(Party::Node(1), Party::Node(2)), (Party::Node(3), Party::Node(2))]);
        assert_eq!(mute, [(Party::Node(2), Party::Node(1)), (Party::Node(2), Party::Node(3))]);
    }

    #[test]
    fn in_a_bridge_the_third_reaches_both_and_in_a_ring_nobody_is_answered() {
        let way = |from, to| (Party::Node(from), Party::Node(to));
        let (bridge, _) = Fault::Bridge.on_wires(2, &[1, 3]);
        assert_eq!(bridge, [way(1, 2), way(2, 1)]);
        let (ring, _) = Fault::Ring.on_wires(2, &[1, 3]);
        assert_eq!(ring, [way(2, 3), way(1, 2), way(3, 1)]);
        assert!(Fault::Ring.on_wires(2, &[1]).0.is_empty(), "of two servers each is the next of the other");
    }
}
