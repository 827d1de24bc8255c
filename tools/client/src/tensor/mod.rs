//! A dense tensor: the handle that a worker holds.
//!
//! A tensor lies in blocks over all shards (`evershard_proto::tensor`); its users see elements in row-major order, and rows:
//! slices along the first dimension. Everything here is in f32, as the servers keep it, whatever the tensor's dtype: that says what
//! its users have it in, and who converts is whoever has it in something else.
//!
//! Invariants:
//! - blocks are whole: what a part of a tensor shares a block with is never changed by it. So an assignment begins and ends with
//!   a block, and so does a gradient, unless the optimizer leaves alone what has a gradient of zero;
//! - the padding of the last block is never seen and never sent but as zeros.
//!
//! `version.rs` is how current a copy of a tensor is; this file is everything else.
//!
//! Not here: several tensors and tables at once (`parts`).

mod version;

use std::borrow::Cow;
use std::ops::Range;

use evershard_proto::push_body::{Encoding, Operation};
use evershard_proto::tensor::TensorLayout;
use evershard_proto::v1::{ErrorKind, Optimizer, TableDefinition, TensorDtype, optimizer};
use futures_util::future::BoxFuture;

use crate::batch::get_row;
use crate::pull::{self, PullOptions, Pulled, Wanted};
use crate::push::{self, Content, PushHandle, PushOptions, PushReceipt, STREAM_BYTES_MIN};
use crate::{Client, Error, Table};

pub use version::TensorVersion;

/// A handle to a dense tensor; cheap to clone.
///
/// The tensor is stored in fixed-size blocks across the shards. Its rows are the slices along its first
/// dimension. All methods take and return f32 values in row-major order, regardless of [`Tensor::dtype`].
#[derive(Debug, Clone)]
pub struct Tensor {
    table: Table,
    layout: TensorLayout,
}

/// A part of a tensor as the rows of a table: block numbers and whole blocks.
#[derive(Debug)]
pub(crate) struct Blocks<'a> {
    pub(crate) ids: Vec<u64>,
    pub(crate) values: Cow<'a, [f32]>,
    /// Not the first piece of its part.
    pub(crate) continues: bool,
}

impl Tensor {
    /// # Errors
    /// [`Error::Refused`] when the table is no tensor, or is cut into other blocks than this build knows.
    pub(crate) fn new(table: Table) -> Result<Self, Error> {
        let Some(tensor) = &table.definition().tensor else {
            let what = format!("{:?} is a sparse table, not a tensor", table.name());
            return Err(Error::invalid(what));
        };
        let layout = TensorLayout::new(&tensor.shape)
            .map_err(|error| Error::invalid(format!("tensor {:?}: {error}", table.name())))?;
        if table.dim() != layout.dim() as usize {
            let (name, dim, expected) = (table.name(), table.dim(), layout.dim());
            let what = format!(
                "tensor {name:?} has blocks of {dim} elements, but this client expects {expected}: use a \
                 client of the cluster's version"
            );
            return Err(Error::invalid(what));
        }
        Ok(Tensor { table, layout })
    }

