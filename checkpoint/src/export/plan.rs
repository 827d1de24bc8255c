//! What each table becomes.

use std::collections::BTreeSet;

use evershard_proto::limits::DIM_MAX;
use evershard_proto::slots::{Slot, slots_of};
use evershard_proto::tensor::TensorLayout;
use evershard_proto::v1::{IdType, TableDefinition, initializer};

use super::{ExportError, ExportOptions, Source, changes};
use crate::manifest::TableEntry;
use crate::name::is_internal;
use crate::target::TargetError;

/// What a tensor's elements are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dtype {
    /// Unsigned ids.
    U64,
    /// Signed ids, and steps.
    I64,
    /// Everything else.
    F32,
}

/// A tensor of the files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tensor {
    /// Its name; of a Parquet file, the table's name and its column's.
    pub name: String,
    /// Its elements.
    pub dtype: Dtype,
    /// Its sizes.
    pub shape: Vec<u64>,
}

/// Which part of a row a tensor has.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Column {
    /// The id.
    Ids,
    /// `count` of a row's floats from `start` on. What was never changed is `initial`.
    Floats { start: usize, count: usize, initial: f32 },
    /// The steps.
    Steps,
}

/// A table that is exported.
#[derive(Debug, Clone)]
pub(super) struct TablePlan {
    pub(super) name: String,
    pub(super) number: u32,
    /// Rows to write.
    pub(super) rows: u64,
    pub(super) dim: usize,
    /// Floats of optimizer state a row.
    pub(super) state: usize,
    /// Of a dense tensor.
    pub(super) layout: Option<TensorLayout>,
    /// Elements of a dense tensor that was never changed; `None`: only a server knows.
    pub(super) initial: Option<f32>,
    ids: Dtype,
    shape: Vec<u64>,
    slots: Vec<Slot>,
    with_slots: bool,
    /// It holds the removed ids of an incremental export.
    pub(super) is_removals: bool,
}

impl Dtype {
    /// Bytes of an element.
    #[must_use]
    pub fn bytes(self) -> u64 {
        match self {
            Dtype::U64 | Dtype::I64 => 8,
            Dtype::F32 => 4,
        }
    }

    /// As NumPy calls it, without byte order.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Dtype::U64 => "uint64",
            Dtype::I64 => "int64",
            Dtype::F32 => "float32",
        }
    }
}

impl Tensor {
    /// Bytes of its elements.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.shape.iter().product::<u64>() * self.dtype.bytes()
    }
}

impl TablePlan {
    fn of(entry: &TableEntry, options: &ExportOptions) -> Result<Self, ExportError> {
        let wrong = |reason: String| ExportError::Definition { table: entry.name.clone(), reason };
        let definition = entry.decode().map_err(|error| wrong(format!("no definition: {error}")))?;
        let layout = match &definition.tensor {
            Some(tensor) => Some(TensorLayout::new(&tensor.shape).map_err(|error| wrong(error.to_string()))?),
            None => None,
        };
        let dim = definition.dim as usize;
        if !(1..=DIM_MAX).contains(&definition.dim)
            || layout.is_some_and(|layout| layout.dim() as usize != dim)
        {
            return Err(wrong(format!("rows of {dim} weights")));
        }
        let slots = match &definition.optimizer {
            Some(optimizer) => slots_of(optimizer, dim).ok_or_else(|| {
                wrong("its optimizer is unknown to this build: export its state with a newer build".into())
            })?,
            None => Vec::new(),
        };
        Ok(TablePlan {
            name: entry.name.clone(),
            number: entry.number,
            rows: entry.rows,
            dim,
            state: slots.iter().map(|slot| slot.count).sum(),
            layout,
            initial: options.fill.or_else(|| constant_of(&definition)),
            ids: if definition.id_type() == IdType::Signed { Dtype::I64 } else { Dtype::U64 },
            shape: definition.tensor.map_or_else(Vec::new, |tensor| tensor.shape),
            slots,
            with_slots: options.with_slots,
            is_removals: false,
        })
    }

    /// Of a dense tensor.
    #[cfg(feature = "parquet")]
    pub(super) fn shape(&self) -> &[u64] {
        &self.shape
    }

