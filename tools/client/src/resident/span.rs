//! The steps of one commit: a copy of the records that they have changed, laid out as the parts for each shard.

use std::sync::Arc;

use evershard_proto::limits::{PUSH_BODY_BYTES_MAX, PUSH_TABLES_MAX};
use evershard_proto::push_body::{
    Encoding, HEADER_BYTES, KEY_BYTES, Operation, PushBodyBuilder, SECTION_BYTES,
};
use evershard_proto::record::{self, HEAD_WORDS};
use evershard_proto::v1::{self, PartitionProgress, TrainedSteps};
use evershard_row::RowHeader;
use futures_util::future::try_join_all;
use parking_lot::Mutex;

use super::device::Snapshot;
use super::state::{Shared, State};
use super::table_rows::TableRows;
use crate::routing_cache::RoutingTable;
use crate::{Error, Worker};

/// Steps that were cut, for [`Worker::commit`].
#[derive(Debug)]
pub struct Span {
    shared: Arc<Shared>,
    number: u64,
    /// The clock of its first step.
    begins_at: u64,
    description: v1::Span,
    bytes: usize,
    /// By group, until the worker has them.
    parts: Mutex<Option<Vec<(u64, PushBodyBuilder)>>>,
    snapshot: Option<Arc<Snapshot>>,
}

/// What another worker of the job would end the span with.
#[derive(Debug, Clone)]
pub struct Peer {
    /// Its [`Worker::epoch`].
    pub epoch: u64,
    /// Its cursor.
    pub cursor: Vec<u8>,
    /// Its progress in leased partitions.
    pub progress: Vec<PartitionProgress>,
}

/// The rows of one part.
#[derive(Default)]
struct Plan<'a> {
    group: u64,
    /// Each has slots of one table, all with the same flags.
    sections: Vec<(&'a TableRows, Vec<usize>)>,
    bytes: usize,
}

impl Span {
    pub(super) fn cut(
        shared: &Arc<Shared>,
        state: &mut State,
        routing: &Arc<RoutingTable>,
    ) -> Result<Option<Self>, Error> {
        if state.has_open_step {
            return Err(Error::invalid(
                "resident rows cannot be committed between a step's update and its tick",
            ));
        }
        if state.clock == state.cut_at {
            return Ok(None);
        }
        if state.cache.is_committing() {
            return Err(Error::invalid("the previous span of the resident rows is not committed"));
        }
        let snapshot = Snapshot::take(shared, state, Some(routing)).map(Arc::new);
        let cache = &mut state.cache;
        let (parts, bytes) = lay_out(shared, cache.tables.values(), routing);
        let bytes = bytes + snapshot.as_deref().map_or(0, Snapshot::bytes);
        let mut description = v1::Span { steps: state.clock - state.cut_at, tables: Vec::new() };
        for (number, table) in &mut cache.tables {
            table.changed = Vec::new();
            let trained = table.trained.take().filter(|_| table.schema.rules().counts_steps());
            description.tables.extend(trained.map(|(first, last)| TrainedSteps {
                table: *number,
                first,
                last,
            }));
        }
        let number = cache.open_span;
        cache.open_span += 1;
        cache.committing_bytes = std::mem::take(&mut cache.changed_bytes);
        let begins_at = std::mem::replace(&mut state.cut_at, state.clock);
        let parts = Mutex::new(Some(parts));
        Ok(Some(Span { shared: Arc::clone(shared), number, begins_at, description, bytes, parts, snapshot }))
    }

    /// The rows that it needs from an accelerator. They must be stored before the commit.
    #[must_use]
    pub fn snapshot(&self) -> Option<&Arc<Snapshot>> {
        self.snapshot.as_ref()
    }

    /// `None` if the worker has them.
    fn take_parts(&self) -> Result<Option<Vec<(u64, PushBodyBuilder)>>, Error> {
        let mut parts = self.parts.lock();
        if let (Some(parts), Some(snapshot)) = (&mut *parts, &self.snapshot) {
            let missing = || Error::invalid("the span lacks the rows of its snapshot");
            parts.append(&mut snapshot.parts.lock().take().ok_or_else(missing)?);
        }
        Ok(parts.take())
    }

    /// How far it advances the clock.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.description.steps
    }

    /// The bytes of its records.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Every shard has applied it, so its rows may be evicted.
    fn confirm(&self) {
        // Rows that were closed meanwhile have nothing to release.
        let _ = self.shared.change(|state| {
            state.cache.applied_span = self.number;
            state.cache.committing_bytes = 0;
            state.counts.commits += 1;
            state.drop_rows_if_wanted();
        });
    }
}

