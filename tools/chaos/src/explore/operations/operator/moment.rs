//! A snapshot of all disks, and the rows that a cluster must have when it starts from it.

use evershard::{Client, ScanOptions, Table};

use crate::cluster::Snapshot;
use crate::explore::ctl::add_rows;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::{Contents, Family, Seen, Time, Window};
use crate::explore::operations::losses::await_whole;
use crate::explore::operations::tables::scan;
use crate::explore::turn::Turn;
use crate::explore::world::World;

pub(super) struct Moment {
    pub(super) time: Time,
    /// The sparse tables that evict nothing, and were not being created, restored or dropped.
    tables: Vec<String>,
}

impl Moment {
    /// The caller holds the topology lock.
    pub(super) async fn capture(turn: &Turn<'_>) -> Outcome<(Self, Snapshot)> {
        let world = turn.world;
        // A new or wiped disk belongs to no cluster yet.
        if world.watch.borrow().synced < world.watch.borrow().last_topology_change {
            await_whole(turn).await;
        }
        let (time, name, model) = (world.now(), world.unique_name("snapshot"), world.model.borrow());
        world.log(format_args!("    all disks are copied to {name}"));
        let snapshot = world.cluster.snapshot(&world.cluster.nodes(), world.dir.join(name))?;
        let mut tables = model.names();
        tables.retain(|name| match model.current(name) {
            _ if model.changed_since(name, time) || name == Family::Tensor.name() => false,
            Some(Contents::Rows(rows)) => !rows.borrow().family.evicts(),
            contents => contents.is_some(),
        });
        Ok((Moment { time, tables }, snapshot))
    }

    /// The client's cluster has every write that was acknowledged before the moment, and none that began after it.
    pub(super) async fn expect_rows(&self, world: &World, client: &Client) -> Outcome<Vec<Table>> {
        let (window, mut tables) = (Window { from: self.time, to: self.time }, Vec::new());
        for name in &self.tables {
            let (table, mut seen) = (client.table(name).await?, Seen::new());
            let (ids, values) = scan(&table, ScanOptions::default()).await?;
            add_rows(&mut seen, &ids, &values)
                .and_then(|()| world.model.borrow().resolve(name, window, None, Some(&seen)))
                .map_err(|error| {
                    Stop::wrong(name, format_args!("on the disks of {:.2?}, {error}", self.time))
                })?;
            world.comparisons.update(|count| count + 1);
            tables.push(table);
        }
        Ok(tables)
    }
}
