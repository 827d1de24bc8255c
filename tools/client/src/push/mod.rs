//! Pushing: a batch becomes messages, messages become an outcome.
//!
//! Invariants:
//! - repetitions of an id are summed in order of appearance (set: the last one counts), so an optimizer runs once per id;
//! - messages of one shard are handed over in the order of the calls;
//! - handing over ends at the push's deadline: what found no room until then is unsent, and kept for a retry.
//!
//! `content.rs` is what a caller gives, checked; `packing.rs` makes messages of it, with the rows of an id as `row_sum.rs` adds
//! them and `row_encoder.rs` encodes the sum, in the bytes of `encode.rs`; what that left out is in `crate::residuals`; `id_order.rs`
//! says which rows are named by ids; `handle.rs` waits for what becomes of messages; this file begins a push.

mod content;
mod encode;
mod handle;
mod id_order;
mod packing;
mod read_back;
mod row_encoder;
mod row_sum;

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use content::check;
pub(crate) use content::{Content, STREAM_BYTES_MIN};
use evershard_proto::push_body::{Encoding, PushBodyBuilder};
use evershard_proto::stream::BATCH_BYTES;
use evershard_proto::v1::ErrorKind;
pub use handle::PushHandle;
pub(crate) use read_back::push_and_read;

use crate::Error;
use crate::batch::{Batch, Part};
use crate::context::Inner;
use crate::non_finite::Found;
use crate::push_lane::{MessageContent, ReadBack, Settled, Submission, Unsent};
use crate::residuals::Residuals;
use crate::routing_cache::RoutingTable;

/// A worker waits for its step's push, so from this size on a second thread packs half of it.
const HALVED_BYTES_MIN: usize = 1 << 20;

/// Options for a push, such as [`crate::Table::push_with`].
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PushOptions {
    /// Learning rate for this push only.
    pub lr: Option<f32>,
    /// The encoding of the gradients on the wire and in the log. Defaults to [`crate::Table::encoding`].
    pub encoding: Option<Encoding>,
    /// The training step, which learning rate schedules and eviction rules use. Defaults to 0.
    pub clock: u64,
}

/// A summary of a fully acknowledged push.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PushReceipt {
    /// The number of messages that the push was split into.
    pub messages: usize,
    /// The number of distinct rows in the push.
    pub rows: usize,
}

/// Begins a push of several tables: sections of one message a shard where they fit.
pub(crate) async fn begin(
    inner: &Arc<Inner>,
    contents: &[Content<'_>],
    options: PushOptions,
) -> Result<PushHandle, Error> {
    begin_all(inner, &[(contents.to_vec(), options)]).await
}

/// The same of several groups, each with options of its own. Whatever packing may refuse is packed before anything is sent, and one handle tells of all of
/// them: what is refused as a whole has changed nothing, and a retry is one of the whole push.
pub(crate) fn begin_all<'a>(
    inner: &'a Arc<Inner>,
    groups: &'a [(Vec<Content<'_>>, PushOptions)],
) -> BoxFuture<'a, Result<PushHandle, Error>> {
    Box::pin(async move {
        let names =
            Vec::from_iter(groups.iter().flat_map(|(contents, _)| contents).map(|content| content.name));
        let writer = inner.writer(names.into_iter()).await;
        let mut handle = PushHandle::new(inner.clone(), &writer);
        let inner = &writer.inner;
        let deadline = inner.deadline();
        let mut is_safe = true;
        // Before any is packed: that changes what encodings left out of earlier pushes.
        for (contents, options) in groups {
            is_safe &= check_whole(inner, contents, *options).await?;
        }
        let (mut packed, mut streamed) = (Vec::new(), Vec::new());
        for (at, (contents, options)) in groups.iter().enumerate() {
            // A later group may name the same table, and must not overtake this one.
            let is_last = at + 1 == groups.len();
            let streams = |content: &&Content<'_>| {
                let least = if contents.len() == 1 { BATCH_BYTES } else { STREAM_BYTES_MIN };
                is_safe
                    && is_last
                    && content.urgent.is_none()
                    && content.encoding != Encoding::Int8
                    && size_of_val(content.values) >= least
            };
            let (later, now): (Vec<Content<'_>>, Vec<_>) = contents.iter().partition(streams);
            let (messages, _) = pack_checked(inner, &now, *options, deadline).await?;
            packed.extend(messages.into_iter().map(|message| (message, options.clock)));
            for content in later {
                let routing = inner.routing.table(deadline).await?;
                routing.check_table(content.table, content.name)?;
                streamed.push((content, *options, routing));
            }
        }
        for (message, clock) in packed {
            send(inner, &mut handle, message, clock, None, deadline).await?;
        }
        for (content, options, routing) in streamed {
            stream(inner, &mut handle, &content, options, &routing, deadline).await?;
        }
        Ok(handle)
    })
}

