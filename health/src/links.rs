//! Rules for the network: links between nodes, and clients that need a relay.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use evershard_proto::v1::NodeStatus;
use evershard_proto::v1::peer_link::State;

use crate::finding::{list, subject};
use crate::{Finding, Verdict};

/// Links with the same fault that share a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkFault {
    /// The common end. With a single peer, either end may be at fault.
    pub node: u64,
    /// The other ends.
    pub peers: Vec<u64>,
    state: State,
}

/// Explains the bad links among these nodes by as few nodes as a greedy choice finds.
#[must_use]
pub fn link_faults<'a>(nodes: impl IntoIterator<Item = &'a NodeStatus>) -> Vec<LinkFault> {
    let nodes: BTreeMap<u64, &NodeStatus> = nodes.into_iter().map(|status| (status.node, status)).collect();
    let mut bad: BTreeMap<u64, BTreeMap<u64, State>> = BTreeMap::new();
    for (node, status) in &nodes {
        let links = status.links.iter().filter(|link| link.state() != State::Working);
        for link in links.filter(|link| nodes.contains_key(&link.node)) {
            for (from, to) in [(*node, link.node), (link.node, *node)] {
                let state = bad.entry(from).or_default().entry(to).or_default();
                *state = link.state().max(*state);
            }
        }
    }
    let mut faults = Vec::new();
    while let Some((&node, _)) = bad.iter().max_by_key(|(node, links)| (links.len(), Reverse(**node))) {
        let links = bad.remove(&node).unwrap_or_default();
        let Some(&state) = links.values().max() else { break };
        for others in bad.values_mut() {
            others.remove(&node);
        }
        faults.push(LinkFault { node, peers: links.into_keys().collect(), state });
    }
    faults
}

impl LinkFault {
    /// The node at fault, or both ends of a single link.
    pub fn suspects(&self) -> impl Iterator<Item = u64> {
        self.peers.iter().copied().filter(|_| self.peers.len() == 1).chain([self.node])
    }

    pub(crate) fn finding(&self) -> Finding {
        let (of_link, of_node, remedy) = match self.state {
            State::SmallOnly => (
                "loses large messages",
                "cannot exchange large messages with",
                "check the MTU along the path",
            ),
            State::Slow => {
                ("is too slow", "has slow links to", "check the path for congestion and packet loss")
            }
            State::Cut | State::Working => {
                ("is cut", "is cut off from", "check the network and the firewall rules between them")
            }
        };
        let text = match self.peers[..] {
            [peer] => format!("the link between nodes {} and {peer} {of_link}", self.node),
            _ => format!("node {} {of_node} {}", self.node, list("node", &self.peers)),
        };
        Finding::new(Verdict::Degraded, text, remedy)
    }
}

/// One finding for each node that clients reach only through others.
pub(crate) fn relay_findings(answers: &BTreeMap<u64, NodeStatus>) -> impl Iterator<Item = Finding> {
    let mut by_node: BTreeMap<u64, (BTreeSet<&str>, BTreeSet<u64>)> = BTreeMap::new();
    for (relay, status) in answers {
        for relayed in &status.relayed {
            let (clients, relays) = by_node.entry(relayed.node).or_default();
            clients.insert(&relayed.client);
            relays.insert(*relay);
        }
    }
    by_node.into_iter().map(|(node, (clients, relays))| {
        let clients = subject("client", &Vec::from_iter(clients), ["reaches", "reach"]);
        let text = format!("{clients} node {node} only through {}", list("node", &Vec::from_iter(relays)));
        Finding::new(
            Verdict::Degraded,
            text,
            "check the network, the firewall rules and the MTU between them",
        )
    })
}
