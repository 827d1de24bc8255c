//! What a node remembers of its peers, and whether a server's disk continues that. No I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use evershard_proto::v1::identity_problem::Kind;
use evershard_proto::v1::{
    GreetReply, Greeting, IdentityProblem, Incarnation, IntactReplica, StoredIncarnations,
};
use evershard_storage::mutants::Mutant;

/// How long health reports a refusal.
const REFUSAL_REPORTED_FOR: Duration = Duration::from_mins(1);
/// The same for a rollback, after which the node continues.
const ROLLBACK_REPORTED_FOR: Duration = Duration::from_hours(1);
/// A running node stores this much less of its peers' progress than it knows. Snapshots of all disks are never quite
/// simultaneous, and must not accuse each other when they are restored together.
const SNAPSHOT_SKEW: u64 = 300;
/// Of a peer's earlier disks, this many are remembered after all their replicas were replaced.
const FORMER_KEPT: usize = 8;

/// The incarnation that sent a greeting.
pub fn running(greeting: &Greeting) -> Incarnation {
    greeting.incarnations.last().copied().unwrap_or_default()
}

fn has(greeting: &Greeting, replica: u64) -> bool {
    greeting.replicas.iter().any(|held| held.replica == replica)
}

/// Whether a server's disk has all that it had when it sent the `remembered` greeting.
fn continues(greeting: &Greeting, remembered: &Greeting) -> bool {
    let then = running(remembered);
    greeting.incarnations.iter().any(|start| start.id == then.id && start.progress >= then.progress)
}

#[derive(Debug, Default)]
pub struct Peer {
    /// With only its latest incarnation.
    pub greeting: Greeting,
    pub greeted_at: Option<Instant>,
    /// Its earlier disks, the latest last. Each lists only the replicas that the later ones lacked.
    former: Vec<Greeting>,
    /// Its disk has come back in an earlier state.
    pub is_rolled_back: bool,
}

/// What this node knows first hand when it judges a server.
#[derive(Debug, Default)]
pub struct Witness {
    pub replicas: Vec<IntactReplica>,
    /// By replica, the last committed entry that it has confirmed to this node.
    pub acknowledged: BTreeMap<u64, u64>,
    /// The replicas that unsafe recoveries have given up.
    pub given_up: Vec<u64>,
    /// The groups of this node's own replicas among those. What it remembers of them is an abandoned history.
    pub recovered: Vec<u64>,
}

#[derive(Debug, Default)]
pub struct Peers {
    pub known: BTreeMap<u64, Peer>,
    problems: BTreeMap<(u64, Kind), (IdentityProblem, Instant)>,
}

impl Peers {
    pub(super) fn of(stored: &StoredIncarnations) -> Self {
        let peer = |greeting: &Greeting| {
            let former = stored.former.iter().filter(|it| it.node == greeting.node).cloned().collect();
            let is_rolled_back = stored.rolled_back.contains(&greeting.node);
            (greeting.node, Peer { greeting: greeting.clone(), greeted_at: None, former, is_rolled_back })
        };
        Peers { known: stored.peers.iter().map(peer).collect(), ..Peers::default() }
    }

    pub(super) fn to_store(&self, is_stopping: bool) -> StoredIncarnations {
        let mut stored = StoredIncarnations::default();
        for (node, peer) in &self.known {
            let mut greeting = peer.greeting.clone();
            // Only once: what was read from the disk would otherwise fade with each crash.
            if !is_stopping && peer.greeted_at.is_some() && !peer.is_rolled_back {
                for start in &mut greeting.incarnations {
                    start.progress = start.progress.saturating_sub(SNAPSHOT_SKEW);
                }
            }
            stored.peers.push(greeting);
            stored.former.extend(peer.former.iter().cloned());
            stored.rolled_back.extend(peer.is_rolled_back.then_some(*node));
        }
        stored
    }

    /// Forgets the replicas of earlier disks that have no place any more.
    pub fn forget_replaced(&mut self, is_placed: impl Fn(&IntactReplica) -> bool) {
        for peer in self.known.values_mut() {
            let mut old = peer.former.len().saturating_sub(FORMER_KEPT);
            peer.former.retain_mut(|disk| {
                disk.replicas.retain(&is_placed);
                let is_old = old > 0;
                old = old.saturating_sub(1);
                !is_old || !disk.replicas.is_empty()
            });
        }
    }

    /// Whether a node has listed this replica in a greeting after `since`.
    pub fn has_listed(&self, node: u64, replica: u64, since: Instant) -> bool {
        self.known
            .get(&node)
            .is_some_and(|peer| peer.greeted_at > Some(since) && has(&peer.greeting, replica))
    }

