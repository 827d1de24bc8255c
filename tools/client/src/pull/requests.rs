//! Sends the pieces of a pull: those for one node in one request, and alone after any failure.

use std::collections::BTreeMap;
use std::time::Instant;

use evershard_proto::limits::{PULL_REPLY_BYTES_MAX, PULL_SECTIONS_MAX, PULL_SHARDS_MAX};
use evershard_proto::v1::exchange_reply::Reply;
use evershard_proto::v1::exchange_request::Request;
use evershard_proto::v1::{PullAfterStepRequest, PullManyRequest, ShardPull};
use futures_util::future::try_join_all;

use super::AfterStep;
use super::piece::{Answer, Marking, Piece};
use crate::Error;
use crate::context::Inner;
use crate::group_call::{GroupCall, To};
use crate::replica_call::{AskedTerms, ReadTerms, ReplicaCall};

const OPERATION: &str = "pull from";

/// The pieces of one request.
#[derive(Debug, Default)]
pub(super) struct Bundle {
    /// Of the node that is believed to lead their shards.
    address: String,
    pieces: Vec<Piece>,
    bytes: usize,
    sections: usize,
}

impl Bundle {
    pub(super) fn alone(piece: Piece) -> Self {
        Bundle { pieces: vec![piece], ..Bundle::default() }
    }

    /// Puts the pieces of each leader into as few requests as the limits allow.
    pub(super) fn by_leader(pieces: Vec<Piece>, leader_of: impl Fn(u64) -> Option<String>) -> Vec<Bundle> {
        let (mut open, mut bundles) = (BTreeMap::<String, Bundle>::new(), Vec::new());
        for piece in pieces {
            let Some(address) = leader_of(piece.group) else {
                bundles.push(Bundle::alone(piece));
                continue;
            };
            let bundle = open.entry(address.clone()).or_default();
            if bundle.pieces.len() == PULL_SHARDS_MAX
                || bundle.bytes + piece.bytes > PULL_REPLY_BYTES_MAX
                || bundle.sections + piece.sections.len() > PULL_SECTIONS_MAX
            {
                bundles.push(std::mem::take(bundle));
            }
            bundle.address = address;
            bundle.bytes += piece.bytes;
            bundle.sections += piece.sections.len();
            bundle.pieces.push(piece);
        }
        bundles.extend(open.into_values());
        bundles
    }
}

/// What the requests of one pull have in common.
#[derive(Debug, Clone, Copy)]
pub(super) struct Asking<'a> {
    pub(super) inner: &'a Inner,
    pub(super) terms: ReadTerms,
    pub(super) marking: Marking,
    pub(super) deadline: Instant,
    pub(super) after_step: AfterStep,
}

impl Asking<'_> {
    fn request(self, shards: Vec<ShardPull>) -> Request {
        match self.after_step {
            Some((worker, step)) => {
                Request::PullAfterStep(PullAfterStepRequest { worker: Some(worker), step, shards })
            }
            None => Request::PullMany(PullManyRequest { shards }),
        }
    }

    /// Returns when every piece has its answer, or one cannot get any.
    pub(super) async fn ask(self, bundle: Bundle) -> Result<Vec<(Piece, Answer)>, Error> {
        let Bundle { address, pieces, .. } = bundle;
        let is_shared = pieces.len() > 1;
        let mut answers = if is_shared { self.ask_node(&address, &pieces).await } else { Vec::new() };
        answers.resize_with(pieces.len(), || None);
        let (mut answered, mut alone) = (Vec::with_capacity(pieces.len()), Vec::new());
        for (piece, answer) in pieces.into_iter().zip(answers) {
            match answer {
                Some(answer) => answered.push((piece, answer)),
                None => alone.push(self.ask_shard(piece)),
            }
        }
        if is_shared && !alone.is_empty() {
            self.inner.stats.retried();
        }
        answered.extend(try_join_all(alone).await?);
        Ok(answered)
    }

    /// One attempt. Errors are left to the retries of single pieces, which also learn of new leaders.
    async fn ask_node(self, address: &str, pieces: &[Piece]) -> Vec<Option<Answer>> {
        let Asking { inner, terms, marking, deadline, .. } = self;
        let request =
            |piece: &Piece| ShardPull { consistency: terms.consistency.into(), ..piece.request(marking) };
        let request = self.request(pieces.iter().map(request).collect());
        let call = GroupCall { operation: OPERATION, group: pieces[0].group, to: To::Leader, deadline };
        // If the node hangs, the retries need time too.
        let within =
            inner.options.attempt_timeout.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let Ok(Reply::PullMany(reply)) = call.attempt(inner, address, request, within).await else {
            return Vec::new();
        };
        let answers = pieces.iter().zip(reply.shards);
        answers
            .map(|(piece, rows)| rows.error.is_none().then(|| piece.check(rows, marking).ok()).flatten())
            .collect()
    }

    async fn ask_shard(self, piece: Piece) -> Result<(Piece, Answer), Error> {
        let Asking { inner, terms, marking, deadline, .. } = self;
        let request = |asked: AskedTerms| {
            let AskedTerms { consistency, max_staleness_ms, min_index } = asked;
            let shard = ShardPull { consistency, max_staleness_ms, min_index, ..piece.request(marking) };
            self.request(vec![shard])
        };
        let take = |reply| match reply {
            Reply::PullMany(mut reply) if reply.shards.len() == 1 => {
                piece.check(reply.shards.remove(0), marking)
            }
            _ => Err("the reply does not match the request".into()),
        };
        let call = ReplicaCall { operation: OPERATION, group: piece.group, terms, deadline };
        let answer = call.ask(inner, request, take).await?;
        Ok((piece, answer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Batch;
    use crate::pull::piece::{Cutter, Section};
    use crate::routing_cache::table_for_tests;

    fn requests(shards: u64, tables: usize, ids: u64, nodes: u64) -> Vec<Bundle> {
        let routing = table_for_tests(shards);
        let mut cutter = Cutter::new(&routing, true);
        for position in 0..tables {
            let section = Section { position, table: position as u32, dim: 16, count: 0, newer_than: 0 };
            cutter.add(&Batch::new(section.table, &Vec::from_iter(0..ids)), |_| section);
        }
        Bundle::by_leader(cutter.finish(), |group| Some((group % nodes).to_string()))
    }

    #[test]
    fn a_node_gets_one_request_unless_that_would_pass_a_limit() {
        assert_eq!(requests(128, 200, 300, 32).len(), 32);
        for bundles in [requests(600, 1, 5000, 1), requests(2, 1, 50_000, 1), requests(200, 600, 30, 1)] {
            assert!(bundles.len() > 1);
            for Bundle { pieces, bytes, sections, .. } in bundles {
                assert!((1..=PULL_SHARDS_MAX).contains(&pieces.len()));
                assert!(bytes <= PULL_REPLY_BYTES_MAX && sections <= PULL_SECTIONS_MAX);
            }
        }
    }
}
