//! A table: the handle that a worker holds.

use std::sync::Arc;

use evershard_proto::push_body::{Encoding, Operation, counts_occurrences};
use evershard_proto::v1::{
    Admission, Eviction, Optimizer, SetOptimizerRequest, SetRulesRequest, TableDefinition, TableDescription,
};

use crate::Error;
use crate::binding::Binding;
use crate::bound::Bound;
use crate::context::{Client, Inner};
use crate::pull::{self, PullInfo, PullOptions, Wanted};
use crate::push::{self, Content, PushHandle, PushOptions, PushReceipt};
use crate::scan::{self, ScanOptions, TableScan};

/// A table of a cluster; cheap to clone.
#[derive(Debug, Clone)]
pub struct Table {
    pub(crate) bound: Bound,
    encoding: Encoding,
}

impl Table {
    pub(crate) fn new(inner: Arc<Inner>, description: &TableDescription) -> Self {
        let binding = Arc::new(Binding::new(description));
        let definition = Arc::new(description.definition.clone().unwrap_or_default());
        Table { bound: Bound { inner, binding, definition }, encoding: Encoding::F32 }
    }

    /// The same table through another client.
    pub(crate) fn through(&self, inner: Arc<Inner>) -> Self {
        Table { bound: Bound { inner, ..self.bound.clone() }, ..*self }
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

    /// The same table; gradients pushed through this handle travel as `encoding`, unless a push says otherwise.
    #[must_use]
    pub fn with_encoding(mut self, encoding: Encoding) -> Self {
        self.encoding = encoding;
        self
    }

    /// How gradients that are pushed through this handle travel.
    #[must_use]
    pub fn encoding(&self) -> Encoding {
        self.encoding
    }

    /// The table's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.bound.name()
    }

    /// Floats a row.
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

    /// How it was defined when this handle was made. See [`Table::set_optimizer`].
    #[must_use]
    pub fn definition(&self) -> &TableDefinition {
        &self.bound.definition
    }