    /// Whether another disk has taken this very process's place, and votes. Its machine was frozen or cut off meanwhile.
    pub fn is_replaced(&self, greeting: &Greeting) -> bool {
        self.known.get(&greeting.node).is_some_and(|peer| {
            running(&peer.greeting).id != running(greeting).id
                && peer.former.iter().any(|disk| running(disk).id == running(greeting).id)
                && peer.greeting.replicas.iter().any(|replica| replica.voters > 0)
        })
    }

    /// The server's replicas that are their group's only voter, and that the remembered disk lacks.
    pub fn only_there<'a>(&'a self, greeting: &'a Greeting) -> impl Iterator<Item = &'a IntactReplica> {
        let peer = self.known.get(&greeting.node);
        let is_missing = move |replica| peer.is_some_and(|peer| !has(&peer.greeting, replica));
        greeting.replicas.iter().filter(move |it| it.voters == 1 && is_missing(it.replica))
    }

    /// Admits a server whose predecessor does not answer, unless its disk has gone back in time.
    pub fn judge(&mut self, greeting: &Greeting, witness: &Witness) -> GreetReply {
        let mut stale = self.stale_replicas(greeting, &witness.acknowledged);
        stale.retain(|replica| !witness.recovered.contains(&replica.group));
        let (mut reply, mut sole_replicas) = (GreetReply::default(), 0);
        for replica in &stale {
            match self.count(replica.group, greeting.node, witness) {
                (0 | 1, _) | (_, 0) => sole_replicas += 1,
                // Every quorum includes the other replica, which sends the lost entries again.
                (2, _) => {}
                (voters, intact) if 2 * intact > voters => reply.rebuild.push(replica.replica),
                _ => reply.diverged = true,
            }
        }
        if reply.diverged {
            reply.rebuild.clear();
            self.report(Kind::Diverged, greeting, 0);
        } else if !stale.is_empty() {
            self.report(Kind::RolledBack, greeting, sole_replicas);
        }
        if reply != GreetReply::default() {
            self.known.entry(greeting.node).and_modify(|peer| peer.is_rolled_back = true);
        } else if !greeting.starting {
            self.admit(greeting.clone());
        }
        reply
    }

    /// The replicas that the server has in an earlier state than a remembered incarnation had. Replica ids are never
    /// reused, so a disk that was wiped or rebuilt has none.
    fn stale_replicas(&self, greeting: &Greeting, acknowledged: &BTreeMap<u64, u64>) -> Vec<IntactReplica> {
        let Some(peer) = self.known.get(&greeting.node) else { return Vec::new() };
        if running(&peer.greeting).id == running(greeting).id || Mutant::RollbackUnnoticed.is_on() {
            return Vec::new();
        }
        // A node that has shown a rolled-back disk must prove that this is not the same one after many restarts.
        let is_trusted = !peer.is_rolled_back || Mutant::RefusalWearsOff.is_on();
        let is_too_old_to_tell = |remembered: &Greeting| {
            is_trusted
                && greeting.incarnations.first().is_some_and(|it| it.number > running(remembered).number)
        };
        let lacks_entries = |replica: &IntactReplica| {
            replica.found_index.zip(acknowledged.get(&replica.replica)).is_some_and(|(has, had)| has < *had)
        };
        let has_lost_entries = greeting.replicas.iter().any(lacks_entries);
        let mut later = Vec::from_iter(peer.former.iter().chain([&peer.greeting]));
        later.retain(|then| has_lost_entries || !(continues(greeting, then) || is_too_old_to_tell(then)));
        let is_stale = |replica: &&IntactReplica| {
            lacks_entries(replica) || later.iter().any(|then| has(then, replica.replica))
        };
        greeting.replicas.iter().filter(is_stale).copied().collect()
    }

    /// A group's voters, and its intact replicas on other nodes than `node`.
    fn count(&self, group: u64, node: u64, witness: &Witness) -> (u32, u32) {
        let of_group = |held: &[IntactReplica]| {
            let found = held.iter().find(|it| it.group == group && !witness.given_up.contains(&it.replica));
            found.map(|it| it.voters)
        };
        let own = of_group(&witness.replicas);
        let others = Vec::from_iter(
            self.known.values().filter_map(|peer| Some((of_group(&peer.greeting.replicas)?, peer))),
        );
        let voters = others.iter().map(|(voters, _)| *voters).chain(own).max().unwrap_or(0);
        // A successor that is still being filled has no vote. In a new group, no replica has reported one yet.
        let is_intact = |(seen, peer): &&(u32, &Peer)| {
            (*seen > 0 || voters == 0) && peer.greeting.node != node && !peer.is_rolled_back
        };
        let (own, intact) = (u32::from(own.is_some()), others.iter().filter(is_intact).count() as u32);
        (if voters == 0 { own + others.len() as u32 } else { voters }, own + intact)
    }