/// Sends each message as soon as it is packed, so that the servers work while the rest is packed.
async fn stream(
    inner: &Inner,
    handle: &mut PushHandle,
    content: &Content<'_>,
    options: PushOptions,
    routing: &RoutingTable,
    deadline: Instant,
) -> Result<(), Error> {
    if content.operation.overwrites() {
        let mut residuals = inner.residuals.lock();
        content.ids.iter().for_each(|id| residuals.forget(content.table, *id));
    }
    let batch = Batch::new(content.table, content.ids);
    // Shards take turns, and those of one node are adjacent so that they share a frame.
    let mut parts: Vec<((usize, Option<String>), Part)> = Vec::new();
    for part in packing::split(content, &batch, routing) {
        let turn =
            parts.last().filter(|(_, last)| last.group == part.group).map_or(0, |((turn, _), _)| turn + 1);
        parts.push(((turn, inner.routing.leader(part.group)), part));
    }
    parts.sort_by(|a, b| a.0.cmp(&b.0));
    let (mut found, mut unsent_bytes, mut last_node) = (Found::default(), 0, None);
    for ((_, node), part) in parts {
        if unsent_bytes >= BATCH_BYTES || (unsent_bytes > 0 && node != last_node) {
            // The connection's tasks may share this thread.
            tokio::task::yield_now().await;
            unsent_bytes = 0;
        }
        let message = packing::pack_part(content, &batch, part, options.lr, &mut found)?;
        (unsent_bytes, last_node) = (unsent_bytes + message.builder.len(), node);
        send(inner, handle, message, options.clock, None, deadline).await?;
    }
    inner.reports.tell(found);
    Ok(())
}

/// Submits a message as part of the push that `handle` tracks.
async fn send(
    inner: &Inner,
    handle: &mut PushHandle,
    message: packing::Packed,
    clock: u64,
    read_back: Option<Box<ReadBack>>,
    deadline: Instant,
) -> Result<(), Error> {
    handle.receipt.messages += 1;
    handle.receipt.rows += message.ids.len();
    let content =
        MessageContent { builder: message.builder, clock, rows: message.ids.len() as u64, read_back };
    if message.is_held {
        handle.hold(message.group, message.ids, content);
        return Ok(());
    }
    let settles = submit(inner, message.group, content, deadline).await?;
    handle.add(message.group, message.ids, settles);
    Ok(())
}

