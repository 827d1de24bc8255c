//! Plans leader transfers that even out the nodes, as a pure function.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A shard that has a leader.
#[derive(Debug, Clone)]
pub(super) struct Led {
    pub(super) shard: u32,
    pub(super) leader: u64,
    /// Other nodes that could lead it now.
    pub(super) candidates: Vec<u64>,
}

/// The shards to transfer, each with its new leader. An even assignment is left as it is.
pub(super) fn transfers(shards: &[Led]) -> Vec<(u32, u64)> {
    let mut leads: BTreeMap<u64, BTreeSet<usize>> = BTreeMap::new();
    for (at, shard) in shards.iter().enumerate() {
        for node in &shard.candidates {
            leads.entry(*node).or_default();
        }
        leads.entry(shard.leader).or_default().insert(at);
    }
    let mut open: BTreeSet<u64> = leads.keys().copied().collect();
    while let Some(busiest) = open.iter().copied().max_by_key(|node| leads[node].len()) {
        let path = path_to_idle_node(shards, &leads, busiest);
        if path.is_empty() {
            open.remove(&busiest);
        }
        for (shard, from, to) in path {
            leads.entry(from).or_default().remove(&shard);
            leads.entry(to).or_default().insert(shard);
        }
    }
    let assigned = leads.iter().flat_map(|(node, led)| led.iter().map(|at| (&shards[*at], *node)));
    assigned.filter(|(shard, node)| shard.leader != *node).map(|(shard, node)| (shard.shard, node)).collect()
}

/// The shortest chain of transfers that moves one leadership from `start` to a node that leads at least two fewer. The
/// two nodes may share no shard.
fn path_to_idle_node(
    shards: &[Led],
    leads: &BTreeMap<u64, BTreeSet<usize>>,
    start: u64,
) -> Vec<(usize, u64, u64)> {
    let mut reached: BTreeMap<u64, (usize, u64)> = BTreeMap::new();
    let mut queue = VecDeque::from([start]);
    while let Some(from) = queue.pop_front() {
        for at in &leads[&from] {
            for to in shards[*at].candidates.iter().chain([&shards[*at].leader]) {
                if *to != start && !reached.contains_key(to) {
                    reached.insert(*to, (*at, from));
                    queue.push_back(*to);
                }
            }
        }
        let idlest = queue.iter().copied().min_by_key(|node| leads[node].len());
        if let Some(end) = idlest.filter(|node| leads[node].len() + 2 <= leads[&start].len()) {
            let step = |to: u64| reached.get(&to).map(|(shard, from)| (*shard, *from, to));
            return std::iter::successors(step(end), |(_, from, _)| step(*from)).collect();
        }
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn leaders_end_within_one_of_even_and_then_stay() {
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let (nodes, count) = (random.random_range(3..20_u64), random.random_range(1..100_u32));
            // Each shard is on three neighbours, so most pairs of nodes share none.
            let led = |shard: u32, leader: u64| {
                let on = (0..3).map(|at| (u64::from(shard) + at) % nodes);
                Led { shard, leader, candidates: on.filter(|node| *node != leader).collect() }
            };
            let skewed = |shard| led(shard, (u64::from(shard) + random.random_range(0..3)) % nodes);
            let mut shards: Vec<Led> = (0..count).map(skewed).collect();
            for (shard, leader) in transfers(&shards) {
                assert!(shards[shard as usize].candidates.contains(&leader), "seed {seed}");
                shards[shard as usize] = led(shard, leader);
            }
            let leads = (0..nodes).map(|node| shards.iter().filter(|shard| shard.leader == node).count());
            let (least, most) = (leads.clone().min().unwrap(), leads.max().unwrap());
            assert!(most - least <= 1, "seed {seed}: from {least} to {most}");
            assert_eq!(transfers(&shards), [], "seed {seed}");
        }
    }
}