    fn admit(&mut self, mut greeting: Greeting) {
        let Peer { greeting: before, mut former, .. } = self.known.remove(&greeting.node).unwrap_or_default();
        for replica in greeting.replicas.iter_mut().filter(|replica| replica.voters == 0) {
            let then = before.replicas.iter().find(|then| then.replica == replica.replica);
            replica.voters = then.map_or(0, |then| then.voters);
        }
        let is_same_start = running(&before).id == running(&greeting).id;
        if !is_same_start && !before.incarnations.is_empty() && !continues(&greeting, &before) {
            former.push(before);
        }
        // An unsafe recovery can revive a rolled-back replica without a new start.
        let is_back = |then: &IntactReplica| {
            greeting
                .replicas
                .iter()
                .any(|now| now.replica == then.replica && (!is_same_start || now.voters > 0))
        };
        former.iter_mut().for_each(|disk| disk.replicas.retain(|then| !is_back(then)));
        greeting.incarnations = vec![running(&greeting)];
        let greeted_at = Some(Instant::now());
        self.known.insert(greeting.node, Peer { greeting, greeted_at, former, is_rolled_back: false });
    }

    pub fn report(&mut self, kind: Kind, greeting: &Greeting, sole_replicas: u32) {
        let (node, address) = (greeting.node, greeting.address.clone());
        let now = Instant::now();
        self.problems.retain(|_, (_, until)| now < *until);
        if !self.problems.contains_key(&(node, kind)) {
            tracing::error!(node, address, ?kind, "a server is not the node that this one remembers");
        }
        let until = now + if kind == Kind::RolledBack { ROLLBACK_REPORTED_FOR } else { REFUSAL_REPORTED_FOR };
        let problem = IdentityProblem { kind: kind.into(), node, address, sole_replicas };
        self.problems.insert((node, kind), (problem, until));
    }

