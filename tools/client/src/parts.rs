//! Tables and tensors, several at once: what a model reads in a forward pass and pushes in a backward pass, in one round trip.
//!
//! Invariant: what is pushed together is checked together, before any of it is sent.
//!
//! Not here: what becomes of one of them (`table`, `tensor`).

use std::borrow::Cow;
use std::ops::Range;

use evershard_proto::push_body::Operation;
use futures_util::future::BoxFuture;
use futures_util::future::{try_join, try_join_all};

use crate::batch::get_row;
use crate::bound::Bound;
use crate::pull::{PullOptions, Wanted, check_output, pull_each};
use crate::push::{Content, PushOptions};
use crate::tensor::Blocks;
use crate::{Error, Table, Tensor, TensorVersion};

/// What to push to one table or tensor.
#[derive(Debug, Clone)]
pub enum PushPart<'a> {
    /// Gradients of rows: see [`Table::push`].
    Rows {
        /// The table.
        table: &'a Table,
        /// The rows' ids.
        ids: &'a [u64],
        /// `ids.len() x dim` values in row-major order.
        gradients: &'a [f32],
    },
    /// The gradient of a whole tensor: see [`Tensor::push`].
    Tensor {
        /// The tensor.
        tensor: &'a Tensor,
        /// One value per element of the tensor, in row-major order.
        gradient: &'a [f32],
    },
    /// The gradient of some rows of a tensor: see [`Tensor::push_rows`].
    TensorRows {
        /// The tensor.
        tensor: &'a Tensor,
        /// A range along the tensor's first dimension.
        rows: Range<u64>,
        /// One value per element of those rows, in row-major order.
        gradient: &'a [f32],
    },
}

/// What to pull from one table or tensor.
#[derive(Debug)]
pub enum PullPart<'a> {
    /// Rows: see [`Table::pull`].
    Rows {
        /// The table.
        table: &'a Table,
        /// The rows' ids.
        ids: &'a [u64],
        /// Receives `ids.len() x dim` values in row-major order.
        out: &'a mut [f32],
    },
    /// A whole tensor: see [`Tensor::pull`].
    Tensor {
        /// The tensor.
        tensor: &'a Tensor,
        /// Receives all elements in row-major order.
        out: &'a mut [f32],
    },
    /// Some rows of a tensor: see [`Tensor::pull_rows`].
    TensorRows {
        /// The tensor.
        tensor: &'a Tensor,
        /// A range along the tensor's first dimension.
        rows: Range<u64>,
        /// Receives the elements of those rows in row-major order.
        out: &'a mut [f32],
    },
    /// The changed blocks of a tensor: see [`Tensor::pull_if_newer`].
    TensorIfNewer {
        /// The tensor.
        tensor: &'a Tensor,
        /// The version that `out` holds, or `None` to pull everything. A successful pull updates it.
        version: &'a mut Option<TensorVersion>,
        /// A copy of the whole tensor, which is updated in place.
        out: &'a mut [f32],
    },
}

impl PullPart<'_> {
    async fn pull(&mut self) -> Result<(), Error> {
        match self {
            PullPart::Rows { table, ids, out } => table.pull(ids, out).await,
            PullPart::Tensor { tensor, out } => tensor.pull(out).await,
            PullPart::TensorRows { tensor, rows, out } => tensor.pull_rows(rows.clone(), out).await,
            PullPart::TensorIfNewer { tensor, version, out } => {
                let now = tensor.pull_if_newer(version.as_ref(), out).await?;
                **version = Some(now);
                Ok(())
            }
        }
    }
}

/// A part as a table's rows.
#[derive(Debug)]
pub(crate) struct Prepared<'a> {
    table: &'a Table,
    ids: Cow<'a, [u64]>,
    values: Cow<'a, [f32]>,
    continues: bool,
}

