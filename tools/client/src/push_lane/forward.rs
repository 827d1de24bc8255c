//! Cuts a message for a split group into one for each of its successors.

use std::time::Instant;

use evershard_proto::key::id_of;
use evershard_proto::push_body::PushBody;
use evershard_proto::v1::ErrorKind;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::{MessageContent, Settled, Submission};
use crate::Refusal;
use crate::routing_cache::Successors;

/// Pieces to submit, in order, with their groups.
pub(super) type Forwarded = Vec<(u64, Submission)>;

/// Appends the pieces of `body` to `forwarded`, and returns what settles the original. The pieces share its permit.
/// They read nothing back: the caller then pulls the rows separately.
pub(super) fn cut(
    body: &[u8],
    successors: &Successors,
    deadline: Instant,
    mut permit: Option<OwnedSemaphorePermit>,
    forwarded: &mut Forwarded,
) -> Settled {
    let body = match PushBody::parse(body) {
        Ok(body) => body,
        Err(error) => {
            return Settled::Refused(Refusal { kind: ErrorKind::Invalid, message: error.to_string() });
        }
    };
    let mut pieces = Vec::new();
    for (group, keys) in successors.iter() {
        let builder = body.rows_in(keys);
        if builder.is_empty() {
            continue;
        }
        let mut ids = Vec::new();
        for section in body.sections() {
            ids.extend(section.keys().filter(|key| keys.contains(key)).map(|key| id_of(section.table, key)));
        }
        let permit = permit.as_mut().and_then(|whole| whole.split(builder.len().min(whole.num_permits())));
        let content = MessageContent { builder, clock: body.clock, rows: ids.len() as u64, read_back: None };
        let (done, settles) = oneshot::channel();
        forwarded.push((*group, Submission { content, deadline, done, permit }));
        pieces.push((*group, ids, settles));
    }
    Settled::Split(pieces)
}

impl Submission {
    /// Replaces the submission by its pieces.
    pub(super) fn forward(self, successors: &Successors, forwarded: &mut Forwarded) {
        let body = self.content.builder.finish(0, 0, self.content.clock);
        // The pieces are sent even if nobody waits for them.
        let _ = self.done.send(cut(&body, successors, self.deadline, self.permit, forwarded));
    }
}