impl Worker {
    /// Stores a span's rows and `cursor` atomically, and advances the clock by its steps. `peers` are the job's other workers,
    /// in the order of their ranks.
    ///
    /// # Errors
    /// As [`Worker::tick`]. After [`Error::Unavailable`], repeat the call with the same span.
    #[doc(hidden)]
    pub async fn commit(
        &mut self,
        span: &Span,
        cursor: &[u8],
        progress: Vec<PartitionProgress>,
        peers: &[Peer],
    ) -> Result<(), Error> {
        self.settle().await?;
        let is_own = span.shared.worker == self.identity();
        if is_own && span.shared.lock().cache.applied_span >= span.number {
            return Ok(());
        }
        if !is_own || span.begins_at != self.clock() {
            return Err(Error::invalid("the span is of another worker, or its worker has ticked since"));
        }
        if peers.len() + 1 != self.definition.workers as usize {
            return Err(Error::invalid("a commit needs the cursors of all of the job's workers"));
        }
        self.deliver_span(span.take_parts()?).await?;
        let arrivals = try_join_all((1..).zip(peers).map(|(rank, peer)| {
            let mut stand_in = self.stand_in(rank, peer.epoch);
            async move { stand_in.end_span(&span.description, &peer.cursor, peer.progress.clone()).await }
        }));
        let refusal = async {
            arrivals.await?;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            ended = self.end_span(&span.description, cursor, progress) => ended?,
            refused = refusal => return refused,
        }
        span.confirm();
        Ok(())
    }
}

/// The parts with the tables' changed rows, by group, and their bytes.
pub(super) fn lay_out<'a>(
    shared: &Shared,
    tables: impl Iterator<Item = &'a TableRows>,
    routing: &RoutingTable,
) -> (Vec<(u64, PushBodyBuilder)>, usize) {
    let plans = plan(tables, routing);
    let bytes = plans.iter().map(|plan| plan.bytes).sum();
    (shared.threads.map(bytes / size_of::<f32>(), plans, Plan::lay_out), bytes)
}

/// Divides the changed rows into parts. Small tables share them.
fn plan<'a>(tables: impl Iterator<Item = &'a TableRows>, routing: &RoutingTable) -> Vec<Plan<'a>> {
    // A part has one section of a table, so each shard's counting records go into other parts than its rows.
    let mut open = Vec::from_iter(
        routing.shards.iter().map(|shard| [(); 2].map(|()| Plan { group: shard.group, ..Plan::default() })),
    );
    let mut plans = Vec::new();
    for table in tables {
        for (key, slot) in table.changed.iter().filter_map(|key| Some((*key, table.slot_of(*key)?))) {
            let header = table.row(slot).0.header();
            // It has expired within the span.
            if header.is_tombstone() {
                continue;
            }
            let plan = &mut open[routing.shard_of(key)][usize::from(header.is_counting())];
            let row_bytes = KEY_BYTES + words_of(table, header) * size_of::<f32>();
            let is_full = HEADER_BYTES + plan.bytes + SECTION_BYTES + row_bytes > PUSH_BODY_BYTES_MAX;
            if !plan.sections.is_empty() && (is_full || plan.sections.len() == PUSH_TABLES_MAX) {
                plans.push(std::mem::replace(plan, Plan { group: plan.group, ..Plan::default() }));
            }
            match plan.sections.last_mut().filter(|(last, _)| std::ptr::eq(*last, table)) {
                Some((_, slots)) => slots.push(slot),
                None => {
                    plan.sections.push((table, vec![slot]));
                    plan.bytes += SECTION_BYTES;
                }
            }
            plan.bytes += row_bytes;
        }
    }
    plans.extend(open.into_iter().flatten().filter(|plan| !plan.sections.is_empty()));
    plans
}

fn words_of(table: &TableRows, header: RowHeader) -> usize {
    HEAD_WORDS + table.layout.shape.stored_floats(header)
}

impl Plan<'_> {
    fn lay_out(self) -> (u64, PushBodyBuilder) {
        let mut body = PushBodyBuilder::new(HEADER_BYTES + self.bytes);
        for (table, slots) in self.sections {
            let keys = Vec::from_iter(slots.iter().map(|slot| table.row(*slot).0.key));
            let words = words_of(table, table.row(slots[0]).0.header());
            let number = table.schema.number();
            let payload = body.section(number, Operation::Record, Encoding::F32, words as u32, None, &keys);
            for (slot, place) in slots.iter().zip(payload.chunks_exact_mut(words * size_of::<f32>())) {
                let (entry, floats) = table.row(*slot);
                // A counting record has only its notes, which are a row's last floats.
                let stored = &floats[floats.len() + HEAD_WORDS - words..];
                record::write((entry.steps, entry.flags.into()), stored, place);
            }
        }
        body.hash_sections();
        (self.group, body)
    }
}
