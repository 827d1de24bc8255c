//! What a worker contributes to a step of a job that sums its steps: parts for every shard, kept until the step is over.
//!
//! A leader keeps parts in memory only, so they are sent again to whoever leads next; that is noticed when the step ends, by the
//! checksums of all parts.
//!
//! Invariants:
//! - parts of a shard are numbered from 1 on in the order of the pushes, so that the same pushes give the same sums;
//! - a push counts as a whole or not at all: one that a shard refuses, or that is not taken in time, is withdrawn everywhere;
//! - an empty contribution is told to every shard, too;
//! - parts for a split group are cut for its successors before any of those is told what there is.
//!
//! Not here: when a step ends (`worker`).

mod begun;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use evershard_proto::checksum;
use evershard_proto::push_body::{PushBody, PushBodyBuilder, checksum_of, renumbered};
use evershard_proto::v1::exchange_reply::Reply;
use evershard_proto::v1::exchange_request::Request;
use evershard_proto::v1::{
    AnnouncedParts, ArriveAtStepRequest, ContributeReply, ContributeRequest, FinishStepRequest, StepManifest,
    StepPublication, StepReply, StepRequest, WorkerIdentity,
};
use futures_util::future::BoxFuture;
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use self::begun::Begun;
use crate::context::Inner;
use crate::group_call::{GroupCall, To};
use crate::parts::Prepared;
use crate::push::{Content, PushOptions, pack_for_step};
use crate::rates::Rates;
use crate::routing_cache::{META_GROUP, RoutingCache, RoutingTable};
use crate::{Error, step_marks};

/// How long a leader is asked to wait until a step is applied.
const WAIT_MS: u32 = 500;

/// Of a worker's parts that are sent and unanswered.
const WINDOW_BYTES: usize = 32 << 20;

#[derive(Debug, Clone)]
struct Part {
    /// Of which push, to take it back.
    push: u64,
    body: Bytes,
}

#[derive(Debug, Default)]
struct Kept {
    step: u64,
    pushes: u64,
    /// The push that has the step's learning rates.
    rates: Option<u64>,
    sending_rates: Option<JoinHandle<()>>,
    /// By group, in the order of the pushes.
    parts: BTreeMap<u64, Vec<Part>>,
}

impl Kept {
    /// Gives every part its place and the step as they are now.
    fn renumber(&mut self) {
        for parts in self.parts.values_mut() {
            for (seq, part) in (1..).zip(parts) {
                part.body = renumbered(&part.body, seq, self.step);
            }
        }
    }

    /// Cuts the parts of split groups for their successors. Each key's rows stay in the order of the pushes.
    fn follow_splits(&mut self, routing: &RoutingCache) -> Result<(), Error> {
        while let Some((group, successors)) =
            self.parts.keys().find_map(|group| Some((*group, routing.splits.successors(*group)?)))
        {
            let mut pieces = Vec::new();
            for part in &self.parts[&group] {
                let body = PushBody::parse(&part.body).map_err(|error| Error::invalid(error.to_string()))?;
                let cut =
                    successors.iter().map(|(successor, keys)| (*successor, part.push, body.rows_in(keys)));
                pieces.extend(cut.filter(|(.., rows)| !rows.is_empty()));
            }
            self.parts.remove(&group);
            for (successor, push, rows) in pieces {
                let parts = self.parts.entry(successor).or_default();
                let at = parts.partition_point(|part| part.push <= push);
                parts.insert(at, Part { push, body: rows.finish(0, at as u64 + 1, self.step) });
                for (seq, later) in (1..).zip(parts).skip(at + 1) {
                    later.body = renumbered(&later.body, seq, self.step);
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, messages: impl IntoIterator<Item = (u64, PushBodyBuilder)>) -> u64 {
        self.pushes += 1;
        for (group, builder) in messages {
            let of_group = self.parts.entry(group).or_default();
            let body = builder.finish(0, of_group.len() as u64 + 1, self.step);
            of_group.push(Part { push: self.pushes, body });
        }
        self.pushes
    }

    fn withdraw(&mut self, push: u64) {
        self.parts.values_mut().for_each(|parts| parts.retain(|part| part.push != push));
        self.renumber();
    }

    /// The parts of one push, with their groups.
    fn of_push(&self, push: u64) -> Vec<(u64, Bytes)> {
        let mut found = Vec::new();
        for (group, parts) in &self.parts {
            let from = parts.partition_point(|part| part.push < push);
            let own = parts[from..].iter().take_while(|part| part.push == push);
            found.extend(own.map(|part| (*group, part.body.clone())));
        }
        found
    }
}

/// Whether a call to the shards of `table` failed because one of them was split since.
fn met_split(inner: &Inner, table: &RoutingTable, error: &Error) -> bool {
    error.is_gone() && table.shards.iter().any(|shard| inner.routing.splits.contains(shard.group))
}

/// How far a shard is with a step: the least first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Progress {
    /// It has not all that the step is made of.
    Collecting,
    /// It has all of it, and is applying it.
    UnderWay,
    /// Its state has the step.
    Applied,
}

/// Everything of one worker's step. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Contribution {
    worker: WorkerIdentity,
    kept: Arc<Mutex<Kept>>,
    window: Arc<Semaphore>,
}

impl Contribution {
    pub(crate) fn new(worker: WorkerIdentity, step: u64) -> Self {
        let window = Arc::new(Semaphore::new(WINDOW_BYTES));
        Contribution { worker, window, kept: Arc::new(Mutex::new(Kept { step, ..Kept::default() })) }
    }

