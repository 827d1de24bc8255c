//! Tells every shard that a step has trained a table whose rules count steps, so that its rows expire at the same step on all.

use evershard_proto::limits::PUSH_TABLES_MAX;
use evershard_proto::push_body::{Encoding, Operation, PushBodyBuilder};

use crate::Error;
use crate::context::Inner;
use crate::parts::Prepared;

/// Messages by group, with an empty section of each such table among `parts`.
pub(crate) async fn of(inner: &Inner, parts: &[Prepared<'_>]) -> Result<Vec<(u64, PushBodyBuilder)>, Error> {
    let mut messages = Vec::new();
    for tables in Prepared::stepped_tables(parts).chunks(PUSH_TABLES_MAX) {
        let routing = inner.routing.table(inner.deadline()).await?;
        for shard in &routing.shards {
            let mut body = PushBodyBuilder::new(0);
            for (table, dim) in tables {
                body.section(*table, Operation::Gradient, Encoding::F32, *dim, None, &[]);
            }
            messages.push((shard.group, body));
        }
    }
    Ok(messages)
}
