//! Runs a restore's bulk work with a limit per node, so that a larger cluster does more at once.

use std::collections::BTreeMap;

use futures_util::stream::{FuturesUnordered, StreamExt};

/// Pieces of work that one node takes part in at a time. Each reads a few files at once.
pub(super) const AT_ONCE: usize = 4;

/// Starts each piece of work when all its nodes have a free slot. Results come in the order of completion, and the first
/// error ends all work.
pub(super) async fn run<T, E>(
    mut waiting: Vec<(Vec<u64>, impl Future<Output = Result<T, E>>)>,
) -> Result<Vec<T>, E> {
    let (mut busy, mut running, mut done) = (BTreeMap::new(), FuturesUnordered::new(), Vec::new());
    loop {
        for (nodes, work) in waiting.extract_if(.., |(nodes, _)| occupy(&mut busy, nodes)) {
            running.push(async move { (nodes, work.await) });
        }
        let Some((nodes, result)) = running.next().await else { return Ok(done) };
        done.push(result?);
        for node in nodes {
            busy.entry(node).and_modify(|slots| *slots -= 1);
        }
    }
}

fn occupy(busy: &mut BTreeMap<u64, usize>, nodes: &[u64]) -> bool {
    let is_free = nodes.iter().all(|node| busy.get(node).is_none_or(|slots| *slots < AT_ONCE));
    if is_free {
        nodes.iter().for_each(|node| *busy.entry(*node).or_default() += 1);
    }
    is_free
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// The most shards with three replicas that are loaded at once.
    async fn most_at_once(nodes: u64, shards: u64) -> usize {
        let (running, most) = (&RefCell::new(Vec::<u64>::new()), &RefCell::new(0));
        let nodes_of = |shard: u64| Vec::from_iter((shard..shard + 3).map(|node| node % nodes));
        let load = |shard: u64| async move {
            running.borrow_mut().push(shard);
            for node in nodes_of(shard) {
                assert!(
                    running.borrow().iter().filter(|other| nodes_of(**other).contains(&node)).count()
                        <= AT_ONCE
                );
            }
            most.replace_with(|most| running.borrow().len().max(*most));
            tokio::task::yield_now().await;
            running.borrow_mut().retain(|other| *other != shard);
            Ok::<_, ()>(shard)
        };
        let mut done = run((0..shards).map(|shard| (nodes_of(shard), load(shard))).collect()).await.unwrap();
        done.sort_unstable();
        assert!(done.into_iter().eq(0..shards));
        most.take()
    }

    #[tokio::test]
    async fn a_larger_cluster_loads_more_shards_at_once() {
        assert_eq!(most_at_once(3, 128).await, 4);
        assert!(most_at_once(32, 128).await >= 40);
    }
}