    /// As a table of blocks.
    #[doc(hidden)]
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// The tensor's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.table.name()
    }

    /// See [`Table::number`].
    #[must_use]
    pub fn number(&self) -> u32 {
        self.table.number()
    }

    /// See [`Table::origin`].
    #[must_use]
    pub fn origin(&self) -> u32 {
        self.table.origin()
    }

    /// The size of each dimension. Empty for a scalar.
    #[must_use]
    pub fn shape(&self) -> &[u64] {
        self.definition().tensor.as_ref().map_or(&[], |tensor| &tensor.shape)
    }

    /// The element type declared for clients. The servers store f32, and the caller does any conversion.
    #[must_use]
    pub fn dtype(&self) -> TensorDtype {
        self.definition().tensor.as_ref().map_or(TensorDtype::F32, |tensor| tensor.dtype())
    }

    /// How the tensor is divided into blocks and rows.
    #[must_use]
    pub fn layout(&self) -> &TensorLayout {
        &self.layout
    }

    /// The total number of elements.
    #[must_use]
    pub fn elements(&self) -> usize {
        // A tensor that does not fit the address space cannot be pulled either.
        usize::try_from(self.layout.elements()).unwrap_or(usize::MAX)
    }

    /// The tensor's definition when this handle was created.
    #[must_use]
    pub fn definition(&self) -> &TableDefinition {
        self.table.definition()
    }

    /// The client that this handle belongs to.
    #[must_use]
    pub fn client(&self) -> Client {
        self.table.client()
    }

    /// Sets this handle's gradient encoding. [`PushOptions::encoding`] overrides it for one push.
    #[must_use]
    pub fn with_encoding(self, encoding: Encoding) -> Self {
        Tensor { table: self.table.with_encoding(encoding), ..self }
    }

    /// The default encoding of gradients pushed through this handle.
    #[must_use]
    pub fn encoding(&self) -> Encoding {
        self.table.encoding()
    }

    /// Replaces the tensor's optimizer settings. See [`Table::set_optimizer`].
    ///
    /// # Errors
    /// As [`Table::set_optimizer`].
    pub async fn set_optimizer(&self, optimizer: Optimizer) -> Result<Tensor, Error> {
        Ok(Tensor { table: self.table.set_optimizer(optimizer).await?, layout: self.layout })
    }

    /// Pulls the whole tensor into `out`, without changing anything on the servers.
    ///
    /// # Errors
    /// As [`Table::pull`].
    pub async fn pull(&self, out: &mut [f32]) -> Result<(), Error> {
        self.pull_elements(0..self.layout.elements(), None, out).await.map(|_| ())
    }

    /// Like [`Tensor::pull`], but returns a new vector.
    ///
    /// # Errors
    /// As [`Tensor::pull`].
    pub async fn pull_vec(&self) -> Result<Vec<f32>, Error> {
        let mut out = vec![0.0; self.elements()];
        self.pull(&mut out).await?;
        Ok(out)
    }

    /// Pulls a range of rows. Only the blocks that overlap the range are transferred.
    ///
    /// # Errors
    /// As [`Tensor::pull`], or `OutOfRange` for rows past the end of the tensor.
    pub async fn pull_rows(&self, rows: Range<u64>, out: &mut [f32]) -> Result<(), Error> {
        self.pull_elements(self.elements_of(&rows)?, None, out).await.map(|_| ())
    }

    /// Updates `out`, which must hold the tensor at `version`, and returns the new version. Only changed
    /// blocks are transferred. If `version` is `None` or obsolete, as after a split or restore, all blocks
    /// are.
    ///
    /// After an error, `out` may be partly updated. It is safe to retry with the same `version`.
    ///
    /// # Errors
    /// As [`Tensor::pull`].
    pub async fn pull_if_newer(
        &self,
        version: Option<&TensorVersion>,
        out: &mut [f32],
    ) -> Result<TensorVersion, Error> {
        let inner = &self.table.bound.inner;
        let deadline = inner.deadline();
        // A round that an unsafe recovery came into says nothing: indexes of the history that it gave up may be used again.
        loop {
            let (epoch, number) = (inner.routing.recovery_epoch(), self.number());
            let routing = inner.routing.table(deadline).await?;
            let since = version.filter(|version| version.is_of(number, epoch, &routing));
            let newer_than = since.map(TensorVersion::indexes);
            let pulled = self.pull_elements(0..self.layout.elements(), newer_than.as_ref(), out).await?;
            if inner.routing.recovery_epoch() == epoch && self.number() == number {
                return Ok(TensorVersion::new(number, epoch, &routing, since, pulled));
            }
        }
    }

    /// Pushes the gradient of the whole tensor. Returns after a quorum has logged it and each block has been
    /// updated exactly once.
    ///
    /// # Errors
    /// After [`Error::Refused`] or [`Error::Unavailable`], the push was not applied. The ids in an
    /// [`Error::PartialPush`] are block numbers.
    pub async fn push(&self, gradient: &[f32]) -> Result<PushReceipt, Error> {
        self.push_begin(gradient, PushOptions::default()).await?.wait().await
    }

    /// Starts a [`Tensor::push`] without waiting for the result.
    ///
    /// # Errors
    /// As [`Table::push_begin`].
    pub async fn push_begin(&self, gradient: &[f32], options: PushOptions) -> Result<PushHandle, Error> {
        self.push_rows_begin(0..self.layout.rows(), gradient, options).await
    }

    /// Pushes the gradient of a range of rows. Blocks outside the range are unchanged.
    ///
    /// # Errors
    /// As [`Tensor::push`], or `Invalid` if the range covers only part of a block: see
    /// [`TensorLayout::aligned_rows`]. SGD and Adagrad without momentum or weight decay accept any range,
    /// because a zero gradient changes nothing for them.
    pub async fn push_rows(&self, rows: Range<u64>, gradient: &[f32]) -> Result<PushReceipt, Error> {
        self.push_rows_begin(rows, gradient, PushOptions::default()).await?.wait().await
    }

    /// Starts a [`Tensor::push_rows`] without waiting for the result.
    ///
    /// # Errors
    /// As [`Tensor::push_rows`].
    pub async fn push_rows_begin(
        &self,
        rows: Range<u64>,
        gradient: &[f32],
        options: PushOptions,
    ) -> Result<PushHandle, Error> {
        let blocks = self.gradient(&rows, gradient)?;
        self.begin(Operation::Gradient, &blocks, options).await
    }

    /// Overwrites the whole tensor, and keeps its optimizer state. This is not atomic: a concurrent pull may
    /// see both old and new blocks.
    ///
    /// # Errors
    /// As [`Tensor::push`].
    pub async fn assign(&self, values: &[f32]) -> Result<PushReceipt, Error> {
        self.assign_rows(0..self.layout.rows(), values).await
    }

    /// Overwrites a range of rows.
    ///
    /// # Errors
    /// As [`Tensor::push`], or `Invalid` if the range covers only part of a block: see
    /// [`TensorLayout::aligned_rows`].
    pub async fn assign_rows(&self, rows: Range<u64>, values: &[f32]) -> Result<PushReceipt, Error> {
        self.require_whole_blocks(&rows, "assigned")?;
        self.store(Operation::Set, &rows, values).await
    }

    /// Starts overwriting consecutive blocks, beginning with block `first`, without waiting for the result.
    /// Use it to upload a tensor in chunks that do not align with its rows.
    ///
    /// # Errors
    /// As [`Table::push_begin`], or `Invalid` unless `values` ends at a block boundary or at the end of the
    /// tensor.
    pub async fn assign_blocks_begin(&self, first: u64, values: &[f32]) -> Result<PushHandle, Error> {
        let start = first.saturating_mul(u64::from(self.layout.dim()));
        let elements = start..start.saturating_add(values.len() as u64);
        if elements.end > self.layout.elements() || !self.layout.is_whole_blocks(&elements) {
            let what = format!(
                "tensor {:?}: elements {start} to {} do not cover whole blocks",
                self.name(),
                elements.end
            );
            return Err(Error::invalid(what));
        }
        self.begin(Operation::Set, &self.blocks_of(&elements, values), PushOptions::default()).await
    }

    /// [`Table::replace_begin`] for blocks. The weights of the last block are padded with zeros.
    ///
    /// # Errors
    /// As [`Table::push_begin`].
    pub async fn replace_blocks_begin(&self, blocks: &[u64], rows: &[f32]) -> Result<PushHandle, Error> {
        self.table.replace_begin(blocks, rows).await
    }

    /// Adds values to the whole tensor, bypassing the optimizer.
    ///
    /// # Errors
    /// As [`Tensor::push`].
    pub async fn add(&self, values: &[f32]) -> Result<PushReceipt, Error> {
        self.add_rows(0..self.layout.rows(), values).await
    }

    /// Adds values to a range of rows, which need not align with blocks. Other rows are unchanged.
    ///
    /// # Errors
    /// As [`Tensor::push`].
    pub async fn add_rows(&self, rows: Range<u64>, values: &[f32]) -> Result<PushReceipt, Error> {
        self.store(Operation::Add, &rows, values).await
    }

    async fn store(
        &self,
        operation: Operation,
        rows: &Range<u64>,
        values: &[f32],
    ) -> Result<PushReceipt, Error> {
        self.begin(operation, &self.blocks(rows, values)?, PushOptions::default()).await?.wait().await
    }

    async fn begin(
        &self,
        operation: Operation,
        pieces: &[Blocks<'_>],
        options: PushOptions,
    ) -> Result<PushHandle, Error> {
        let contents: Vec<_> = pieces
            .iter()
            .map(|piece| Content {
                continues: piece.continues,
                ..self.table.content(operation, &piece.ids, &piece.values, options)
            })
            .collect();
        push::begin(&self.table.bound.inner, &contents, options).await
    }

    /// A gradient as blocks, if it can be pushed.
    pub(crate) fn gradient<'a>(
        &self,
        rows: &Range<u64>,
        gradient: &'a [f32],
    ) -> Result<Vec<Blocks<'a>>, Error> {
        if !self.definition().optimizer.as_ref().is_some_and(leaves_zeros_alone) {
            self.require_whole_blocks(rows, "pushed (with this optimizer)")?;
        }
        self.blocks(rows, gradient)
    }

    fn require_whole_blocks(&self, rows: &Range<u64>, what: &str) -> Result<(), Error> {
        if self.layout.is_whole_blocks(&self.elements_of(rows)?) {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "tensor {:?}: rows {} to {} share a block with others, and only whole blocks can be {what}: {} rows at a time, or to \
             the end",
            self.name(),
            rows.start,
            rows.end,
            self.layout.aligned_rows()
        )))
    }

    /// Elements of rows, with zeros for what else is in their blocks.
    fn blocks<'a>(&self, rows: &Range<u64>, values: &'a [f32]) -> Result<Vec<Blocks<'a>>, Error> {
        let elements = self.elements_of(rows)?;
        self.check_length(&elements, values.len())?;
        Ok(self.blocks_of(&elements, values))
    }

    /// Splits the partial blocks off the ends of a large part, so that only those are copied for padding.
    fn blocks_of<'a>(&self, elements: &Range<u64>, values: &'a [f32]) -> Vec<Blocks<'a>> {
        if size_of_val(values) < STREAM_BYTES_MIN {
            return vec![self.padded(elements, values, false)];
        }
        let (Range { start, end }, dim) = (elements.clone(), u64::from(self.layout.dim()));
        let whole = start.next_multiple_of(dim)..end / dim * dim;
        let pieces =
            [start..whole.start, whole.clone(), whole.end..end].into_iter().filter(|p| !p.is_empty());
        pieces
            .map(|p| {
                self.padded(
                    &p,
                    &values[(p.start - start) as usize..(p.end - start) as usize],
                    p.start > start,
                )
            })
            .collect()
    }

    /// As many elements as there are values.
    fn padded<'a>(&self, elements: &Range<u64>, values: &'a [f32], continues: bool) -> Blocks<'a> {
        let ids: Vec<u64> = self.layout.blocks_of(elements).collect();
        let dim = self.layout.dim() as usize;
        if ids.len() * dim == values.len() {
            return Blocks { ids, values: Cow::Borrowed(values), continues };
        }
        // Fits: below `dim`.
        let before = (elements.start % u64::from(self.layout.dim())) as usize;
        let mut padded = vec![0.0; ids.len() * dim];
        padded[before..before + values.len()].copy_from_slice(values);
        Blocks { ids, values: Cow::Owned(padded), continues }
    }

    fn check_length(&self, elements: &Range<u64>, length: usize) -> Result<(), Error> {
        let expected = elements.end - elements.start;
        if length as u64 == expected {
            return Ok(());
        }
        let what = format!("tensor {:?}: {expected} values are needed, {length} were given", self.name());
        Err(Error::refused(ErrorKind::LengthMismatch, what))
    }

    /// # Errors
    /// OUT_OF_RANGE.
    pub(crate) fn elements_of(&self, rows: &Range<u64>) -> Result<Range<u64>, Error> {
        self.layout.elements_of(rows).map_err(|error| {
            Error::refused(ErrorKind::OutOfRange, format!("tensor {:?}: {error}", self.name()))
        })
    }

    /// Pulls elements; of groups in `newer_than` only blocks that were changed since.
    fn pull_elements<'a>(
        &'a self,
        elements: Range<u64>,
        newer_than: Option<&'a std::collections::BTreeMap<u64, u64>>,
        out: &'a mut [f32],
    ) -> BoxFuture<'a, Result<Pulled, Error>> {
        Box::pin(async move {
            self.check_length(&elements, out.len())?;
            let ids: Vec<u64> = self.layout.blocks_of(&elements).collect();
            let dim = u64::from(self.layout.dim());
            let mut take = |_: usize, place: usize, row: &[u8]| {
                let block = ids[place] * dim..(ids[place] + 1) * dim;
                let (start, end) = (block.start.max(elements.start), block.end.min(elements.end));
                // All fit: `out` has as many elements as are asked for.
                let from = ((start - block.start) * 4) as usize;
                let to = (start - elements.start) as usize..(end - elements.start) as usize;
                get_row(&mut out[to], &row[from..]);
            };
            loop {
                let wanted = Wanted {
                    newer_than,
                    ..Wanted::all((self.number(), self.table.name()), self.table.dim(), &ids)
                };
                match pull::pull_each(&self.table.bound.inner, &[wanted], PullOptions::default(), &mut take)
                    .await
                {
                    Err(error) if self.table.bound.was_renumbered(wanted.table, &error).await => {}
                    pulled => return pulled,
                }
            }
        })
    }
}

/// Whether a gradient of zero changes nothing of an element: neither weight nor state.
fn leaves_zeros_alone(optimizer: &Optimizer) -> bool {
    let is_without_memory =
        matches!(optimizer.kind, Some(optimizer::Kind::Sgd(_) | optimizer::Kind::Adagrad(_)));
    is_without_memory && optimizer.weight_decay == 0.0
}
