//! A table: the handle that a worker holds.

use std::sync::Arc;

use evershard_proto::push_body::{Encoding, Operation, counts_occurrences};
use evershard_proto::v1::{
    Admission, Eviction, IdType, Optimizer, SetOptimizerRequest, SetRulesRequest, TableDefinition,
    TableDescription,
};

use crate::Error;
use crate::binding::Binding;
use crate::bound::Bound;
use crate::context::{Client, Inner};
use crate::pull::{self, PullInfo, PullOptions, Wanted};
use crate::push::{self, Content, PushHandle, PushOptions, PushReceipt};
use crate::scan::{self, ScanOptions, TableScan};

/// A handle to a sparse table, which maps `u64` ids to rows of floats; cheap to clone.
#[derive(Debug, Clone)]
pub struct Table {
    pub(crate) bound: Bound,
    encoding: Encoding,
    times: Option<Arc<[u32]>>,
}

impl Table {
    pub(crate) fn new(inner: Arc<Inner>, description: &TableDescription) -> Self {
        let binding = Arc::new(Binding::new(description));
        let definition = Arc::new(description.definition.clone().unwrap_or_default());
        Table { bound: Bound { inner, binding, definition }, encoding: Encoding::F32, times: None }
    }

    /// The same table through another client.
    pub(crate) fn through(&self, inner: Arc<Inner>) -> Self {
        Table { bound: Bound { inner, ..self.bound.clone() }, ..self.clone() }
    }

    /// Runs `call` with the table's number, and again if a restore has changed it.
    async fn with_number<T, F: Future<Output = Result<T, Error>>>(
        &self,
        call: impl Fn(u32) -> F,
    ) -> Result<T, Error> {
        loop {
            let number = self.number();
            match call(number).await {
                Err(error) if self.bound.was_renumbered(number, &error).await => {}
                result => return result,
            }
        }
    }

    /// Sets this handle's gradient encoding. [`PushOptions::encoding`] overrides it for one push.
    #[must_use]
    pub fn with_encoding(mut self, encoding: Encoding) -> Self {
        self.encoding = encoding;
        self
    }

    /// A handle for one push of gradients, in which row `i` is the sum of `times[i]` occurrences of its id. The result is
    /// that of pushing a row of zeros for each repeat.
    #[doc(hidden)]
    #[must_use]
    pub fn with_counts(mut self, times: &[u32]) -> Self {
        self.times = Some(times.into());
        self
    }

    /// The default encoding of gradients pushed through this handle.
    #[must_use]
    pub fn encoding(&self) -> Encoding {
        self.encoding
    }