    /// What it becomes, in the order of a file's columns.
    pub(super) fn tensors(&self) -> Vec<(Column, Tensor)> {
        let tensor = |name: String, dtype, shape| Tensor { name, dtype, shape };
        let (name, rows, dim) = (&self.name, self.rows, self.dim as u64);
        if self.is_removals {
            return vec![(Column::Ids, tensor(name.clone(), self.ids, vec![rows]))];
        }
        let values = Column::Floats { start: 0, count: self.dim, initial: self.initial.unwrap_or(0.0) };
        let mut tensors = if self.layout.is_some() {
            vec![(values, tensor(name.clone(), Dtype::F32, self.shape.clone()))]
        } else {
            vec![
                (Column::Ids, tensor(format!("{name}.ids"), self.ids, vec![rows])),
                (values, tensor(format!("{name}.vectors"), Dtype::F32, vec![rows, dim])),
            ]
        };
        if !self.with_slots {
            return tensors;
        }
        let mut start = self.dim;
        for Slot { name: slot, count, initial } in self.slots.iter().copied() {
            let shape = if self.layout.is_some() { self.shape.clone() } else { vec![rows, count as u64] };
            let column = Column::Floats { start, count, initial };
            tensors.push((column, tensor(format!("{name}.slots.{slot}"), Dtype::F32, shape)));
            start += count;
        }
        let counted = self.layout.map_or(rows, |layout| layout.blocks());
        tensors.push((Column::Steps, tensor(format!("{name}.steps"), Dtype::I64, vec![counted])));
        tensors
    }
}

/// The values of a row that was never changed, when they are all the same.
#[must_use]
pub fn constant_of(definition: &TableDefinition) -> Option<f32> {
    match definition.initializer.and_then(|initializer| initializer.kind) {
        None | Some(initializer::Kind::Zeros(_)) => Some(0.0),
        Some(initializer::Kind::Constant(constant)) => Some(constant.value),
        Some(_) => None,
    }
}

/// The tables that are wanted.
pub(super) async fn plan(source: Source<'_>, options: &ExportOptions) -> Result<Vec<TablePlan>, ExportError> {
    let Source { target, content, since } = source;
    for wanted in &options.tables {
        if !content.tables.iter().any(|table| table.name == *wanted) {
            let names = content.tables.iter().map(|table| table.name.as_str());
            let existing: Vec<&str> = names.filter(|name| !is_internal(name)).collect();
            return Err(ExportError::NoTable {
                checkpoint: content.name.to_string(),
                name: wanted.clone(),
                existing: existing.join(", "),
            });
        }
    }
    let is_wanted = |table: &&TableEntry| match &options.tables[..] {
        [] => !is_internal(&table.name),
        named => named.contains(&table.name),
    };
    let mut plans = Vec::new();
    for entry in content.tables.iter().filter(is_wanted) {
        let plan = TablePlan::of(entry, options)?;
        let Some(earlier) = since.filter(|_| plan.layout.is_none()) else {
            plans.push(plan);
            continue;
        };
        // The files declare their sizes before their rows.
        let (mut changed, mut removed) = (0, 0);
        changes::for_each(source, earlier, plan.number, &mut |_, row| {
            *(if row.is_some() { &mut changed } else { &mut removed }) += 1;
            Ok(())
        })
        .await?;
        plans.push(TablePlan { rows: changed, ..plan.clone() });
        plans.push(TablePlan {
            name: format!("{}.removed", plan.name),
            rows: removed,
            is_removals: true,
            ..plan
        });
    }
    let mut names = BTreeSet::new();
    for plan in &plans {
        if plan.layout.is_some_and(|layout| plan.rows > layout.blocks()) {
            let what = format!("tensor {} has {} blocks, which is more than its shape", plan.name, plan.rows);
            let (target, path) = (target.url().to_owned(), format!("manifests/{}.json", content.name));
            return Err(TargetError::Contradiction { target, path, what }.into());
        }
        for (_, tensor) in plan.tensors() {
            if tensor.name == "__metadata__" || !names.insert(tensor.name.clone()) {
                return Err(ExportError::OneName { name: tensor.name });
            }
        }
    }
    Ok(plans)
}
