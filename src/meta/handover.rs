//! A name passes to another table only when no shard serves its former table any more.
//!
//! The meta group replaces a table in one entry, and the shards drop the former one afterwards. If clients saw the new table in
//! between, one could read the restored rows while another's later write is acknowledged by the former table, and lost.
//!
//! ```text
//! meta:    "items" is table 7, and table 3 is dropped     clients still get 3; confirmed lookups wait
//! shards:  drop 3, and every other table that is dropped  writes to 3 are refused from here on
//! meta:    forgets 3                                      clients get 7
//! ```
//!
//! The catalog tells the shards of all dropped tables before the meta group forgets any, so the tables of one restore change
//! together.

use std::collections::BTreeMap;

use evershard_proto::namespace::Scope;
use evershard_proto::v1::{MetaState, MetaTable};
use evershard_storage::mutants::Mutant;

use super::table_restore::name_of;

/// By name, the oldest dropped table whose name belongs to a newer one.
fn outgoing(state: &MetaState) -> BTreeMap<&str, &MetaTable> {
    let mut dropped: BTreeMap<&str, &MetaTable> = BTreeMap::new();
    for table in state.tables.iter().filter(|table| table.dropped && !Mutant::HandoverSkipped.is_on()) {
        let oldest = dropped.entry(name_of(table)).or_insert(table);
        *oldest = if table.number < oldest.number { table } else { oldest };
    }
    let current = state.tables.iter().filter(|table| table.active);
    let replaced = current.filter_map(|new| dropped.get(name_of(new)).filter(|old| old.number < new.number));
    replaced.map(|old| (name_of(old), *old)).collect()
}

/// Whether a name in this scope is passing to another table.
pub fn is_pending(state: &MetaState, scope: &Scope) -> bool {
    outgoing(state).keys().any(|name| scope.contains(name))
}

/// The tables that clients are given.
pub fn visible(state: &MetaState) -> impl Iterator<Item = &MetaTable> {
    let outgoing = outgoing(state);
    let active = state.tables.iter().filter(|table| table.active);
    active.map(move |table| outgoing.get(name_of(table)).copied().unwrap_or(table))
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::TableDefinition;

    use super::*;

    #[test]
    fn a_name_stays_with_its_dropped_table_until_that_is_forgotten() {
        let table = |number, name: &str, dropped: bool| MetaTable {
            number,
            definition: Some(TableDefinition { name: name.into(), ..Default::default() }),
            active: !dropped,
            dropped,
            ..Default::default()
        };
        let tables = vec![
            table(1, " ads/items", true),
            table(2, "users", false),
            table(3, "users", true),
            table(4, " ads/items", false),
        ];
        let mut state = MetaState { tables: tables.into(), ..Default::default() };
        let numbers = |state: &MetaState| visible(state).map(|table| table.number).collect::<Vec<_>>();
        assert_eq!(numbers(&state), [2, 1]);
        assert!(is_pending(&state, &"ads".parse().expect("a name")) && is_pending(&state, &Scope::all()));
        assert!(!is_pending(&state, &Scope::default()), "table 3 is of a restore that was aborted");
        state.tables.remove(0);
        assert_eq!(numbers(&state), [2, 4]);
    }
}