    /// The table's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.bound.name()
    }

    /// The number of floats per row.
    #[must_use]
    pub fn dim(&self) -> usize {
        self.bound.dim()
    }

    /// The number that the servers use for the table. A restore of its namespace changes it, and the handle follows.
    #[must_use]
    pub fn number(&self) -> u32 {
        self.bound.number()
    }

    /// The table's first number, which identifies it across restores of its namespace.
    #[must_use]
    pub fn origin(&self) -> u32 {
        self.bound.binding.origin()
    }

    /// Which table the handle means, and whether it has written.
    #[doc(hidden)]
    #[must_use]
    pub fn binding(&self) -> Arc<Binding> {
        self.bound.binding.clone()
    }

    /// Whether this is the table that a handle of another client, with this [`Binding`], means by now.
    #[doc(hidden)]
    #[must_use]
    pub fn continues(&self, origin: u32, has_written: bool) -> bool {
        let routing = self.bound.inner.routing.known();
        let is_restored = routing.is_some_and(|known| known.routing.restored_tables.contains(&self.number()));
        self.origin() == origin || (is_restored && !has_written)
    }

    /// The table's definition when this handle was created. It does not reflect later changes.
    #[must_use]
    pub fn definition(&self) -> &TableDefinition {
        &self.bound.definition
    }

    /// Replaces all of the table's optimizer settings, such as the learning rate, schedule, weight decay and
    /// clipping. Weights and optimizer state are kept.
    ///
    /// Every push that starts after this returns uses the new settings. A concurrent push may use the old
    /// settings on some shards and the new ones on others. The call is idempotent. If several calls race, all
    /// shards end up with the settings of the same call.
    ///
    /// Returns a handle with the new definition. Other handles keep working, but their [`Table::definition`]
    /// is not updated.
    ///
    /// # Errors
    /// [`Error::Refused`] with `Conflict` for a different kind of optimizer, `Invalid` for invalid settings,
    /// or `UnknownTable`. After [`Error::Unavailable`], some shards may already use the new settings. The
    /// servers finish any change that they have started, and it is safe to repeat the call.
    pub async fn set_optimizer(&self, optimizer: Optimizer) -> Result<Table, Error> {
        self.bound.binding.note_write();
        let set = |number| {
            self.bound.inner.admin.set_optimizer(SetOptimizerRequest {
                name: self.name().to_owned(),
                number,
                optimizer: Some(optimizer),
                expected_version: None,
            })
        };
        let description = self.with_number(set).await?;
        let definition = description.definition.map_or_else(|| self.bound.definition.clone(), Arc::new);
        Ok(Table { bound: Bound { definition, ..self.bound.clone() }, ..self.clone() })
    }

    /// Replaces the table's admission rule, its eviction rule, or both, as [`Table::set_optimizer`] replaces its optimizer.
    /// `None` leaves a rule as it is.
    ///
    /// # Errors
    /// As [`Table::set_optimizer`], or `Conflict` if the new rules need different data in rows or pushes, as
    /// adding `max_rows` does.
    pub async fn set_rules(
        &self,
        admission: Option<Admission>,
        eviction: Option<Eviction>,
    ) -> Result<Table, Error> {
        self.bound.binding.note_write();
        let set = |number| {
            self.bound.inner.admin.set_rules(SetRulesRequest {
                name: self.name().to_owned(),
                number,
                admission,
                eviction,
                id_type: 0,
            })
        };
        let description = self.with_number(set).await?;
        let definition = description.definition.map_or_else(|| self.bound.definition.clone(), Arc::new);
        Ok(Table { bound: Bound { definition, ..self.bound.clone() }, ..self.clone() })
    }

    /// Records how the table's ids are presented in exports, unless it has a higher type already.
    ///
    /// # Errors
    /// As [`Table::set_optimizer`].
    pub async fn raise_id_type(&self, id_type: IdType) -> Result<(), Error> {
        let request =
            SetRulesRequest { name: self.name().to_owned(), id_type: id_type.into(), ..Default::default() };
        let set = |number| self.bound.inner.admin.set_rules(SetRulesRequest { number, ..request.clone() });
        self.with_number(set).await.map(drop)
    }

    /// The table's id type as the cluster has it now.
    ///
    /// # Errors
    /// [`Error::Unavailable`] on a timeout.
    pub async fn id_type(&self) -> Result<IdType, Error> {
        let routing = self.client().routing_with(&[self.name().to_owned()]).await?;
        let listed = routing.tables.iter().find(|table| table.number == self.number());
        let now = listed.and_then(|table| table.definition.as_ref()).map(TableDefinition::id_type);
        Ok(now.unwrap_or_default().max(self.definition().id_type()))
    }

    /// The client that this handle belongs to.
    #[must_use]
    pub fn client(&self) -> Client {
        Client { inner: self.bound.inner.clone() }
    }

    /// Pulls the rows for `ids` into `out`, which holds `ids.len() x dim` values in row-major order. A row
    /// that does not exist reads as its initial value, and is not created.
    ///
    /// # Errors
    /// [`Error::Refused`] if, for example, `out` has the wrong length or the table was dropped.
    /// [`Error::Unavailable`] on a timeout.
    pub async fn pull(&self, ids: &[u64], out: &mut [f32]) -> Result<(), Error> {
        self.pull_with(ids, PullOptions::default(), out).await.map(|_| ())
    }

    /// Like [`Table::pull`], but returns a new vector.
    ///
    /// # Errors
    /// As [`Table::pull`].
    pub async fn pull_vec(&self, ids: &[u64]) -> Result<Vec<f32>, Error> {
        let mut out = vec![0.0; ids.len() * self.dim()];
        self.pull(ids, &mut out).await?;
        Ok(out)
    }

    /// Like [`Table::pull`], with options. Also returns metadata about the rows.
    ///
    /// # Errors
    /// As [`Table::pull`].
    pub async fn pull_with(
        &self,
        ids: &[u64],
        options: PullOptions,
        out: &mut [f32],
    ) -> Result<PullInfo, Error> {
        loop {
            let wanted = Wanted::all((self.number(), self.name()), self.dim(), ids);
            match pull::pull(&self.bound.inner, wanted, options, out).await {
                Err(error) if self.bound.was_renumbered(wanted.table, &error).await => {}
                result => return result,
            }
        }
    }

    /// Starts reading all existing rows, in pieces of bounded size and in no particular order. Each piece is
    /// consistent, but pushes may be applied between pieces.
    #[must_use]
    pub fn scan(&self, options: ScanOptions) -> TableScan {
        TableScan::new(self.bound.clone(), options)
    }

    /// Counts the rows that have been written and not removed.
    ///
    /// # Errors
    /// As [`Table::pull`]. Also [`Error::Unavailable`] if a recently started replica does not finish counting
    /// before the deadline.
    pub async fn size(&self, options: ScanOptions) -> Result<u64, Error> {
        self.with_number(|number| scan::size(&self.bound.inner, (number, self.name()), options)).await
    }

    /// Returns the exact top `k` rows for each query. `queries` holds `n x dim` values. The servers do the
    /// search, and skip rows that were never written or are not finite.
    ///
    /// ```no_run
    /// # async fn example(items: evershard::Table, user: &[f32], seen: &[u64]) -> Result<(), evershard::Error> {
    /// let options = evershard::TopKOptions { exclude: &[seen], ..Default::default() };
    /// let best = items.top_k(user, 10, options).await?;
    /// println!("{:?} {:?}", best[0].ids, best[0].scores);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Refused`] for a query that is not finite or past a limit; otherwise as [`Table::pull`].
    pub async fn top_k(
        &self,
        queries: &[f32],
        k: u32,
        options: crate::TopKOptions<'_>,
    ) -> Result<Vec<crate::Matches>, Error> {
        self.with_number(|_| crate::top_k::search(&self.bound, queries, k, options)).await
    }

    /// Reduces the rows that a pull of `ids` would return, on the leaders. Returns a value for each id, or `dim` values for
    /// each of several parts of the ids, which the caller merges. `None` if the cluster's version is too low.
    ///
    /// # Errors
    /// As [`Table::pull`].
    #[doc(hidden)]
    pub async fn summarize(&self, ids: &[u64], summary: crate::Summary) -> Result<Option<Vec<f64>>, Error> {
        self.with_number(|_| crate::summary::summarize(&self.bound, ids, summary)).await
    }

    /// Pushes `ids.len() x dim` gradients, summing those of repeated ids. Returns after a quorum has logged
    /// them and they have been applied exactly once.
    ///
    /// # Errors
    /// After [`Error::Refused`] or [`Error::Unavailable`], the push was not applied. [`Error::PartialPush`]
    /// reports the outcome of each id.
    pub async fn push(&self, ids: &[u64], gradients: &[f32]) -> Result<PushReceipt, Error> {
        self.push_with(ids, gradients, PushOptions::default()).await
    }

    /// Like [`Table::push`], with options.
    ///
    /// # Errors
    /// As [`Table::push`].
    pub async fn push_with(
        &self,
        ids: &[u64],
        gradients: &[f32],
        options: PushOptions,
    ) -> Result<PushReceipt, Error> {
        self.push_begin(ids, gradients, options).await?.wait().await
    }

    /// Starts a push without waiting for the result. Each shard applies this client's pushes in the order in
    /// which they were started.
    ///
    /// # Errors
    /// [`Error::Refused`] for invalid input, such as mismatched lengths. [`PushHandle::wait`] returns the
    /// servers' errors.
    pub async fn push_begin(
        &self,
        ids: &[u64],
        gradients: &[f32],
        options: PushOptions,
    ) -> Result<PushHandle, Error> {
        self.begin(Operation::Gradient, ids, gradients, options).await
    }

    /// Overwrites the weights of rows. If an id is repeated, its last values are used.
    ///
    /// # Errors
    /// As [`Table::push`].
    pub async fn assign(&self, ids: &[u64], values: &[f32]) -> Result<PushReceipt, Error> {
        self.assign_begin(ids, values).await?.wait().await
    }

    /// Starts overwriting rows together with their optimizer state. `rows` has the layout of
    /// [`Operation::Replace`]. Needs cluster version 6.
    ///
    /// # Errors
    /// As [`Table::push_begin`].
    pub async fn replace_begin(&self, ids: &[u64], rows: &[f32]) -> Result<PushHandle, Error> {
        let (options, dim) = (PushOptions::default(), (rows.len() / ids.len().max(1)).max(self.dim()));
        push::begin(
            &self.bound.inner,
            &[Content { dim, ..self.content(Operation::Replace, ids, rows, options) }],
            options,
        )
        .await
    }

    /// Starts a [`Table::assign`] without waiting for the result.
    ///
    /// # Errors
    /// As [`Table::push_begin`].
    pub async fn assign_begin(&self, ids: &[u64], values: &[f32]) -> Result<PushHandle, Error> {
        self.begin(Operation::Set, ids, values, PushOptions::default()).await
    }

    /// Adds values to rows, bypassing the optimizer.
    ///
    /// # Errors
    /// As [`Table::push`].
    pub async fn add(&self, ids: &[u64], values: &[f32]) -> Result<PushReceipt, Error> {
        self.begin(Operation::Add, ids, values, PushOptions::default()).await?.wait().await
    }

    /// Removes rows. Later pulls return their initial values.
    ///
    /// # Errors
    /// As [`Table::push`].
    pub async fn remove(&self, ids: &[u64]) -> Result<PushReceipt, Error> {
        self.begin(Operation::Remove, ids, &[], PushOptions::default()).await?.wait().await
    }

    /// Removes all rows, atomically and exactly once on each shard. Later pulls return initial values.
    ///
    /// This client's earlier pushes are cleared, and its later ones are kept. A concurrent push from another
    /// client may be cleared on some shards and kept on others.
    ///
    /// # Errors
    /// As [`Table::push`]. An [`Error::PartialPush`] lists no ids, and its retry clears the shards that have
    /// not answered.
    pub async fn clear(&self) -> Result<PushReceipt, Error> {
        self.bound.binding.note_write();
        self.with_number(|number| async move {
            push::clear(&self.bound.inner, number, self.name()).await?.wait().await
        })
        .await
    }

    /// Pulls the rows into `out`, and then pushes gradients to them. `out` has the values from before the
    /// push.
    ///
    /// # Errors
    /// As [`Table::pull`] and [`Table::push`].
    pub async fn push_pull(
        &self,
        ids: &[u64],
        gradients: &[f32],
        out: &mut [f32],
    ) -> Result<PushReceipt, Error> {
        self.pull(ids, out).await?;
        self.push(ids, gradients).await
    }

    /// Pushes gradients and returns the updated rows, in one round trip. The rows include this push, and may include
    /// concurrent ones.
    ///
    /// # Errors
    /// As [`Table::push`]. If only the read fails, [`Error::PartialPush`] lists every id as applied.
    pub async fn push_pull_updated(
        &self,
        ids: &[u64],
        gradients: &[f32],
        options: PushOptions,
        out: &mut [f32],
    ) -> Result<PushReceipt, Error> {
        push::push_and_read(
            &self.bound.inner,
            self.content(Operation::Gradient, ids, gradients, options),
            options,
            out,
        )
        .await
    }

    async fn begin(
        &self,
        operation: Operation,
        ids: &[u64],
        values: &[f32],
        options: PushOptions,
    ) -> Result<PushHandle, Error> {
        push::begin(&self.bound.inner, &[self.content(operation, ids, values, options)], options).await
    }

    pub(crate) fn content<'a>(
        &'a self,
        operation: Operation,
        ids: &'a [u64],
        values: &'a [f32],
        options: PushOptions,
    ) -> Content<'a> {
        self.bound.binding.note_write();
        let non_finite = self.bound.definition.non_finite();
        let encoding = match operation {
            Operation::Gradient => options.encoding.unwrap_or(self.encoding),
            _ => Encoding::F32,
        };
        let (name, dim) = (self.name(), self.dim());
        let counts = counts_occurrences(&self.bound.definition);
        Content {
            table: self.number(),
            name,
            dim,
            operation,
            encoding,
            ids,
            values,
            non_finite,
            counts,
            continues: false,
            urgent: None,
            rate: None,
            times: self.times.as_deref().filter(|_| operation == Operation::Gradient),
        }
    }
}