/// Refuses what cannot be meant, and tells the servers of values that are not finite if that is why: they never see them.
/// Returns whether packing is certain to succeed.
async fn check_whole(inner: &Inner, contents: &[Content<'_>], options: PushOptions) -> Result<bool, Error> {
    inner.check_not_restored()?;
    // A message has NaN where it has none, and the servers look at the others: here, so that nothing of the push is applied.
    if let Some(lr) = options.lr.filter(|lr| !(lr.is_finite() && *lr >= 0.0)) {
        let what = format!("push refused: learning rate {lr} must be finite and at least 0");
        return Err(Error::refused(ErrorKind::Invalid, what));
    }
    let mut found = Found::default();
    let checked = check(contents, &mut found);
    if checked.is_err() {
        inner.reports.tell_refusal(found).await;
    }
    checked
}

/// Packs a push that was checked, and tells the servers what is not finite of it and does not reach them.
async fn pack_checked(
    inner: &Inner,
    contents: &[Content<'_>],
    options: PushOptions,
    deadline: Instant,
) -> Result<(Vec<packing::Packed>, usize), Error> {
    if contents.iter().all(|c| c.ids.is_empty()) {
        return Ok((Vec::new(), 0));
    }
    let routing = inner.routing.table(deadline).await?;
    contents.iter().try_for_each(|content| routing.check_table(content.table, content.name))?;
    let mut found = Found::default();
    let packed = if contents.iter().any(Content::touches_residuals) {
        packing::pack(contents, &routing, options.lr, &mut inner.residuals.lock(), &mut found)
    } else {
        // Pushes of other threads are packed at the same time.
        packing::pack(contents, &routing, options.lr, &mut Residuals::new(0), &mut found)
    };
    match packed {
        Ok(packed) => {
            inner.reports.tell(found);
            Ok(packed)
        }
        Err(refused) => {
            inner.reports.tell_refusal(found).await;
            Err(refused)
        }
    }
}

/// Begins to clear a table: a message to every shard.
pub(crate) fn clear<'a>(
    inner: &'a Arc<Inner>,
    table: u32,
    name: &'a str,
) -> BoxFuture<'a, Result<PushHandle, Error>> {
    Box::pin(async move {
        let writer = inner.writer(std::iter::once(name)).await;
        let mut handle = PushHandle::new(inner.clone(), &writer);
        let inner = &writer.inner;
        let deadline = inner.deadline();
        let routing = inner.routing.table(deadline).await?;
        inner.check_not_restored()?;
        routing.check_table(table, name)?;
        handle.receipt = PushReceipt { messages: routing.shards.len(), rows: 0 };
        inner.residuals.lock().forget_table(table);
        for shard in &routing.shards {
            let mut builder = PushBodyBuilder::new(0);
            builder.clear(table);
            let content = MessageContent { builder, clock: 0, rows: 0, read_back: None };
            let settles = submit(inner, shard.group, content, deadline).await?;
            handle.add(shard.group, Vec::new(), settles);
        }
        Ok(handle)
    })
}

/// Packs a push for a step that is summed: a message and its group each, in the order to send them.
///
/// # Errors
/// As a push that is refused before it is sent.
pub(crate) async fn pack_for_step(
    inner: &Arc<Inner>,
    contents: &[Content<'_>],
    options: PushOptions,
) -> Result<(Vec<(u64, PushBodyBuilder)>, PushReceipt), Error> {
    let deadline = inner.deadline();
    let is_safe = check_whole(inner, contents, options).await?;
    let bytes: usize = contents.iter().map(|content| size_of_val(content.values)).sum();
    let pieces: Vec<_> = contents.iter().flat_map(|content| content.pieces()).collect();
    let is_divisible = pieces.len() > 1 && !contents.iter().any(Content::touches_residuals);
    let (messages, rows) = if is_safe && is_divisible && bytes >= HALVED_BYTES_MIN {
        let routing = inner.routing.table(deadline).await?;
        contents.iter().try_for_each(|content| routing.check_table(content.table, content.name))?;
        packing::pack_in_halves(&pieces, &routing, |found| inner.reports.tell(found))?
    } else {
        pack_checked(inner, contents, options, deadline).await?
    };
    let receipt = PushReceipt { messages: messages.len(), rows };
    Ok((messages.into_iter().map(|message| (message.group, message.builder)).collect(), receipt))
}

/// Hands a message to its group's lane, as soon as there is room for its bytes.
async fn submit(
    inner: &Inner,
    group: u64,
    content: MessageContent,
    deadline: Instant,
) -> Result<oneshot::Receiver<Settled>, Error> {
    let (done, settles) = oneshot::channel();
    let bytes = content.builder.len().min(inner.options.push_bytes_in_flight) as u32;
    match inner.channels.pushes.await_room((&inner.push_bytes, bytes), deadline, inner.options.deadline).await
    {
        Some((permit, deadline)) => {
            inner.lanes.submit(group, Submission { content, deadline, done, permit: Some(permit) }).await;
        }
        None if inner.push_bytes.is_closed() => return Err(Error::Closed),
        None => {
            let why = format!(
                "{} bytes of earlier pushes were not acknowledged until the deadline, and no more are sent",
                inner.options.push_bytes_in_flight
            );
            // The receiver is at hand.
            let _ = done.send(Settled::Unsent(Unsent { content, why }));
        }
    }
    Ok(settles)
}
