//! Packing: a checked push becomes messages, at most as large as a server takes.
//!
//! Invariants:
//! - a message has one section a table, at most [`PUSH_TABLES_MAX`] of them;
//! - a message has at most [`PUSH_BODY_BYTES_MAX`], unless a single row is longer, and removes at most [`REMOVED_BYTES_MAX`] of a table;
//! - every distinct id is in exactly one message; with how often it came, where its table counts that: rows that the policy
//!   leaves out did not come;
//! - a message is cut as if all its rows had keys, whether or not a section of it then has ids, which are shorter: no server sees
//!   ids before its cluster is of the version that knows them;
//! - nothing is packed of a push with a sum that its table refuses: each shard sees its own rows only, and the others would
//!   apply theirs.
//!
//! Not here: the sum of an id's rows (`row_sum`), its encoding (`row_encoder`).

use std::panic::resume_unwind;

use evershard_proto::key::key_of;
use evershard_proto::limits::{PUSH_BODY_BYTES_MAX, PUSH_TABLES_MAX};
use evershard_proto::push_body::{
    Encoding, HEADER_BYTES, KEY_BYTES, Operation, PushBodyBuilder, SECTION_BYTES,
};
use evershard_proto::v1::NonFinitePolicy;

use super::content::Content;
use super::id_order;
use super::row_encoder::RowEncoder;
use super::row_sum::sum_rows;
use crate::Error;
use crate::batch::{Batch, Part};
use crate::non_finite::Found;
use crate::residuals::Residuals;
use crate::routing_cache::RoutingTable;

/// Bytes of weights that a message removes of a table. It has no more than their names; but until they are flushed, removed rows take as
/// much of the servers' memory as others, and servers make room between two messages.
const REMOVED_BYTES_MAX: usize = 16 << 20;

/// From this size on, hashing a message while it is in the cache saves more than joining two checksums costs.
const HASHED_BYTES_MIN: usize = 64 << 10;

/// A message to be, and the ids in it.
#[derive(Debug)]
pub(super) struct Packed {
    pub(super) group: u64,
    pub(super) builder: PushBodyBuilder,
    pub(super) ids: Vec<u64>,
    /// It belongs to the second stage of its push.
    pub(super) is_held: bool,
    sections: usize,
}

impl Packed {
    fn new(group: u64, bytes: usize) -> Self {
        let builder = PushBodyBuilder::new(HEADER_BYTES + bytes);
        Packed { group, builder, ids: Vec::new(), is_held: false, sections: 0 }
    }

    fn add(
        &mut self,
        encoder: &mut RowEncoder<'_, '_>,
        batch: &Batch,
        mut part: Part,
        lr: Option<f32>,
    ) -> Result<(), Error> {
        let all_ids = encoder.content.ids;
        let id_of = |d: u32| all_ids[batch.first_row(d)];
        let has_ids = encoder.content.operation != Operation::Replace;
        let ids = if has_ids { id_order::in_order(&mut part.distinct, id_of) } else { None };
        fill(&mut self.builder, encoder, batch, (&part.distinct, ids.as_deref()), lr)?;
        self.ids.extend(part.distinct.iter().map(|d| id_of(*d)));
        self.sections += 1;
        if self.builder.len() >= HASHED_BYTES_MIN {
            self.builder.hash_sections();
        }
        Ok(())
    }

    fn takes(&self, group: u64, table: u32, bytes: usize) -> bool {
        self.group == group
            && self.sections < PUSH_TABLES_MAX
            && self.builder.len() + bytes <= PUSH_BODY_BYTES_MAX
            && !self.builder.has_table(table)
    }
}

