//! A push that returns the updated rows in the same round trip.
//!
//! Each message carries a pull of its own ids. Rows that do not come back with the acknowledgement (after a retry, or
//! from an older server) are pulled separately, which gives the same guarantee. The rows *before* a push could not be
//! recovered that way, so `Table::push_pull` reads them first.

use std::sync::Arc;

use evershard_proto::key::key_of;
use evershard_proto::v1::{PullReply, PullRequest};
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use super::{Content, PushHandle, PushOptions, PushReceipt, check_whole, pack_checked, send};
use crate::batch::{Batch, get_row};
use crate::context::Inner;
use crate::pull::{self, PullOptions, Wanted};
use crate::push_lane::ReadBack;
use crate::{Error, PartialPush};

/// Pushes `content` and writes the updated rows to `out`.
pub(crate) fn push_and_read<'a>(
    inner: &'a Arc<Inner>,
    content: Content<'a>,
    options: PushOptions,
    out: &'a mut [f32],
) -> BoxFuture<'a, Result<PushReceipt, Error>> {
    Box::pin(async move {
        let Content { table, dim, ids, .. } = content;
        let deadline = inner.deadline();
        pull::check_output(ids, dim, out)?;
        let writer = inner.writer(std::iter::once(content.name)).await;
        let mut handle = PushHandle::new(inner.clone(), &writer);
        let inner = &writer.inner.clone();
        check_whole(inner, &[content], options).await?;
        let mut replies = Vec::new();
        for message in pack_checked(inner, &[content], options, deadline).await?.0 {
            let keys: Vec<u64> = message.ids.iter().map(|id| key_of(table, *id)).collect();
            let bytes = keys.iter().flat_map(|key| key.to_le_bytes()).collect();
            let request = PullRequest {
                group: message.group,
                table,
                keys: bytes,
                accepts_half: true,
                ..PullRequest::default()
            };
            let (rows, reply) = oneshot::channel();
            replies.push((keys, reply));
            send(
                inner,
                &mut handle,
                message,
                options.clock,
                Some(Box::new(ReadBack { request, rows })),
                deadline,
            )
            .await?;
        }
        drop(writer);
        let batch = Batch::new(table, ids);
        let receipt = handle.wait().await?;
        if replies
            .iter_mut()
            .all(|(keys, reply)| reply.try_recv().is_ok_and(|reply| scatter(&batch, keys, &reply, dim, out)))
        {
            inner.stats.pulled(ids.len() as u64);
            return Ok(receipt);
        }
        match pull::pull(inner, Wanted::all((table, content.name), dim, ids), PullOptions::default(), out)
            .await
        {
            Ok(_) => Ok(receipt),
            // Any other error would invite the caller to push again.
            Err(error) => Err(Error::PartialPush(Box::new(PartialPush {
                applied: (0..batch.len() as u32).map(|distinct| ids[batch.first_row(distinct)]).collect(),
                refused: Vec::new(),
                unknown: Vec::new(),
                unsent: Vec::new(),
                cause: format!("the push was applied, but reading the updated rows failed: {error}"),
                kind: None,
                retry: None,
            }))),
        }
    })
}

/// Copies each row of a reply to every position of its id. Returns false if the reply is corrupt.
fn scatter(batch: &Batch, keys: &[u64], reply: &PullReply, dim: usize, out: &mut [f32]) -> bool {
    let Ok(rows) = pull::checked_rows(reply, keys.len(), dim) else { return false };
    for (key, row) in keys.iter().zip(rows.chunks_exact(dim * 4)) {
        let Some(distinct) = batch.find(*key) else { return false };
        batch.rows(distinct).for_each(|at| get_row(&mut out[at * dim..][..dim], row));
    }
    true
}
