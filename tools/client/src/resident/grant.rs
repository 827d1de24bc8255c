//! The shards' replies to the taking of a hold, as bytes that other workers can get too. Each follows its shard's first key.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use evershard_proto::v1::{self, ErrorKind, HoldReply, TableDescription};
use evershard_schema::TableSchema;
use prost::Message;

use super::ages::Ages;
use super::table_rows::TableRows;
use crate::Error;

pub(super) fn of(replies: &[(u64, HoldReply)]) -> Bytes {
    let mut grant = Vec::new();
    for (first_key, reply) in replies {
        grant.put_u64_le(*first_key);
        grant.extend(reply.encode_length_delimited_to_vec());
    }
    grant.into()
}

/// The size of a span at which the first shard's share exceeds what that has memory for. Keys are spread evenly.
pub(super) fn span_bytes_max(replies: &[(u64, HoldReply)]) -> usize {
    let ends = replies.iter().skip(1).map(|(first_key, _)| u128::from(*first_key)).chain([1 << u64::BITS]);
    let of_shard = |((first_key, reply), end): (&(u64, HoldReply), u128)| {
        (u128::from(reply.span_bytes) << u64::BITS) / end.saturating_sub((*first_key).into()).max(1)
    };
    replies.iter().zip(ends).map(of_shard).min().and_then(|bytes| bytes.try_into().ok()).unwrap_or(usize::MAX)
}

/// The held tables that exist, without rows.
pub(super) fn tables_of(mut grant: &[u8]) -> Result<BTreeMap<u32, TableRows>, Error> {
    let mut found = BTreeMap::<u32, (Vec<TableSchema>, Ages)>::new();
    let mut shards = 0;
    while !grant.is_empty() {
        let first_key = grant.try_get_u64_le().ok();
        let reply = HoldReply::decode_length_delimited(&mut grant).ok();
        let (first_key, reply) =
            first_key.zip(reply).ok_or_else(|| Error::invalid("a hold's grant is damaged"))?;
        for held in &reply.tables {
            let schema = schema_of(held)?;
            let (schemas, ages) = found.entry(schema.number()).or_default();
            schemas.push(schema);
            ages.push(first_key, held);
        }
        shards += 1;
    }
    // A table that is being dropped is on some shards only, and a changed definition may not be on all yet.
    let whole = found.into_iter().filter(|(_, (schemas, _))| schemas.len() == shards);
    let newest = |(number, (schemas, ages)): (u32, (Vec<TableSchema>, Ages))| {
        Some((number, TableRows::new(schemas.into_iter().max_by_key(TableSchema::version)?, ages)))
    };
    Ok(whole.filter_map(newest).collect())
}

fn schema_of(held: &v1::HeldTable) -> Result<TableSchema, Error> {
    let unreadable =
        |what: String| Error::refused(ErrorKind::Internal, format!("a held table's definition: {what}"));
    let description =
        TableDescription::decode(held.description.clone()).map_err(|error| unreadable(error.to_string()))?;
    let schema =
        TableSchema::from_description(&description).map_err(|error| unreadable(error.to_string()))?;
    Ok(schema.ordered(held.is_ordered))
}