impl<'a> Prepared<'a> {
    /// # Errors
    /// What can be said of one part alone.
    fn pieces(part: &PushPart<'a>) -> Result<Vec<Self>, Error> {
        let blocks = |tensor: &'a Tensor, rows: Range<u64>, gradient: &'a [f32]| {
            let blocks = tensor.gradient(&rows, gradient)?;
            Ok(blocks
                .into_iter()
                .map(|Blocks { ids, values, continues }| Prepared {
                    table: tensor.table(),
                    ids: Cow::Owned(ids),
                    values,
                    continues,
                })
                .collect())
        };
        match part {
            PushPart::Rows { table, ids, gradients } => Ok(vec![Prepared {
                table,
                ids: Cow::Borrowed(ids),
                values: Cow::Borrowed(gradients),
                continues: false,
            }]),
            PushPart::Tensor { tensor, gradient } => blocks(tensor, 0..tensor.layout().rows(), gradient),
            PushPart::TensorRows { tensor, rows, gradient } => blocks(tensor, rows.clone(), gradient),
        }
    }

    /// The numbers and dims of the tables among `parts` whose rules count steps.
    pub(crate) fn stepped_tables(parts: &[Self]) -> Vec<(u32, u32)> {
        let counts_steps = |part: &&Self| {
            let eviction = part.table.definition().eviction.unwrap_or_default();
            !part.ids.is_empty() && (eviction.steps_to_live > 0 || eviction.half_life_steps > 0)
        };
        let tables =
            parts.iter().filter(counts_steps).map(|part| (part.table.number(), part.table.dim() as u32));
        Vec::from_iter(std::collections::BTreeSet::from_iter(tables))
    }

    /// All parts of a push.
    ///
    /// # Errors
    /// Of the first part that cannot be pushed.
    pub(crate) fn all(parts: &[PushPart<'a>]) -> Result<Vec<Self>, Error> {
        let pieces: Vec<_> = parts.iter().map(Prepared::pieces).collect::<Result<_, _>>()?;
        Ok(pieces.into_iter().flatten().collect())
    }

    pub(crate) fn content(&self, options: PushOptions) -> Content<'_> {
        Content {
            continues: self.continues,
            ..self.table.content(Operation::Gradient, &self.ids, &self.values, options)
        }
    }
}

/// Rows of a table, and where they go.
type Rows<'a> = (&'a Bound, &'a [u64], &'a mut [f32]);

/// The tables of one client share their requests.
pub(crate) fn pull_all<'a>(parts: &'a mut [PullPart<'_>]) -> BoxFuture<'a, Result<(), Error>> {
    Box::pin(async move {
        let (mut by_client, mut tensors) = (Vec::<Vec<Rows<'_>>>::new(), Vec::new());
        for part in parts {
            match part {
                PullPart::Rows { table, ids, out } => {
                    check_output(ids, table.dim(), out)?;
                    let rows: Rows<'_> = (&table.bound, ids, out);
                    match by_client.iter_mut().find(|tables| tables[0].0.shares_client(rows.0)) {
                        Some(tables) => tables.push(rows),
                        None => by_client.push(vec![rows]),
                    }
                }
                tensor => tensors.push(tensor.pull()),
            }
        }
        let mut tables = Vec::new();
        for own in by_client {
            tables.push(pull_tables(own));
        }
        try_join(try_join_all(tables), try_join_all(tensors)).await.map(drop)
    })
}

async fn pull_tables(mut tables: Vec<Rows<'_>>) -> Result<(), Error> {
    loop {
        let (mut used, mut wanted) = (Vec::with_capacity(tables.len()), Vec::with_capacity(tables.len()));
        for &(table, ids, _) in &tables {
            let number = table.number();
            used.push((table, number));
            wanted.push(Wanted::all((number, table.name()), table.dim(), ids));
        }
        let take = |position: usize, place: usize, row: &[u8]| {
            let dim = row.len() / 4;
            get_row(&mut tables[position].2[place * dim..][..dim], row);
        };
        match pull_each(&used[0].0.inner, &wanted, PullOptions::default(), take).await {
            Err(error) if Bound::any_renumbered(&used, &error).await => {}
            pulled => return pulled.map(drop),
        }
    }
}