    /// Keeps a push as part of the step. `contents` are those of `parts`.
    ///
    /// # Errors
    /// As a push that is refused before it is sent.
    pub(crate) fn begin<'a>(
        &'a self,
        inner: &'a Arc<Inner>,
        contents: &'a [Content<'_>],
        parts: &'a [Prepared<'_>],
        options: PushOptions,
    ) -> BoxFuture<'a, Result<Begun, Error>> {
        Box::pin(async move {
            let (mut messages, receipt) = pack_for_step(inner, contents, options).await?;
            messages.extend(step_marks::of(inner, parts).await?);
            let push = self.kept.lock().add(messages);
            Ok(Begun::new(self.clone(), push, receipt))
        })
    }

    /// Makes the records of a span the only parts of the step, and sends them. They stay if that fails.
    pub(crate) async fn begin_span(
        &self,
        inner: &Inner,
        parts: Vec<(u64, PushBodyBuilder)>,
    ) -> Result<(), Error> {
        let push = {
            let mut kept = self.kept.lock();
            *kept = Kept { step: kept.step, pushes: kept.pushes, ..Kept::default() };
            kept.add(parts)
        };
        self.send_push(inner, push).await.1
    }

    /// Gives every shard the step's learning rates, unless the step has some and they are not new. They are never withdrawn: a
    /// leader that has not taken them gets them when the step ends.
    pub(crate) async fn set_rates(
        &self,
        inner: &Arc<Inner>,
        rates: &Rates,
        are_new: bool,
    ) -> Result<(), Error> {
        let has_rates = self.kept.lock().rates.is_some();
        if (has_rates && !are_new) || (!has_rates && rates.is_empty()) {
            return Ok(());
        }
        let deadline = inner.deadline();
        let table = inner.routing.table(deadline).await?;
        let bodies = |group| rates.bodies().into_iter().map(move |body| (group, body));
        let mut kept = self.kept.lock();
        if let Some(earlier) = kept.rates {
            kept.withdraw(earlier);
        }
        let push = kept.add(table.shards.iter().flat_map(|shard| bodies(shard.group)));
        kept.rates = Some(push);
        let (own, parts, client) = (self.clone(), kept.of_push(push), Arc::clone(inner));
        let sending = async move {
            join_all(
                parts.into_iter().map(|(group, body)| own.send(&client, group, (body, false), deadline)),
            )
            .await;
        };
        kept.sending_rates = Some(inner.tasks.spawn(sending));
        Ok(())
    }

    /// Waits until the rates were sent, so that the end of the step does not overtake them.
    pub(crate) async fn settle_rates(&self) {
        let sending = self.kept.lock().sending_rates.take();
        if let Some(sending) = sending {
            // It ends by its deadline, or with the client.
            let _ = sending.await;
        }
    }

    /// What there is for each shard of `table`. `None` if other groups have parts, because the table is out of date.
    pub(crate) fn announcement(
        &self,
        routing: &RoutingCache,
        table: &RoutingTable,
    ) -> Option<Vec<AnnouncedParts>> {
        let mut kept = self.kept.lock();
        kept.follow_splits(routing).ok()?;
        let shards = Vec::from_iter(table.shards.iter().map(|shard| {
            let parts = kept.parts.get(&shard.group).map_or(&[][..], Vec::as_slice);
            let crc32 = checksum::of_list(parts.iter().map(|part| checksum_of(&part.body)));
            AnnouncedParts { group: shard.group, count: parts.len() as u32, crc32 }
        }));
        let listed: usize = shards.iter().map(|parts| parts.count as usize).sum();
        (listed == kept.parts.values().map(Vec::len).sum::<usize>()).then_some(shards)
    }

    /// A copy that stays at `step`, unless that is over.
    pub(crate) fn copy_at(&self, step: u64) -> Option<Self> {
        let kept = self.kept.lock();
        let copy =
            (kept.step == step).then(|| Kept { step, parts: kept.parts.clone(), ..Kept::default() })?;
        Some(Contribution { kept: Arc::new(Mutex::new(copy)), ..self.clone() })
    }

    /// True when no gradients are kept.
    pub(crate) fn is_empty(&self) -> bool {
        let kept = self.kept.lock();
        kept.parts.values().flatten().all(|part| Some(part.push) == kept.rates)
    }

    /// Another step: the same content for it, or nothing yet.
    pub(crate) fn move_to(&self, step: u64, with_content: bool) {
        let mut kept = self.kept.lock();
        kept.step = step;
        if !with_content {
            kept.parts.clear();
            kept.rates = None;
        }
        kept.renumber();
    }

    /// Has the meta leader end the step. Returns false if the worker must end it itself.
    pub(crate) async fn finish(&self, inner: &Inner, arrival: ArriveAtStepRequest) -> Result<bool, Error> {
        let (groups, checksums) = {
            let mut kept = self.kept.lock();
            kept.follow_splits(&inner.routing)?;
            kept.parts
                .iter()
                .flat_map(|(group, parts)| parts.iter().map(|part| (*group, checksum_of(&part.body))))
                .unzip()
        };
        // The reply must come before the attempt times out.
        let patience = u32::try_from(inner.options.attempt_timeout.as_millis() / 2).unwrap_or(u32::MAX);
        let arrival = Some(ArriveAtStepRequest { wait_ms: arrival.wait_ms.min(patience), ..arrival });
        let request = FinishStepRequest { arrival, manifest: Some(StepManifest { groups, checksums }) };
        loop {
            let deadline = inner.deadline();
            let call = GroupCall { operation: "end a step at", group: META_GROUP, to: To::Leader, deadline };
            let reply = call
                .ask(inner, Request::FinishStep(request.clone()), |reply| match reply {
                    Reply::FinishStep(reply) => Ok(reply),
                    _ => Err("the reply does not match the request".into()),
                })
                .await?;
            if let Some(table) = inner.routing.known() {
                // A known group that a newer one has replaced lacks the step: its followers must not answer bounded reads.
                let newest = reply.applied.keys().max();
                let is_stale = table.shards.iter().map(|shard| &shard.group).max() < newest;
                for shard in table.shards.iter().filter(|s| is_stale && !reply.applied.contains_key(&s.group))
                {
                    inner.routing.acked.note(shard.group, 0, 0);
                }
            }
            for (group, index) in reply.applied {
                inner.routing.acked.note(group, 0, index);
            }
            if !reply.waiting {
                return Ok(reply.done);
            }
        }
    }

    /// Sees to it that every shard has every part.
    ///
    /// # Errors
    /// What a shard refused; [`Error::Unavailable`].
    pub(crate) async fn deliver(&self, inner: &Arc<Inner>) -> Result<(), Error> {
        let deadline = inner.deadline();
        loop {
            let routing = self.shards(inner, deadline).await?;
            let groups = routing.shards.iter().map(|shard| self.tell(inner, shard.group, None, deadline));
            match try_join_all(groups).await {
                Err(error) if met_split(inner, &routing, &error) => {}
                // Nothing was meant for groups that a restore has replaced: those in their place are told.
                Err(error) if error.is_gone() && self.is_empty() && Instant::now() < deadline => {}
                delivered => return delivered.map(|_| ()),
            }
        }
    }

    /// Has every shard apply a published step, and waits a while for it. Answers how far the last of them is: one that is still collecting
    /// lacks parts of others.
    ///
    /// # Errors
    /// As [`Contribution::deliver`].
    pub(crate) async fn apply(
        &self,
        inner: &Arc<Inner>,
        publication: &StepPublication,
    ) -> Result<Progress, Error> {
        let deadline = inner.deadline();
        loop {
            let routing = self.shards(inner, deadline).await?;
            let told =
                routing.shards.iter().map(|shard| self.tell(inner, shard.group, Some(publication), deadline));
            match try_join_all(told).await {
                Err(error) if met_split(inner, &routing, &error) => {}
                told => return Ok(told?.into_iter().min().unwrap_or(Progress::Applied)),
            }
        }
    }

    /// The shards to tell, with the parts cut for them. If a later split moves the parts of one of them, `GroupCall`
    /// refuses to ask it.
    async fn shards(&self, inner: &Inner, deadline: Instant) -> Result<Arc<RoutingTable>, Error> {
        let table = inner.routing.table(deadline).await?;
        self.kept.lock().follow_splits(&inner.routing)?;
        Ok(table)
    }

    /// Tells a shard what there is, sends what it lacks, and says how far it is with the step.
    async fn tell(
        &self,
        inner: &Arc<Inner>,
        group: u64,
        publication: Option<&StepPublication>,
        mut deadline: Instant,
    ) -> Result<Progress, Error> {
        let mut is_first = true;
        loop {
            let (progress, lacking) = self.ask(inner, group, publication, deadline).await?;
            if progress == Progress::Applied || lacking.is_empty() {
                return Ok(progress);
            }
            let sent = lacking.into_iter().map(|body| self.send(inner, group, (body, true), deadline));
            try_join_all(sent).await?;
            if std::mem::take(&mut is_first) {
                deadline = inner.deadline();
            }
        }
    }

    /// Tells a shard what there is; answers how far it is with the step, and what it lacks of this worker.
    async fn ask(
        &self,
        inner: &Inner,
        group: u64,
        publication: Option<&StepPublication>,
        deadline: Instant,
    ) -> Result<(Progress, Vec<Bytes>), Error> {
        let (step, bodies) = {
            let kept = self.kept.lock();
            let of_group = kept.parts.get(&group);
            let bodies: Vec<Bytes> = of_group.into_iter().flatten().map(|part| part.body.clone()).collect();
            (kept.step, bodies)
        };
        let request = StepRequest {
            group,
            worker: Some(self.worker),
            step,
            parts: bodies.iter().map(|body| checksum_of(body)).collect(),
            publication: publication.cloned(),
            wait_ms: if publication.is_some() { WAIT_MS } else { 0 },
        };
        let call = GroupCall { operation: "end a step at", group, to: To::Leader, deadline };
        let StepReply { applied, missing, applied_index, under_way } = call
            .ask(inner, Request::Step(request), |reply| match reply {
                Reply::Step(reply) => Ok(reply),
                _ => Err("the reply does not match the request".into()),
            })
            .await?;
        let progress = match (applied, under_way) {
            (true, _) => Progress::Applied,
            (false, true) => Progress::UnderWay,
            (false, false) => Progress::Collecting,
        };
        if applied {
            inner.routing.acked.note(group, 0, applied_index);
        }
        Ok((progress, missing.iter().filter_map(|place| bodies.get(*place as usize).cloned()).collect()))
    }

    /// Sends the parts of one push. Also returns their groups.
    async fn send_push(&self, inner: &Inner, push: u64) -> (BTreeSet<u64>, Result<(), Error>) {
        let deadline = inner.deadline();
        loop {
            let followed = self.kept.lock().follow_splits(&inner.routing);
            if followed.is_err() {
                return (BTreeSet::new(), followed);
            }
            let parts = self.kept.lock().of_push(push);
            let groups: BTreeSet<u64> = parts.iter().map(|(group, _)| *group).collect();
            let sent =
                parts.into_iter().map(|(group, body)| self.send(inner, group, (body, false), deadline));
            let is_split = |group: &u64| inner.routing.splits.contains(*group);
            match try_join_all(sent).await {
                Err(error) if error.is_gone() && groups.iter().any(is_split) => {}
                sent => return (groups, sent.map(drop)),
            }
        }
    }

    async fn send(
        &self,
        inner: &Inner,
        group: u64,
        (body, resent): (Bytes, bool),
        deadline: Instant,
    ) -> Result<(), Error> {
        let (pushes, bytes) = (&inner.channels.pushes, body.len().min(WINDOW_BYTES) as u32);
        let room = pushes.await_room((&self.window, bytes), deadline, inner.options.deadline).await;
        // Without room the deadline is over, and the call says so.
        let deadline = room.as_ref().map_or(deadline, |(_, extended)| *extended);
        let request = ContributeRequest { group, worker: Some(self.worker), body, resent };
        let call = GroupCall { operation: "contribute to a step at", group, to: To::Leader, deadline };
        call.ask(inner, Request::Contribute(request), |reply| match reply {
            Reply::Contribute(ContributeReply {}) => Ok(()),
            _ => Err("the reply does not match the request".into()),
        })
        .await
        .inspect(|()| pushes.advance())
        .inspect_err(|error| {
            if matches!(error, Error::Unavailable { .. }) {
                pushes.fail()
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use evershard_proto::push_body::{Encoding, Operation};
    use evershard_proto::v1::{Routing, ShardDescription};

    fn body(key: u64) -> PushBodyBuilder {
        let mut builder = PushBodyBuilder::new(0);
        builder.section(1, Operation::Gradient, Encoding::F32, 1, None, &[key]).fill(1);
        builder
    }

    fn keys(contribution: &Contribution, group: u64) -> Vec<(u64, u64, u64)> {
        let kept = contribution.kept.lock();
        let of_group = &kept.parts[&group];
        let parsed = of_group.iter().map(|part| PushBody::parse(&part.body).expect("sealed"));
        parsed
            .map(|body| {
                (body.seq, body.clock, body.sections().next().and_then(|s| s.keys().next()).unwrap_or(0))
            })
            .collect()
    }

    #[test]
    fn parts_of_split_groups_keep_the_order_of_their_pushes() {
        const HALF: u64 = 1 << 63;
        let routing = crate::routing_cache::tests::cache_of(Vec::new());
        let adopt = |version, starts: &[(u64, u64)], split_groups: &[u64]| {
            let shard = |&(group, range_start)| ShardDescription { group, range_start, ..Default::default() };
            let (shards, split_groups) = (starts.iter().map(shard).collect(), split_groups.to_vec());
            routing.adopt_confirmed(Routing { version, shards, split_groups, ..Default::default() }).unwrap();
        };
        adopt(1, &[(1, 0)], &[]);
        adopt(2, &[(2, 0), (3, HALF)], &[1]);
        adopt(3, &[(4, 0), (5, HALF / 2), (3, HALF)], &[1, 2]);
        // Concurrent pushes may be packed under any of the tables.
        let contribution = Contribution::new(WorkerIdentity::default(), 4);
        for (push, (group, key)) in (1..).zip([(1, 10), (4, 11), (2, 12), (1, HALF), (1, 13), (3, HALF + 1)])
        {
            let mut kept = contribution.kept.lock();
            let parts = kept.parts.entry(group).or_default();
            parts.push(Part { push, body: body(key).finish(0, parts.len() as u64 + 1, 4) });
        }
        contribution.kept.lock().follow_splits(&routing).unwrap();
        assert_eq!(contribution.kept.lock().parts.keys().collect::<Vec<_>>(), [&3, &4]);
        assert_eq!(keys(&contribution, 4), [(1, 4, 10), (2, 4, 11), (3, 4, 12), (4, 4, 13)]);
        assert_eq!(keys(&contribution, 3), [(1, 4, HALF), (2, 4, HALF + 1)]);
    }

    #[test]
    fn a_withdrawn_push_leaves_no_gap_and_another_step_takes_the_rest_along() {
        let contribution = Contribution::new(WorkerIdentity::default(), 4);
        for push in 1..=3 {
            let mut kept = contribution.kept.lock();
            let seq = kept.parts.entry(9).or_default().len() as u64 + 1;
            let body = body(push * 10).finish(0, seq, 4);
            kept.parts.entry(9).or_default().push(Part { push, body });
        }
        assert_eq!(keys(&contribution, 9), [(1, 4, 10), (2, 4, 20), (3, 4, 30)]);
        contribution.kept.lock().withdraw(2);
        assert_eq!(keys(&contribution, 9), [(1, 4, 10), (2, 4, 30)]);
        contribution.move_to(5, true);
        assert_eq!(keys(&contribution, 9), [(1, 5, 10), (2, 5, 30)]);
        contribution.move_to(6, false);
        assert!(contribution.kept.lock().parts.is_empty());
    }
}
