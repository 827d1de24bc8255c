//! What a node remembers of its peers, and whether a server's disk continues that. No I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use evershard_proto::v1::identity_problem::Kind;
use evershard_proto::v1::{GreetReply, Greeting, IdentityProblem, Incarnation, IntactReplica};
use evershard_storage::mutants::Mutant;

/// How long health reports a refusal.
const REFUSAL_REPORTED_FOR: Duration = Duration::from_secs(60);
/// The same for a rollback, after which the node continues.
const ROLLBACK_REPORTED_FOR: Duration = Duration::from_secs(3600);

/// The incarnation that sent a greeting.
pub fn running(greeting: &Greeting) -> Incarnation {
    greeting.incarnations.last().copied().unwrap_or_default()
}

#[derive(Debug)]
pub struct Peer {
    /// With only its latest incarnation.
    pub greeting: Greeting,
    pub greeted_at: Option<Instant>,
    /// Its disk has come back in an earlier state.
    is_rolled_back: bool,
}

#[derive(Debug, Default)]
pub struct Peers {
    pub known: BTreeMap<u64, Peer>,
    problems: BTreeMap<(u64, Kind), (IdentityProblem, Instant)>,
}

impl Peers {
    pub(super) fn of(stored: Vec<Greeting>) -> Self {
        let peer =
            |greeting: Greeting| (greeting.node, Peer { greeting, greeted_at: None, is_rolled_back: false });
        Peers { known: stored.into_iter().map(peer).collect(), ..Peers::default() }
    }

    /// Admits a server whose predecessor does not answer, unless its disk has gone back in time. `own` are this node's
    /// replicas, and `acknowledged` gives the last committed entry that a replica has confirmed to this node.
    pub fn judge(
        &mut self,
        greeting: &Greeting,
        own: &[IntactReplica],
        acknowledged: &BTreeMap<u64, u64>,
    ) -> GreetReply {
        let stale = self.stale_replicas(greeting, acknowledged);
        let (mut reply, mut sole_replicas) = (GreetReply::default(), 0);
        for replica in &stale {
            match self.count(replica.group, greeting.node, own) {
                (0 | 1, _) => sole_replicas += 1,
                // Every quorum includes the other replica, which sends the lost entries again.
                (2, _) => {}
                (voters, intact) if 2 * intact > voters => reply.rebuild.push(replica.replica),
                _ => reply.diverged = true,
            }
        }
        if reply.diverged {
            reply.rebuild.clear();
            self.report(Kind::Diverged, greeting, 0);
            return reply;
        }
        if !stale.is_empty() {
            self.report(Kind::RolledBack, greeting, sole_replicas);
        }
        if !reply.rebuild.is_empty() {
            self.known.entry(greeting.node).and_modify(|peer| peer.is_rolled_back = true);
        } else if !greeting.starting {
            self.admit(greeting.clone());
        }
        reply
    }

    /// The replicas that the server has in an earlier state than the remembered incarnation had. Replica ids are never
    /// reused, so a disk that was wiped or rebuilt has none.
    fn stale_replicas(&self, greeting: &Greeting, acknowledged: &BTreeMap<u64, u64>) -> Vec<IntactReplica> {
        let Some(peer) = self.known.get(&greeting.node) else { return Vec::new() };
        let remembered = running(&peer.greeting);
        if remembered.id == running(greeting).id || Mutant::RollbackUnnoticed.is_on() {
            return Vec::new();
        }
        let starts = &greeting.incarnations;
        let is_continued =
            starts.iter().any(|start| start.id == remembered.id && start.progress >= remembered.progress);
        let is_too_old_to_tell = starts.first().is_some_and(|first| first.number > remembered.number);
        let lacks_entries = |replica: &IntactReplica| {
            replica.found_index.zip(acknowledged.get(&replica.replica)).is_some_and(|(has, had)| has < *had)
        };
        if (is_continued || is_too_old_to_tell) && !greeting.replicas.iter().any(lacks_entries) {
            return Vec::new();
        }
        let was_there = |replica: &&IntactReplica| {
            lacks_entries(replica)
                || peer.greeting.replicas.iter().any(|then| then.replica == replica.replica)
        };
        greeting.replicas.iter().filter(was_there).copied().collect()
    }

    /// A group's voters, and its intact replicas on other nodes than `node`.
    fn count(&self, group: u64, node: u64, own: &[IntactReplica]) -> (u32, u32) {
        let of_group = |held: &[IntactReplica]| held.iter().find(|it| it.group == group).map(|it| it.voters);
        let own = of_group(own);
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
        greeting.incarnations = vec![running(&greeting)];
        let before = self.known.remove(&greeting.node).map(|peer| peer.greeting.replicas).unwrap_or_default();
        for replica in greeting.replicas.iter_mut().filter(|replica| replica.voters == 0) {
            replica.voters =
                before.iter().find(|then| then.replica == replica.replica).map_or(0, |then| then.voters);
        }
        self.known.insert(
            greeting.node,
            Peer { greeting, greeted_at: Some(Instant::now()), is_rolled_back: false },
        );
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
            starting: false,
        }
    }

    fn peers() -> Peers {
        Peers::of(vec![greeting(2, &[(5, 205, 9)], &[1, 2, 3]), greeting(3, &[(5, 305, 9)], &[3])])
    }

    fn judge(peers: &mut Peers, other: &Greeting) -> GreetReply {
        peers.judge(other, &greeting(1, &[], &[2, 3]).replicas, &[(23, 50)].into())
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