    pub fn problems(&self) -> Vec<IdentityProblem> {
        let current = self.problems.values().filter(|(_, until)| Instant::now() < *until);
        current.map(|(problem, _)| problem.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its replica of group `n`, which has `n` voters, is `10 * node + n`.
    fn greeting(node: u64, starts: &[(u64, u64, u64)], groups: &[u64]) -> Greeting {
        let replica = |&group| IntactReplica {
            group,
            replica: 10 * node + group,
            found_index: Some(50),
            voters: group as u32,
        };
        Greeting {
            node,
            address: format!("http://node-{node}"),
            incarnations: starts
                .iter()
                .map(|&(number, id, progress)| Incarnation { id, number, progress })
                .collect(),
            replicas: groups.iter().map(replica).collect(),
            ..Greeting::default()
        }
    }

    fn peers() -> Peers {
        let peers = vec![greeting(2, &[(5, 205, 9)], &[1, 2, 3]), greeting(3, &[(5, 305, 9)], &[3])];
        Peers::of(&StoredIncarnations { peers, ..StoredIncarnations::default() })
    }

    fn judge(peers: &mut Peers, other: &Greeting) -> GreetReply {
        let (replicas, acknowledged) = (greeting(1, &[], &[2, 3]).replicas, [(23, 50)].into());
        peers.judge(other, &Witness { replicas, acknowledged, ..Witness::default() })
    }

    fn after_a_crash(peers: &Peers) -> Peers {
        Peers::of(&peers.to_store(false))
    }

    #[test]
    fn a_refusal_outlasts_the_restarts_of_the_disk_and_of_its_witness() {
        let mut peers = peers();
        let (intact, older) = (greeting(2, &[(5, 205, 9), (6, 206, 0)], &[3]), [(5, 205, 8), (6, 906, 0)]);
        assert_eq!(judge(&mut peers, &greeting(2, &older, &[3])).rebuild, [23]);
        for starts in [&older[..], &[(70, 970, 0)]] {
            peers = after_a_crash(&peers);
            assert_eq!(judge(&mut peers, &greeting(2, starts, &[3])).rebuild, [23]);
        }
        assert_eq!(judge(&mut peers, &intact), GreetReply::default());
    }

    #[test]
    fn a_disk_that_returns_after_an_empty_start_is_compared_with_what_it_had() {
        for (progress, rebuilt) in [(9, &[][..]), (8, &[23])] {
            let mut peers = peers();
            for empty in 900..920 {
                judge(&mut peers, &greeting(2, &[(1, empty, 0)], &[]));
                peers.forget_replaced(|_| true);
            }
            assert_eq!(peers.known[&2].former.len(), 1 + FORMER_KEPT);
            let returned = greeting(2, &[(5, 205, progress), (6, 206, 0)], &[3]);
            assert_eq!(judge(&mut after_a_crash(&peers), &returned).rebuild, rebuilt);
        }
    }

    #[test]
    fn a_frozen_server_is_replaced_once_the_new_disk_votes() {
        let (mut peers, frozen) = (peers(), greeting(2, &[(5, 205, 9)], &[1, 3]));
        for voters in [0, 3] {
            let replicas = vec![IntactReplica { group: 3, replica: 99, found_index: None, voters }];
            judge(&mut peers, &Greeting { replicas, ..greeting(2, &[(1, 901, 0)], &[]) });
            assert_eq!(after_a_crash(&peers).is_replaced(&frozen), voters > 0);
        }
        assert_eq!(Vec::from_iter(peers.only_there(&frozen).map(|it| it.replica)), [21]);
        assert!(
            !peers.is_replaced(&greeting(2, &[(5, 205, 9), (6, 206, 0)], &[3])),
            "an operator has started it"
        );
    }

    #[test]
    fn the_survivor_of_an_unsafe_recovery_is_admitted() {
        let survivor = greeting(2, &[(5, 205, 1), (6, 906, 0)], &[3]);
        // By a node that never had a replica, and by one that lost its own while it remembers another as intact.
        for (given_up, recovered) in [(vec![13, 33], vec![]), (vec![13], vec![3])] {
            let witness = Witness { given_up, recovered, ..Witness::default() };
            assert_eq!(peers().judge(&survivor, &witness), GreetReply::default());
        }
    }

    #[test]
    fn a_disk_that_continues_or_is_empty_is_admitted() {
        for other in [
            greeting(2, &[(5, 205, 9), (6, 206, 0)], &[1, 2, 3]),
            greeting(2, &[(70, 270, 0), (71, 271, 0)], &[1, 2, 3]),
            greeting(2, &[(1, 901, 0)], &[]),
        ] {
            let mut peers = peers();
            assert_eq!(judge(&mut peers, &other), GreetReply::default());
            assert_eq!((running(&peers.known[&2].greeting), peers.problems()), (running(&other), vec![]));
        }
    }

    #[test]
    fn a_rolled_back_disk_is_admitted_only_without_the_replicas_that_could_outvote_others() {
        let mut shorter = greeting(2, &[(5, 205, 9), (6, 906, 0)], &[1, 2, 3]);
        shorter.replicas[2].found_index = Some(49);
        for mut other in [
            greeting(2, &[(4, 204, 99), (5, 905, 0)], &[1, 2, 3]),
            greeting(2, &[(5, 205, 8), (6, 906, 0)], &[1, 2, 3]),
            shorter,
        ] {
            let mut peers = peers();
            assert_eq!(judge(&mut peers, &other).rebuild, [23]);
            assert_eq!(running(&peers.known[&2].greeting).id, 205);
            other.replicas.pop();
            assert_eq!(judge(&mut peers, &other), GreetReply::default());
            assert_eq!(running(&peers.known[&2].greeting), running(&other));
            assert_eq!(peers.problems()[0].sole_replicas, 1);
        }
    }

    #[test]
    fn a_copy_that_never_started_does_not_make_its_original_look_rolled_back() {
        let (mut peers, copy) = (peers(), greeting(2, &[(5, 205, 9), (6, 906, 0)], &[3]));
        assert_eq!(judge(&mut peers, &Greeting { starting: true, ..copy }), GreetReply::default());
        assert_eq!(judge(&mut peers, &greeting(2, &[(5, 205, 12)], &[3])), GreetReply::default());
    }

    #[test]
    fn the_second_of_three_keeps_its_data_and_is_refused() {
        let (mut peers, second) = (peers(), greeting(3, &[(5, 305, 1), (6, 907, 0)], &[3]));
        let first = greeting(2, &[(5, 205, 1), (6, 906, 0)], &[3]);
        let successor = IntactReplica { group: 3, replica: 99, found_index: None, voters: 0 };
        for replicas in [first.replicas.clone(), vec![], vec![successor]] {
            judge(&mut peers, &Greeting { replicas, ..first.clone() });
            assert_eq!(judge(&mut peers, &second), GreetReply { diverged: true, ..Default::default() });
        }
    }
}
