//! Pulls rows of one or more tables. `piece` cuts a pull by shard, and `requests` sends the pieces until they are answered or the
//! deadline is over.
//!
//! Invariant: a row of the output is written from one reply, whole.

mod piece;
mod requests;

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use evershard_proto::limits::PULL_PART_BYTES;
use evershard_proto::precision::Precision;
use evershard_proto::v1::{Consistency, ErrorKind, PullReply, StepIdentity, WorkerIdentity};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::Error;
use crate::batch::{Batch, check_count, get_row};
use crate::context::Inner;
use crate::replica_call::ReadTerms;
use piece::{Cutter, Marking, Run, Section};
use requests::{Asking, Bundle};

/// What a pull returns for a row that does not exist.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Absent {
    /// The value from the table's initializer, which the row's first push would start from.
    #[default]
    Initial,
    /// Zeros, regardless of the initializer.
    Zeros,
}

/// Options for [`crate::Table::pull_with`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PullOptions {
    /// Which replicas may serve the read. [`Consistency::Any`] and [`Consistency::Bounded`] try the followers
    /// in turn, and fall back to the leader.
    pub consistency: Consistency,
    /// With [`Consistency::Bounded`]: the rows include every push acknowledged more than this many
    /// milliseconds before the pull began, and all of this client's acknowledged pushes.
    pub max_staleness_ms: u32,
    /// Requests [`PullInfo::exists`].
    pub want_exists: bool,
    /// What to return for rows that do not exist.
    pub absent: Absent,
    /// With [`Consistency::Any`] or [`Consistency::Bounded`]: reads only from this node's replicas.
    pub node: Option<u64>,
}

/// Metadata about the rows that a pull returned.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PullInfo {
    /// One byte per id: 1 if the row has been written and not removed. Empty without
    /// [`PullOptions::want_exists`].
    pub exists: Vec<u8>,
    /// A log index for each Raft group that was read. The group's rows include at least the entries up to
    /// that index.
    pub indexes: BTreeMap<u64, u64>,
}

/// A worker and its BSP step, if the rows are wanted as that step leaves them.
pub(crate) type AfterStep = Option<(WorkerIdentity, u64)>;

/// Rows of one table, to be pulled.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted<'a> {
    pub(crate) table: u32,
    pub(crate) name: &'a str,
    pub(crate) dim: usize,
    pub(crate) ids: &'a [u64],
    /// By group: only rows that entries behind this log index changed. Of other groups every row.
    pub(crate) newer_than: Option<&'a BTreeMap<u64, u64>>,
    /// Whether rows that do not exist count as changed.
    pub(crate) may_be_removed: bool,
    /// The same for all tables of a pull.
    pub(crate) after_step: AfterStep,
    /// For [`Pulled::last_outside_step`]. The same for all tables of a pull.
    pub(crate) counted_step: Option<StepIdentity>,
    /// Asks for the records that exist, each of `dim` words. The same for all tables of a pull.
    pub(crate) wants_records: bool,
}

impl<'a> Wanted<'a> {
    /// All rows of these ids.
    pub(crate) fn all((table, name): (u32, &'a str), dim: usize, ids: &'a [u64]) -> Self {
        Wanted {
            table,
            name,
            dim,
            ids,
            newer_than: None,
            may_be_removed: false,
            after_step: None,
            counted_step: None,
            wants_records: false,
        }
    }
}

/// What came beside the rows, and how current they are.
#[derive(Debug, Default)]
pub(crate) struct Pulled {
    /// As [`PullInfo::exists`], for each table.
    pub(crate) exists: Vec<Vec<u8>>,
    /// By group: every row of the group reflects at least this log index.
    pub(crate) indexes: BTreeMap<u64, u64>,
    /// By group: the last log entry that may not belong to [`Wanted::counted_step`].
    pub(crate) last_outside_step: BTreeMap<u64, u64>,
    /// Distinct rows that travelled.
    pub(crate) rows: usize,
    /// Whether a shard has waited for the commit of [`Wanted::after_step`].
    pub(crate) waited: bool,
}

/// Pulls `ids` into `out` (`ids.len() x dim`).
pub(crate) fn pull<'a>(
    inner: &'a Inner,
    wanted: Wanted<'a>,
    options: PullOptions,
    out: &'a mut [f32],
) -> BoxFuture<'a, Result<PullInfo, Error>> {
    Box::pin(async move {
        let dim = wanted.dim;
        check_output(wanted.ids, dim, out)?;
        let take =
            |_: usize, place: usize, row: &[u8]| get_row(&mut out[place * dim..(place + 1) * dim], row);
        let Pulled { mut exists, indexes, .. } = pull_each(inner, &[wanted], options, take).await?;
        Ok(PullInfo { exists: exists.pop().unwrap_or_default(), indexes })
    })
}

