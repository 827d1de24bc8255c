//! Applies one step's gradients, or new weights, to resident rows, on several threads.
//!
//! A row's update depends on no other row, so the bits do not depend on how the work is divided.

use std::collections::BTreeMap;

use evershard_proto::push_body::Operation;
use evershard_row::RowHeader;
use evershard_schema::optimizer::Arithmetic;
use evershard_schema::{Admitted, RecordUpdate, RowUse, Start, TableSchema};

use super::ages::Ages;
use super::cache::{Cache, Found};
use super::gradients::Gradients;
use super::table_rows::{Block, Layout, TableRows};
use super::threads::{JOB_FLOATS, Threads};
use crate::rates::Rates;

/// A slot, and the position of its gradient.
type Item = (usize, usize);

/// What the jobs of one table share.
#[derive(Clone, Copy)]
struct TableStep<'a> {
    schema: &'a TableSchema,
    layout: Layout,
    ages: &'a Ages,
    operation: Operation,
    gradients: &'a Gradients<'a>,
    lr: Option<f32>,
    clock: u64,
    open_span: u64,
    applied_span: u64,
}

/// The rows in some blocks of one table.
struct Job<'a> {
    step: TableStep<'a>,
    blocks: &'a mut [Block],
    first_block: usize,
    items: &'a [Item],
}

/// The rows that a job has changed for the first time in the open span.
struct Changed {
    table: u32,
    keys: Vec<u64>,
    /// How many of them the span before had pinned.
    committing: usize,
}

/// `work` has each table's gradients and their slots, by the table's number.
pub(super) fn apply(
    cache: &mut Cache,
    operation: Operation,
    work: &BTreeMap<u32, (&Gradients<'_>, &Found)>,
    (clock, rates): (u64, &Rates),
    threads: &Threads,
) {
    let Cache { open_span, applied_span, .. } = *cache;
    let mut items = Vec::from_iter(
        work.values().map(|(_, found)| found.slots.iter().copied().zip(0..).collect::<Vec<Item>>()),
    );
    let tables = cache.tables.iter_mut().filter_map(|(number, table)| Some((table, work.get(number)?.0)));
    let mut jobs = Vec::new();
    let mut floats = 0;
    for ((table, gradients), items) in tables.zip(&mut items) {
        if operation == Operation::Gradient {
            table.begin_step(clock);
        }
        let TableRows { schema, layout, ages, blocks, .. } = table;
        let rate = rates.0.get(&schema.number()).zip(schema.optimizer());
        let lr = rate.map(|((_, lr), optimizer)| optimizer.scheduled(*lr, clock));
        floats += items.len() * layout.shape.floats();
        let step = TableStep {
            schema,
            layout: *layout,
            ages,
            operation,
            gradients,
            lr,
            clock,
            open_span,
            applied_span,
        };
        divide(step, blocks, items, &mut jobs);
    }
    for Changed { table, keys, committing } in threads.map(floats, jobs, Job::run) {
        let Some(table) = cache.tables.get_mut(&table) else { continue };
        cache.changed_bytes += keys.len() * table.row_bytes();
        cache.committing_bytes -= committing * table.row_bytes();
        table.changed.extend(keys);
    }
    for (_, table) in cache.tables.iter_mut().filter(|(number, _)| work.contains_key(number)) {
        table.ages.expire(table.schema.rules());
    }
}

/// Cuts a table's work into jobs that share no block.
fn divide<'a>(
    step: TableStep<'a>,
    mut blocks: &'a mut [Block],
    items: &'a mut [Item],
    jobs: &mut Vec<Job<'a>>,
) {
    let layout = step.layout;
    let rows = JOB_FLOATS.div_ceil(layout.shape.floats());
    if items.len() > 2 * rows {
        items.sort_unstable_by_key(|(slot, _)| layout.block_of(*slot));
    }
    let mut items = &*items;
    let mut first_block = 0;
    while items.len() > 2 * rows {
        let end = layout.block_of(items[rows].0) + 1;
        let own;
        (own, items) = items.split_at(items.partition_point(|(slot, _)| layout.block_of(*slot) < end));
        let own_blocks;
        (own_blocks, blocks) = blocks.split_at_mut(end - first_block);
        jobs.push(Job { step, blocks: own_blocks, first_block, items: own });
        first_block = end;
    }
    jobs.push(Job { step, blocks, first_block, items });
}

impl Job<'_> {
    fn run(self) -> Changed {
        let TableStep { schema, layout, ages, operation, gradients, lr, clock, open_span, applied_span } =
            self.step;
        // A shard gives a hold only with this arithmetic.
        let mut update = RecordUpdate::new(schema, operation, Arithmetic::Saturating, lr, clock);
        let mut changed = Changed { table: schema.number(), keys: Vec::new(), committing: 0 };
        let mut values = vec![0.0; schema.dim() as usize];
        for &(slot, at) in self.items {
            let (entry, floats) =
                layout.row_mut(&mut self.blocks[layout.block_of(slot) - self.first_block], slot);
            let mut header = entry.header();
            let id = gradients.ids[at];
            // The shard notes the time when it applies the commit.
            let happened = RowUse::at(0, 0, ages.of(entry.key).clock.step);
            match update.admit(id, Some(header), gradients.occurrences(at)) {
                Admitted::No => continue,
                Admitted::Counting(steps) => {
                    update.count(&mut floats[layout.shape.notes_at()..], header.is_tombstone(), happened);
                    header = RowHeader { version: 0, steps, flags: RowHeader::COUNTING };
                }
                Admitted::Yes(start, occurrences) => {
                    let start = if start == Start::Blank { Start::InitialWeights } else { start };
                    values.copy_from_slice(gradients.row(at));
                    update.write(
                        (id, start),
                        (&mut header, floats),
                        &mut values,
                        RowUse { occurrences, ..happened },
                    );
                }
            }
            entry.set_header(header);
            entry.is_stale = true;
            let changed_in = std::mem::replace(&mut entry.changed_in, open_span);
            if changed_in != open_span {
                changed.keys.push(entry.key);
                changed.committing += usize::from(changed_in > applied_span);
            }
        }
        changed
    }
}