/// Lays out the messages of a push, in the order to send them, and counts its distinct rows. Sections of several tables share
/// a message while they fit. `found` is what is not finite and reaches no server: what is refused, left out or clipped here.
///
/// # Errors
/// [`Error::Refused`] with NON_FINITE when finite rows of an id add up to more than a float holds, and the table's policy is to
/// reject.
pub(super) fn pack(
    contents: &[Content<'_>],
    routing: &RoutingTable,
    lr: Option<f32>,
    residuals: &mut Residuals,
    found: &mut Found,
) -> Result<(Vec<Packed>, usize), Error> {
    let mut left_out = Vec::new();
    let mut messages: Vec<Packed> = Vec::new();
    let mut rows = 0;
    // Growing a message table by table would copy it several times.
    let total: usize = contents.iter().map(|content| content.ids.len() * row_bytes(content)).sum();
    let share = if contents.len() > 1 {
        (total / routing.shards.len().max(1) * 9 / 8).min(PUSH_BODY_BYTES_MAX)
    } else {
        0
    };
    for content in contents.iter().filter(|c| !c.ids.is_empty()) {
        let batch = Batch::new(content.table, content.ids);
        rows += batch.len();
        for (part, is_held) in by_stage(content, &batch, split(content, &batch, routing)) {
            let bytes = section_bytes(content, &part);
            let open = messages
                .iter()
                .position(|m| m.is_held == is_held && m.takes(part.group, content.table, bytes));
            let at = open.unwrap_or_else(|| {
                messages.push(Packed { is_held, ..Packed::new(part.group, bytes.max(share)) });
                messages.len() - 1
            });
            let mut encoder = RowEncoder { content, residuals, left_out: &mut left_out, found: &mut *found };
            messages[at].add(&mut encoder, &batch, part, lr)?;
        }
    }
    // Nothing can be refused here any more.
    for content in contents
        .iter()
        .filter(|c| matches!(c.operation, Operation::Set | Operation::Replace | Operation::Remove))
    {
        content.ids.iter().for_each(|id| residuals.forget(content.table, *id));
    }
    for ((table, id), values) in left_out {
        residuals.put(table, id, values);
    }
    Ok((messages, rows))
}

/// Packs the two halves of a push on a thread each. It must be certain to succeed, and must not touch residuals.
pub(super) fn pack_in_halves(
    contents: &[Content<'_>],
    routing: &RoutingTable,
    reports: impl Fn(Found),
) -> Result<(Vec<Packed>, usize), Error> {
    let pack_half = |half: &[Content<'_>]| {
        let mut found = Found::default();
        pack(half, routing, None, &mut Residuals::new(0), &mut found).map(|packed| (packed, found))
    };
    let mut left = contents.iter().map(|content| content.values.len()).sum::<usize>() / 2;
    let fits =
        |content: &&Content<'_>| left.checked_sub(content.values.len()).map(|rest| left = rest).is_some();
    let (first, second) = contents.split_at(contents.iter().take_while(fits).count().max(1));
    let halves = std::thread::scope(|scope| {
        let helper = std::thread::Builder::new().spawn_scoped(scope, || pack_half(first));
        let own = pack_half(second);
        [
            helper.map_or_else(
                |_| pack_half(first),
                |helper| helper.join().unwrap_or_else(|panic| resume_unwind(panic)),
            ),
            own,
        ]
    });
    let (mut messages, mut rows) = (Vec::new(), 0);
    for half in halves {
        let ((packed, count), found) = half?;
        messages.extend(packed);
        rows += count;
        reports(found);
    }
    Ok((messages, rows))
}

/// Packs one part as a message of its own. Not for int8, whose residuals it does not keep.
pub(super) fn pack_part(
    content: &Content<'_>,
    batch: &Batch,
    part: Part,
    lr: Option<f32>,
    found: &mut Found,
) -> Result<Packed, Error> {
    let mut message = Packed::new(part.group, section_bytes(content, &part));
    let mut encoder = RowEncoder { content, residuals: &Residuals::new(0), left_out: &mut Vec::new(), found };
    message.add(&mut encoder, batch, part, lr)?;
    Ok(message)
}

/// Splits a batch into parts that each fit a message. The parts of a shard are adjacent.
pub(super) fn split(content: &Content<'_>, batch: &Batch, routing: &RoutingTable) -> Vec<Part> {
    let room = PUSH_BODY_BYTES_MAX - HEADER_BYTES - SECTION_BYTES;
    let room = match content.operation {
        Operation::Remove => room.min(REMOVED_BYTES_MAX / (content.dim * 4).max(1) * KEY_BYTES),
        _ => room,
    };
    batch.split(routing, row_bytes(content), room)
}

/// Divides each part into its urgent rows and those that are held back.
fn by_stage(content: &Content<'_>, batch: &Batch, parts: Vec<Part>) -> Vec<(Part, bool)> {
    let Some(urgent) = content.urgent else { return parts.into_iter().map(|part| (part, false)).collect() };
    let mut is_held = vec![true; batch.len()];
    for distinct in urgent.iter().filter_map(|id| batch.find(key_of(content.table, *id))) {
        is_held[distinct as usize] = false;
    }
    let divide = |Part { group, distinct }| {
        let (held, first) = distinct.into_iter().partition(|distinct| is_held[*distinct as usize]);
        [(Part { group, distinct: first }, false), (Part { group, distinct: held }, true)]
    };
    parts.into_iter().flat_map(divide).filter(|(part, _)| !part.distinct.is_empty()).collect()
}

fn row_bytes(content: &Content<'_>) -> usize {
    let values = if content.operation.has_values() { content.encoding.row_bytes(content.dim) } else { 0 };
    KEY_BYTES + values + if is_counted(content) { 4 } else { 0 }
}

fn section_bytes(content: &Content<'_>, part: &Part) -> usize {
    SECTION_BYTES + part.distinct.len() * row_bytes(content)
}

fn fill(
    builder: &mut PushBodyBuilder,
    encoder: &mut RowEncoder<'_, '_>,
    batch: &Batch,
    (distinct, ids): (&[u32], Option<&[u64]>),
    lr: Option<f32>,
) -> Result<(), Error> {
    let content = encoder.content;
    let (table, operation, dim, encoding) = (content.table, content.operation, content.dim, content.encoding);
    let lr = content.rate.or(lr);
    let mut came: Vec<u32> = Vec::new();
    if is_counted(content) {
        came.extend(distinct.iter().map(|d| occurrences(content, batch, *d)));
    }
    let payload = if let Some(ids) = ids {
        builder.id_section(table, (operation, encoding), (dim as u32, lr), ids, &came)
    } else {
        let keys: Vec<u64> = distinct.iter().map(|d| batch.key(*d)).collect();
        if is_counted(content) {
            builder.counted_section(table, encoding, dim as u32, lr, &keys, &came)
        } else {
            builder.section(table, operation, encoding, dim as u32, lr, &keys)
        }
    };
    if !content.operation.has_values() {
        return Ok(());
    }
    if encoding == Encoding::F32 {
        let places = payload.chunks_exact_mut(dim * 4);
        return distinct
            .iter()
            .zip(places)
            .try_for_each(|(d, place)| sum_rows(content, batch, *d, place, encoder.found).map(drop));
    }
    let (mut sum, mut values) = (vec![0; dim * 4], vec![0.0; dim]);
    for (d, place) in distinct.iter().zip(payload.chunks_exact_mut(encoding.row_bytes(dim))) {
        let is_counted = sum_rows(content, batch, *d, &mut sum, encoder.found)?;
        let id = content.ids[batch.first_row(*d)];
        encoder.encode((id, is_counted), &sum, &mut values, place)?;
    }
    Ok(())
}

fn is_counted(content: &Content<'_>) -> bool {
    content.counts && content.operation == Operation::Gradient
}

/// How many rows of a distinct id are in its sum. Of one that the servers leave out whole it does not matter.
fn occurrences(content: &Content<'_>, batch: &Batch, d: u32) -> u32 {
    let dim = content.dim;
    let is_left_out = |row: &usize| {
        content.non_finite == NonFinitePolicy::SkipRow
            && content.values[row * dim..(row + 1) * dim].iter().any(|value| !value.is_finite())
    };
    let times = |row: usize| content.times.map_or(1, |times| times[row]);
    batch.rows(d).filter(|row| !is_left_out(row)).map(times).fold(0, u32::saturating_add).max(1)
}

#[cfg(test)]
mod tests;