pub(crate) fn check_output(ids: &[u64], dim: usize, out: &[f32]) -> Result<(), Error> {
    if out.len() != ids.len() * dim {
        let what = format!(
            "the output has {} floats, {} ids of dim {dim} need {}",
            out.len(),
            ids.len(),
            ids.len() * dim
        );
        return Err(Error::refused(ErrorKind::LengthMismatch, what));
    }
    Ok(())
}

/// Pulls rows of several tables. For each row that travels, `take` is given its table's position, its place among the ids, and its
/// little-endian floats. When groups turn out to be no more, it begins anew with those that took their place, and what was taken
/// is taken again.
pub(crate) async fn pull_each(
    inner: &Inner,
    wanted: &[Wanted<'_>],
    options: PullOptions,
    mut take: impl FnMut(usize, usize, &[u8]),
) -> Result<Pulled, Error> {
    let mut deadline = inner.deadline();
    loop {
        match pull_once(inner, wanted, options, &mut deadline, &mut take).await {
            Err(error) if error.is_gone() && Instant::now() < deadline => {}
            pulled => return pulled,
        }
    }
}

async fn pull_once(
    inner: &Inner,
    wanted: &[Wanted<'_>],
    options: PullOptions,
    deadline: &mut Instant,
    take: &mut impl FnMut(usize, usize, &[u8]),
) -> Result<Pulled, Error> {
    let terms = options.terms();
    terms.check()?;
    let mut pulled = Pulled::default();
    for table in wanted {
        check_count(table.ids)?;
        pulled.exists.push(vec![0; if options.want_exists { table.ids.len() } else { 0 }]);
    }
    if wanted.iter().all(|table| table.ids.is_empty()) {
        return Ok(pulled);
    }
    let (since, mut taken) = (Instant::now(), 0);
    let routing = inner.routing.table(*deadline).await?;
    // Followers are chosen shard by shard.
    let shares_requests = matches!(terms.consistency, Consistency::Leader | Consistency::Linearizable);
    let (mut cutter, mut batches) =
        (Cutter::new(&routing, shares_requests), Vec::with_capacity(wanted.len()));
    for (position, &Wanted { table, name, dim, ids, newer_than, .. }) in wanted.iter().enumerate() {
        if !ids.is_empty() {
            routing.check_table(table, name)?;
        }
        let index = |group| newer_than.and_then(|indexes| indexes.get(&group)).copied().unwrap_or(0);
        batches.push(Batch::new(table, ids));
        cutter.add(&batches[position], |group| Section {
            position,
            table,
            dim,
            count: 0,
            newer_than: index(group),
        });
    }
    let marking = Marking {
        want_exists: options.want_exists || options.absent == Absent::Zeros,
        absent_is_newer: wanted.iter().any(|table| table.may_be_removed),
        counted_step: wanted[0].counted_step,
        wants_records: wanted[0].wants_records,
    };
    let mut asking = Asking { inner, terms, marking, deadline: *deadline, after_step: wanted[0].after_step };
    let (mut pieces, mut asked) = (cutter.finish().into_iter(), FuturesUnordered::new());
    // Counted in bytes, so that a batch over many shards still takes one round trip.
    let window = inner.options.pulls_in_flight.saturating_mul(PULL_PART_BYTES * wanted.len().min(2));
    let mut in_flight = 0;
    loop {
        let mut round = Vec::new();
        while in_flight + PULL_PART_BYTES <= window
            && let Some(piece) = pieces.next()
        {
            in_flight += piece.bytes;
            round.push(piece);
        }
        let bundles = if shares_requests && round.len() > 1 {
            Bundle::by_leader(round, |group| inner.routing.leader(group))
        } else {
            round.into_iter().map(Bundle::alone).collect()
        };
        asked.extend(bundles.into_iter().map(|bundle| asking.ask(bundle)));
        let Some(first) = asked.next().await else { break };
        let mut answers = first?;
        if pieces.len() > 0 {
            // Those have had to wait for the window.
            *deadline = inner.deadline();
            asking.deadline = *deadline;
        }
        while let Some(more) = asked.next().now_or_never().flatten() {
            answers.extend(more?);
        }
        let mut runs = Vec::new();
        for (piece, answer) in &answers {
            in_flight -= piece.bytes;
            let index = pulled.indexes.entry(piece.group).or_insert(answer.index);
            *index = answer.index.min(*index);
            pulled.waited |= answer.waited;
            if marking.counted_step.is_some() {
                let last = pulled.last_outside_step.entry(piece.group).or_default();
                *last = answer.index.saturating_sub(answer.step_entries).max(*last);
            }
            runs.extend(piece.runs(answer));
        }
        // One table's output fits the processor's cache, while those of all tables do not.
        runs.sort_by_key(|run| run.section.position);
        for run in runs {
            taken += scatter(&run, &batches[run.section.position], options, &mut pulled, take);
        }
    }
    inner.stats.pulled(taken);
    inner.stats.answered(since);
    Ok(pulled)
}

/// Gives each row of a run to every place of its id, and returns the number of places.
fn scatter(
    run: &Run<'_>,
    batch: &Batch,
    options: PullOptions,
    pulled: &mut Pulled,
    take: &mut impl FnMut(usize, usize, &[u8]),
) -> u64 {
    let (Section { position, dim, .. }, mut taken) = (*run.section, 0);
    let widened = run.precision.is_half().then(|| run.precision.widen_rows(run.rows, dim));
    let mut rows = widened.as_deref().unwrap_or(run.rows).chunks_exact(dim * 4);
    let zeros = (options.absent == Absent::Zeros).then(|| vec![0; dim * 4]);
    for (at, distinct) in run.distinct.iter().enumerate() {
        let is_marked = run.marks.get(at).is_none_or(|mark| *mark != 0);
        let Some(row) = (is_marked || !run.is_partial).then(|| rows.next()).flatten() else { continue };
        let row = zeros.as_deref().filter(|_| !is_marked).unwrap_or(row);
        pulled.rows += 1;
        for place in batch.rows(*distinct) {
            take(position, place, row);
            taken += 1;
            if options.want_exists {
                pulled.exists[position][place] = u8::from(is_marked);
            }
        }
    }
    taken
}

impl PullOptions {
    fn terms(&self) -> ReadTerms {
        let PullOptions { consistency, max_staleness_ms, node, .. } = *self;
        ReadTerms { consistency, max_staleness_ms, node, min_index: 0 }
    }
}

/// The `count` rows of a reply, as little-endian f32.
pub(crate) fn checked_rows(reply: &PullReply, count: usize, dim: usize) -> Result<Bytes, String> {
    let precision = Precision::from_dtype(reply.encoding).ok_or("rows in an unknown encoding")?;
    if reply.rows.len() != count * precision.words(dim) * 4 {
        return Err(format!("{} bytes of rows for {count} keys", reply.rows.len()));
    }
    if reply.rows_crc32 != crc32fast::hash(&reply.rows) {
        return Err("rows were corrupted in transit".into());
    }
    Ok(if precision.is_half() { precision.widen_rows(&reply.rows, dim).into() } else { reply.rows.clone() })
}