    /// Gives the table other hyper-parameters (learning rate, schedule, weight decay, clipping, ...): all of them as `optimizer`
    /// says. When this returns they are in force on every shard, for every client's pushes that begin afterwards; a push under
    /// way may be applied with the ones or the others on each shard. Optimizer state and weights stay as they are. Setting what is
    /// set already is fine. When several callers race, one of the values is what every shard has in the end.
    ///
    /// Answers the table with its new definition; other handles keep the definition that they were made with, which pushes and
    /// pulls have no use for.
    ///
    /// # Errors
    /// [`Error::Refused`]: CONFLICT for another kind of optimizer, which would need other state; INVALID for numbers that make no
    /// sense; UNKNOWN_TABLE. [`Error::Unavailable`]: it may be changed or not, on some shards already; the servers finish
    /// what they began, and the call may be made again.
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
        Ok(Table { bound: Bound { definition, ..self.bound.clone() }, ..*self })
    }

    /// Replaces the table's admission rule, its eviction rule, or both, as [`Table::set_optimizer`] replaces its optimizer.
    /// `None` leaves a rule as it is.
    ///
    /// # Errors
    /// As [`Table::set_optimizer`]. CONFLICT for a change that needs other data in rows or pushes, such as adding `max_rows`.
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
            })
        };
        let description = self.with_number(set).await?;
        let definition = description.definition.map_or_else(|| self.bound.definition.clone(), Arc::new);
        Ok(Table { bound: Bound { definition, ..self.bound.clone() }, ..*self })
    }

    /// The client that this handle belongs to.
    #[must_use]
    pub fn client(&self) -> Client {
        Client { inner: self.bound.inner.clone() }
    }

    /// Pulls the rows of `ids` into `out` (`ids.len() x dim`, row by row). Never writes at the server.
    ///
    /// # Errors
    /// [`Error::Refused`], [`Error::Unavailable`].
    pub async fn pull(&self, ids: &[u64], out: &mut [f32]) -> Result<(), Error> {
        self.pull_with(ids, PullOptions::default(), out).await.map(|_| ())
    }

    /// The same, into a new vector.
    ///
    /// # Errors
    /// As [`Table::pull`].
    pub async fn pull_vec(&self, ids: &[u64]) -> Result<Vec<f32>, Error> {
        let mut out = vec![0.0; ids.len() * self.dim()];
        self.pull(ids, &mut out).await?;
        Ok(out)
    }

    /// The same, with options.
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

    /// Begins to read the whole table, in pieces of bounded size, in no particular order: the rows that exist. While pushes go
    /// on the pieces are of different moments, each whole in itself.
    #[must_use]
    pub fn scan(&self, options: ScanOptions) -> TableScan {
        TableScan::new(self.bound.clone(), options)
    }

    /// How many rows exist: pushed or assigned, and not removed.
    ///
    /// # Errors
    /// As [`Table::pull`]; [`Error::Unavailable`] when a replica that was just started has not counted within the deadline.
    pub async fn size(&self, options: ScanOptions) -> Result<u64, Error> {
        self.with_number(|number| scan::size(&self.bound.inner, (number, self.name()), options)).await
    }

    /// The exact best `k` rows for each of `queries` (`n x dim`), found by the servers. Rows that were never written, and
    /// rows that are not finite, are not candidates.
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

    /// Pushes gradients (`ids.len() x dim`); returns when a quorum has them and they are applied, each exactly once.
    ///
    /// # Errors
    /// [`Error::Refused`] or [`Error::Unavailable`] (the push was not applied),
    /// [`Error::PartialPush`] (says what is known of each id).
    pub async fn push(&self, ids: &[u64], gradients: &[f32]) -> Result<PushReceipt, Error> {
        self.push_with(ids, gradients, PushOptions::default()).await
    }

    /// The same, with options.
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

    /// Begins a push and does not wait: pushes begun one after the other are applied in that order on each shard.
    ///
    /// # Errors
    /// [`Error::Refused`] when lengths do not fit; what the servers say comes with [`PushHandle::wait`].
    pub async fn push_begin(
        &self,
        ids: &[u64],
        gradients: &[f32],
        options: PushOptions,
    ) -> Result<PushHandle, Error> {
        self.begin(Operation::Gradient, ids, gradients, options).await
    }

    /// Sets rows to values. Of an id given twice the last one counts.
    ///
    /// # Errors
    /// As [`Table::push`].
    pub async fn assign(&self, ids: &[u64], values: &[f32]) -> Result<PushReceipt, Error> {
        self.assign_begin(ids, values).await?.wait().await
    }

    /// Begins to set rows together with their optimizer state. `rows` has the layout of [`Operation::Replace`]. Needs cluster version 6.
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

    /// Begins to set rows, and does not wait.
    ///
    /// # Errors
    /// As [`Table::push_begin`].
    pub async fn assign_begin(&self, ids: &[u64], values: &[f32]) -> Result<PushHandle, Error> {
        self.begin(Operation::Set, ids, values, PushOptions::default()).await
    }

    /// Adds values to rows.
    ///
    /// # Errors
    /// As [`Table::push`].
    pub async fn add(&self, ids: &[u64], values: &[f32]) -> Result<PushReceipt, Error> {
        self.begin(Operation::Add, ids, values, PushOptions::default()).await?.wait().await
    }

    /// Removes rows: pulled again, they are as the initialiser makes them.
    ///
    /// # Errors
    /// As [`Table::push`].
    pub async fn remove(&self, ids: &[u64]) -> Result<PushReceipt, Error> {
        self.begin(Operation::Remove, ids, &[], PushOptions::default()).await?.wait().await
    }

    /// Removes all rows, on each shard at once: pulled again, they are as the initialiser makes them. Exactly once, and in order
    /// with this client's pushes: those begun before it are cleared, those begun after it stay. Other clients' pushes that
    /// are under way meanwhile come before it on some shards, and after it on others.
    ///
    /// # Errors
    /// As [`Table::push`]; a [`Error::PartialPush`] names no ids, and its retry clears the shards that have not answered.
    pub async fn clear(&self) -> Result<PushReceipt, Error> {
        self.bound.binding.note_write();
        self.with_number(|number| async move {
            push::clear(&self.bound.inner, number, self.name()).await?.wait().await
        })
        .await
    }

    /// Pulls the rows, then pushes to them: the rows are those before the push.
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
            Operation::Set | Operation::Replace | Operation::Add | Operation::Remove | Operation::Clear => {
                Encoding::F32
            }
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
        }
    }
}
