//! Asks each shard how far its log has grown. If it has not, copies of rows are current, and their keys need not be sent.

use std::collections::BTreeMap;

use evershard_proto::key::id_of;
use evershard_proto::v1::StepIdentity;

use crate::pull::{PullOptions, Wanted, pull_each};
use crate::{Error, Table};

/// For the Python package; not a stable interface.
#[derive(Debug, Default)]
pub struct LogEnds {
    pub(crate) recovery_epoch: u64,
    /// By group: the last applied entry.
    pub(crate) last: BTreeMap<u64, u64>,
    pub(crate) step: Option<StepIdentity>,
    /// By group: the last entry that may not belong to `step`.
    pub(crate) last_outside_step: BTreeMap<u64, u64>,
}

impl LogEnds {
    /// Each shard reports its log index with one row of `table`.
    ///
    /// # Errors
    /// As [`Table::pull`].
    pub async fn of(table: &Table, step: Option<StepIdentity>) -> Result<Self, Error> {
        let inner = &table.bound.inner;
        let routing = inner.routing.table(inner.deadline()).await?;
        let recovery_epoch = inner.routing.recovery_epoch();
        let ids = Vec::from_iter(routing.shards.iter().map(|shard| id_of(table.number(), shard.range_start)));
        let all = Wanted::all((table.number(), table.name()), table.dim(), &ids);
        let wanted = [Wanted { counted_step: step, ..all }];
        let pulled = pull_each(inner, &wanted, PullOptions::default(), |_, _, _| {}).await?;
        if inner.routing.recovery_epoch() != recovery_epoch {
            return Ok(LogEnds::default());
        }
        Ok(LogEnds {
            recovery_epoch,
            last: pulled.indexes,
            step,
            last_outside_step: pulled.last_outside_step,
        })
    }
}
