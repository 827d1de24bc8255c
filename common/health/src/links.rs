//! Rules for the network: links between nodes, and clients that need a relay.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use evershard_proto::v1::peer_link::State;
use evershard_proto::v1::{NodeStatus, PeerLink};

use crate::finding::{list, subject};
use crate::{Finding, Verdict};

/// Links with the same fault that share a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkFault {
    /// The common end. With a single peer, either end may be at fault.
    pub node: u64,
    /// The other ends.
    pub peers: Vec<u64>,
    kind: Kind,
}

/// From the mildest to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Slow,
    Lossy,
    SmallOnly,
    Cut,
}

/// Explains the bad links among these nodes by as few nodes as a greedy choice finds.
#[must_use]
pub fn link_faults<'a>(nodes: impl IntoIterator<Item = &'a NodeStatus>) -> Vec<LinkFault> {
    let nodes: BTreeMap<u64, &NodeStatus> = nodes.into_iter().map(|status| (status.node, status)).collect();
    let links = nodes.values().flat_map(|status| status.links.iter().map(move |link| (status.node, link)));
    let links: Vec<(u64, &PeerLink)> = links.filter(|(_, link)| nodes.contains_key(&link.node)).collect();
    let lossy = links.iter().filter(|(_, link)| link.state() == State::Slow && link.loss_percent > 0);
    let lossy_ends: BTreeSet<u64> = lossy.flat_map(|(node, link)| [*node, link.node]).collect();
    let mut bad: BTreeMap<u64, BTreeMap<u64, Kind>> = BTreeMap::new();
    for (node, link) in links {
        // Lesser losses next to a lossy link show which of its ends is at fault.
        let has_lossy_end = lossy_ends.contains(&node) || lossy_ends.contains(&link.node);
        let kind = match link.state() {
            State::Cut => Kind::Cut,
            State::SmallOnly => Kind::SmallOnly,
            _ if link.loss_percent > 0 && has_lossy_end => Kind::Lossy,
            State::Slow => Kind::Slow,
            State::Working => continue,
        };
        for (from, to) in [(node, link.node), (link.node, node)] {
            let worst = bad.entry(from).or_default().entry(to).or_insert(kind);
            *worst = kind.max(*worst);
        }
    }
    let mut faults = Vec::new();
    while let Some((&node, _)) = bad.iter().max_by_key(|(node, links)| (links.len(), Reverse(**node))) {
        let links = bad.remove(&node).unwrap_or_default();
        let Some(&kind) = links.values().max() else { break };
        for others in bad.values_mut() {
            others.remove(&node);
        }
        faults.push(LinkFault { node, peers: links.into_keys().collect(), kind });
    }
    faults
}

impl LinkFault {
    /// The node at fault, or both ends of a single link.
    pub fn suspects(&self) -> impl Iterator<Item = u64> {
        self.peers.iter().copied().filter(|_| self.peers.len() == 1).chain([self.node])
    }

    pub(crate) fn finding(&self) -> Finding {
        let (of_link, of_node, remedy) = match self.kind {
            Kind::SmallOnly => (
                "loses large messages",
                "cannot exchange large messages with",
                "check the MTU along the path",
            ),
            Kind::Lossy => (
                "loses packets",
                "loses packets on its links to",
                "check the network cards, cables and switch ports on the path, and their load",
            ),
            Kind::Slow => {
                ("is too slow", "has slow links to", "check the path for congestion and packet loss")
            }
            Kind::Cut => {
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
