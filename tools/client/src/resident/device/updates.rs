//! Does the bookkeeping of a step whose gradients are on an accelerator, and says what that must compute.

use evershard_proto::key::mix64;
use evershard_proto::precision::Precision;
use evershard_proto::push_body::{Encoding, Operation};
use evershard_row::RowHeader;
use evershard_schema::optimizer::{Arithmetic, Optimizer, Rule};
use evershard_schema::{Admitted, RecordUpdate, RowUse, Start, TableSchema};

use super::{Arrivals, Width, place};
use crate::push::PushOptions;
use crate::resident::ResidentRows;
use crate::resident::cache::{Cache, Found};
use crate::resident::gradients::Gradients;
use crate::resident::state::State;
use crate::resident::table_rows::TableRows;
use crate::{Error, Table};

/// As in [`Arithmetic::LongRun`]: the update from which sums round stochastically, and the bits that decide.
const LONG_SUM_STEPS: u32 = 1 << 20;
const LONG_SUM_BITS: u64 = (1 << 29) - 1;

/// What tables must have in common to share an update. Their rates may differ.
#[derive(Debug, Clone, PartialEq)]
pub struct Kernel {
    /// Identifies the pool.
    pub width: Width,
    /// Of the stored weights.
    pub precision: Precision,
    /// The rule's name.
    pub rule: &'static str,
    /// The rule's hyper-parameters, in the order of its definition.
    pub numbers: Vec<f32>,
    /// 0 for none, as are the next two.
    pub weight_decay: f32,
    /// The bound of a gradient's values.
    pub clip_value: f32,
    /// The bound of its rows' norms.
    pub clip_norm: f32,
}

/// The rows that one kernel updates. The vectors have an element for each, unless they are empty.
#[derive(Debug)]
pub struct Update {
    /// What it computes.
    pub kernel: Kernel,
    /// In the pool.
    pub places: Vec<i64>,
    /// In the matrix of the gradients that have this dim.
    pub sources: Vec<i32>,
    /// The learning rate.
    pub rates: Vec<f32>,
    /// The count of updates, with this one. Empty unless the rule reads it.
    pub steps: Vec<i64>,
    /// For the rounding of 16-bit weights.
    pub seeds: Vec<i64>,
    /// What is added to the bits of a long sum before it is cut to f32, or -1 for a plain sum. Empty if all are plain.
    pub noise: Vec<i64>,
}

/// One table's gradients as the servers would apply them.
#[derive(Debug)]
pub struct Cleaned {
    /// The table's number.
    pub table: u32,
    /// Distinct.
    pub ids: Vec<u64>,
    /// For [`Table::with_counts`].
    pub occurrences: Vec<u32>,
    /// Finite, and rounded as on the wire.
    pub values: Vec<f32>,
}

impl ResidentRows {
    /// Whether finite gradients of distinct ids need no [`ResidentRows::clean`].
    #[must_use]
    pub fn takes_as_they_are(&self, table: &Table) -> bool {
        !self.shared.has_bf16_sums
            && table.encoding() == Encoding::F32
            && table.definition().optimizer.is_some()
    }

    /// Sums, rounds and checks gradients that are on the host.
    ///
    /// # Errors
    /// As a push that is refused.
    pub async fn clean(&self, pushed: &[(&Table, &[u64], &[f32])]) -> Result<Vec<Cleaned>, Error> {
        let all = Gradients::of_all(&self.shared.inner, pushed, self.shared.has_bf16_sums).await?;
        Ok(all.into_iter().map(Gradients::into_cleaned).collect())
    }

    /// As [`ResidentRows::train`], for clean gradients. Each table has its ids, and the row of its first gradient.
    ///
    /// # Errors
    /// As [`ResidentRows::train`].
    pub async fn plan_updates(
        &self,
        pushed: &[(&Table, &[u64], usize)],
    ) -> Result<(Vec<Arrivals>, Vec<Update>), Error> {
        let (wanted, pushed) = Pushed::of_all(pushed);
        if wanted.is_empty() {
            return Ok(Default::default());
        }
        let act = |state: &mut State, found: &[Found]| {
            state.open_step(&wanted)?;
            let updates = plan(state, &pushed, found);
            Ok((state.cache.places.backlog.take_arrivals(), updates))
        };
        let planned = self.with_rows(&wanted, act).await?;
        planned.ok_or_else(|| Error::invalid("a worker must follow the first one before it trains"))?
    }
}

