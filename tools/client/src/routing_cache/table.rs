//! A routing table as clients use it: which shard has a key, and on which nodes that is.
//!
//! Not here: whose table is believed (`routing_cache`), who leads (`leaders`).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use evershard_proto::v1::{ErrorDetail, ErrorKind, Routing, TableDescription};

use crate::Error;
use crate::node_channel::passing;

/// A shard, for sending to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Shard {
    pub(crate) group: u64,
    pub(crate) range_start: u64,
    pub(crate) replicas: Vec<(u64, String)>,
}

/// The table of one version.
#[derive(Debug, Clone)]
pub(crate) struct RoutingTable {
    pub(crate) routing: Routing,
    /// Ascending by `range_start`; covers every key.
    pub(crate) shards: Vec<Shard>,
    /// By origin: the positions of the tables that a restore of their namespace has put in the place of others.
    successors: BTreeMap<u32, usize>,
    /// By number: the name of each listed table, and `None` for the restored tables of other namespaces.
    names: BTreeMap<u32, Option<String>>,
}

impl RoutingTable {
    pub(super) fn new(routing: Routing) -> Result<Self, ErrorDetail> {
        let address =
            |node: u64| routing.nodes.iter().find(|n| n.id == node).map(|n| (node, n.address.clone()));
        let mut shards: Vec<Shard> = routing
            .shards
            .iter()
            .map(|s| Shard {
                group: s.group,
                range_start: s.range_start,
                replicas: s.replicas.iter().filter_map(|r| address(r.node)).collect(),
            })
            .collect();
        shards.sort_by_key(|s| s.range_start);
        if shards.first().is_none_or(|s| s.range_start != 0) {
            return Err(passing("the routing table does not cover every key".into()));
        }
        let restored = routing.tables.iter().enumerate().filter(|(_, table)| table.origin != 0);
        let successors = restored.map(|(at, table)| (table.origin, at)).collect();
        let listed =
            routing.tables.iter().map(|it| (it.number, it.definition.as_ref().map(|d| d.name.clone())));
        let names = routing.restored_tables.iter().map(|number| (*number, None)).chain(listed).collect();
        Ok(RoutingTable { routing, shards, successors, names })
    }

    /// A checkpoint of another cluster brings its own table numbers, so on these shards a handle's number may mean another table.
    /// Every request is checked against the routing that chose its shard.
    pub(crate) fn check_table(&self, number: u32, name: &str) -> Result<(), Error> {
        if self.names.get(&number).is_some_and(|known| known.as_deref() != Some(name)) {
            let what = format!("table {name:?} (number {number}) was dropped or replaced: open it again");
            return Err(Error::refused(ErrorKind::UnknownTable, what));
        }
        Ok(())
    }

    pub(crate) fn successor(&self, origin: u32) -> Option<&TableDescription> {
        self.successors.get(&origin).map(|at| &self.routing.tables[*at])
    }

    pub(super) fn last_successor(&self) -> Option<u32> {
        self.successors.values().map(|at| self.routing.tables[*at].number).max()
    }

    /// The position in `shards` of the owner of `key`.
    pub(crate) fn shard_of(&self, key: u64) -> usize {
        self.shards.partition_point(|s| s.range_start <= key) - 1
    }

    /// Each group and its keys, in key order.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (u64, RangeInclusive<u64>)> {
        let ends =
            self.shards.iter().skip(1).map(|next| next.range_start.saturating_sub(1)).chain([u64::MAX]);
        self.shards.iter().zip(ends).map(|(shard, end)| (shard.group, shard.range_start..=end))
    }

    /// The shard that a group serves.
    pub(super) fn of_group(&self, group: u64) -> Option<&Shard> {
        self.shards.iter().find(|s| s.group == group)
    }
}

/// A table of equal shards, for tests of other modules.
#[cfg(test)]
pub(crate) fn table_for_tests(shards: u64) -> RoutingTable {
    let start = |i: u64| ((u128::from(i) << 64) / u128::from(shards)) as u64;
    let describe = |i| evershard_proto::v1::ShardDescription {
        shard: i as u32,
        group: i + 1,
        range_start: start(i),
        ..Default::default()
    };
    let routing = Routing { shards: (0..shards).map(describe).collect(), ..Default::default() };
    RoutingTable::new(routing).expect("covers all")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing_cache::tests::says;
    use evershard_formats::{bytes_or_damaged, frugal};
    use evershard_proto::v1::ShardDescription;
    use proptest::prelude::*;
    use prost::Message;

    proptest! {
        /// What a node says of the shards gives every key its place, or is not believed.
        #[test]
        fn fuzz_routing(
            bytes in bytes_or_damaged(prop::sample::select(vec![
                says(1).encode_to_vec(),
                table_for_tests(5).routing.encode_to_vec(),
            ])),
            keys in prop::collection::vec(any::<u64>(), 0..20),
        ) {
            let Ok(routing) = Routing::decode(bytes.as_slice()) else { return Ok(()) };
            if let Ok(table) = frugal(bytes.len(), || RoutingTable::new(routing)) {
                for key in keys.into_iter().chain([0, u64::MAX]) {
                    prop_assert!(table.shards[table.shard_of(key)].range_start <= key);
                }
            }
        }
    }

    #[test]
    fn every_key_has_an_owner() {
        let shard = |group, range_start, range_end| ShardDescription {
            group,
            range_start,
            range_end,
            ..Default::default()
        };
        let routing = Routing {
            shards: vec![shard(2, 1 << 63, u64::MAX), shard(1, 0, (1 << 63) - 1)],
            ..Default::default()
        };
        let table = RoutingTable::new(routing).expect("covers all");
        let group = |key| table.shards[table.shard_of(key)].group;
        assert_eq!([0, (1 << 63) - 1, 1 << 63, u64::MAX].map(group), [1, 1, 2, 2]);
    }
}