/// One table's part of a step.
#[derive(Debug)]
pub(in crate::resident) struct Pushed {
    pub(super) table: u32,
    pub(super) ids: Vec<u64>,
    /// Empty if each id came once.
    times: Vec<u32>,
    /// The row of its first gradient.
    first: usize,
}

type Wanted<'a> = Vec<(&'a Table, &'a [u64])>;

impl Pushed {
    /// Leaves out the tables without ids.
    pub(super) fn of_all<'a>(pushed: &[(&'a Table, &'a [u64], usize)]) -> (Wanted<'a>, Vec<Self>) {
        let own = |&(table, ids, first): &(&'a Table, &'a [u64], usize)| {
            let content = table.content(Operation::Gradient, ids, &[], PushOptions::default());
            let times = content.times.filter(|_| content.counts).unwrap_or_default().to_vec();
            ((table, ids), Pushed { table: table.number(), ids: ids.to_vec(), times, first })
        };
        pushed.iter().filter(|(_, ids, _)| !ids.is_empty()).map(own).unzip()
    }
}

/// Follows [`State::open_step`].
pub(super) fn plan(state: &mut State, pushed: &[Pushed], found: &[Found]) -> Vec<Update> {
    let placed = place(&mut state.cache, found);
    let mut updates = Vec::new();
    for ((pushed, found), (pool, places)) in pushed.iter().zip(found).zip(&placed) {
        let rate = state.rates.0.get(&found.table).map(|(_, lr)| *lr);
        let Pushed { ids, times, first, .. } = pushed;
        let step = TableStep { ids, times, first: *first, found, pool: *pool, places };
        step.plan(&mut state.cache, (state.clock, rate), &mut updates);
    }
    updates.retain(|update| !update.places.is_empty());
    updates
}

struct TableStep<'a> {
    ids: &'a [u64],
    times: &'a [u32],
    first: usize,
    found: &'a Found,
    pool: usize,
    places: &'a [u32],
}

impl TableStep<'_> {
    fn plan(&self, cache: &mut Cache, (clock, rate): (u64, Option<f32>), updates: &mut Vec<Update>) {
        let Cache { tables, places, open_span, applied_span, changed_bytes, committing_bytes, .. } = cache;
        let Some(table) = tables.get_mut(&self.found.table) else { return };
        table.begin_step(clock);
        let row_bytes = table.row_bytes();
        let TableRows { schema, layout, ages, blocks, changed, .. } = table;
        let Some(optimizer) = schema.optimizer() else { return };
        let rate = rate_of(optimizer, rate, clock);
        let update = update_for(kernel_of(schema, optimizer), updates);
        let admission = RecordUpdate::new(schema, Operation::Gradient, Arithmetic::Saturating, None, clock);
        let pool = &mut places.pools[self.pool];
        for (at, ((id, slot), place)) in self.ids.iter().zip(&self.found.slots).zip(self.places).enumerate() {
            let (entry, floats) = layout.row_mut(&mut blocks[layout.block_of(*slot)], *slot);
            let notes = &mut floats[layout.shape.notes_at()..];
            let before = entry.header();
            let happened = RowUse::at(0, 0, ages.of(entry.key).clock.step);
            match admission.admit(*id, Some(before), self.times.get(at).copied().unwrap_or(1)) {
                Admitted::No => continue,
                Admitted::Counting(steps) => {
                    admission.count(notes, before.is_tombstone(), happened);
                    entry.set_header(RowHeader { version: 0, steps, flags: RowHeader::COUNTING });
                }
                Admitted::Yes(start, occurrences) => {
                    if start != Start::Row {
                        notes.fill(0.0);
                    }
                    schema.rules().note(notes, RowUse { occurrences, ..happened });
                    let steps =
                        Arithmetic::Saturating.next_step(if start == Start::Row { before.steps } else { 0 });
                    entry.set_header(RowHeader { steps, ..RowHeader::default() });
                    pool.note_update(*place, steps, places.open);
                    update.add((*place, self.first + at), rate, steps, optimizer.reads_steps());
                    if schema.precision().is_half() {
                        let additions =
                            notes.last().filter(|_| schema.notes_additions()).map_or(0, |it| it.to_bits());
                        update.seeds.push(schema.rounding_seed(*id, steps.wrapping_add(additions)).into());
                    }
                }
            }
            let changed_in = std::mem::replace(&mut entry.changed_in, *open_span);
            if changed_in != *open_span {
                changed.push(entry.key);
                *changed_bytes += row_bytes;
                *committing_bytes -= if changed_in > *applied_span { row_bytes } else { 0 };
            }
        }
        ages.expire(schema.rules());
        // Only the next search for a row shows whether it has expired.
        if ages.has_expired_any() {
            places.outdated_call = places.call;
        }
    }
}

impl Update {
    #[inline]
    fn add(&mut self, (place, source): (u32, usize), rate: f32, steps: u32, reads_steps: bool) {
        if steps >= LONG_SUM_STEPS || !self.noise.is_empty() {
            self.noise.resize(self.places.len(), -1);
            let noise = (mix64(steps.into()) & LONG_SUM_BITS).cast_signed();
            self.noise.push(if steps >= LONG_SUM_STEPS { noise } else { -1 });
        }
        self.places.push(place.into());
        self.sources.push(source as i32);
        self.rates.push(rate);
        if reads_steps {
            self.steps.push(steps.into());
        }
    }
}

fn update_for(kernel: Kernel, updates: &mut Vec<Update>) -> &mut Update {
    let at = updates.iter().position(|update| update.kernel == kernel).unwrap_or_else(|| {
        let (places, sources, rates, steps, seeds, noise) = Default::default();
        updates.push(Update { kernel, places, sources, rates, steps, seeds, noise });
        updates.len() - 1
    });
    &mut updates[at]
}

/// `SparseAdam` has both bias corrections in its rate.
fn rate_of(optimizer: &Optimizer, given: Option<f32>, clock: u64) -> f32 {
    let rate = optimizer.scheduled(given.unwrap_or(optimizer.learning_rate()), clock);
    let Rule::SparseAdam(rule) = optimizer.rule else { return rate };
    let steps = i32::try_from(clock).unwrap_or(i32::MAX).saturating_add(1);
    let correction = |beta: f32| 1.0 - f64::from(beta).powi(steps);
    (f64::from(rate) * correction(rule.beta2).sqrt() / correction(rule.beta1)) as f32
}

fn kernel_of(schema: &TableSchema, optimizer: &Optimizer) -> Kernel {
    let (rule, numbers) = match optimizer.rule {
        Rule::Sgd(_) => ("sgd", Vec::new()),
        Rule::Momentum(it) => ("momentum", vec![it.momentum, it.dampening, it.nesterov.into()]),
        Rule::Adagrad(it) => ("adagrad", vec![it.eps]),
        Rule::RowwiseAdagrad(it) => ("rowwise_adagrad", vec![it.eps]),
        Rule::Adam(it) => ("adam", vec![it.beta1, it.beta2, it.eps]),
        Rule::AdamW(it) => ("adamw", vec![it.beta1, it.beta2, it.eps]),
        Rule::SparseAdam(it) => ("sparse_adam", vec![it.beta1, it.beta2, it.eps]),
        Rule::RmsProp(it) => ("rmsprop", vec![it.alpha, it.eps, it.momentum, it.centered.into()]),
        Rule::Ftrl(it) => ("ftrl", vec![it.beta, it.l1, it.l2]),
    };
    Kernel {
        width: Width::of(schema),
        precision: schema.precision(),
        rule,
        numbers,
        weight_decay: optimizer.weight_decay,
        clip_value: optimizer.clipping.value,
        clip_norm: optimizer.clipping.norm,
    }
}
