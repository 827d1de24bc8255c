//! The client: connects, and makes and finds tables and jobs.
//!
//! Invariant: every task this client starts ends when its last handle is dropped or [`Client::close`] is called.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use evershard_proto::limits::TABLE_NAME_BYTES_MAX;
use evershard_proto::namespace;
use evershard_proto::push_body::{Encoding, Operation};
use evershard_proto::v1::{ErrorKind, JobDescription, Optimizer, Routing, TableDefinition, TableDescription};
use evershard_security::{Connector, Credentials};
use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::admin::Admin;
use crate::checkpoint::{self, CheckpointDone, CheckpointOptions, RestoreDone, RestoreOptions};
use crate::context::{Client, Inner, Shared, expect_supported};
use crate::job::{self, Job, JobOptions, OtherLease};
use crate::node_channel::NodeChannels;
use crate::options::check_namespace;
use crate::parts::{self, Prepared, PullPart, PushPart};
use crate::push::{self, Content, PushHandle, PushOptions, PushReceipt};
use crate::routing_cache::RoutingCache;
use crate::stats::StatsSnapshot;
use crate::unary::Asker;
use crate::{ClientOptions, Error, Table, Tensor, endpoints};

impl Client {
    /// Connects to a cluster. `addresses` lists one or more of its nodes, as in
    /// `http://a:7400,http://b:7400`. Call this on a Tokio runtime, which then runs the client's background
    /// tasks.
    ///
    /// `https://` addresses use [`Credentials::from_env`]. To pass others, use [`Client::connect_with`].
    ///
    /// # Errors
    /// [`Error::Refused`] for a malformed address or invalid options. [`Error::Unavailable`] if no node
    /// answers before the deadline.
    pub async fn connect(addresses: &str, options: ClientOptions) -> Result<Self, Error> {
        Self::connect_with(addresses, options, Credentials::from_env()).await
    }

    /// Connects with the given credentials.
    ///
    /// # Errors
    /// As [`Client::connect`]. A rejected certificate or token fails at once; see [`Error::is_denied`].
    pub async fn connect_with(
        addresses: &str,
        options: ClientOptions,
        credentials: Credentials,
    ) -> Result<Self, Error> {
        Self::connect_in(addresses, namespace::DEFAULT, options, credentials).await
    }

    /// Connects to a namespace, which holds this client's tables, jobs and checkpoints. `*` selects the whole cluster,
    /// for checkpoints and restores of all namespaces.
    ///
    /// # Errors
    /// As [`Client::connect_with`].
    pub async fn connect_in(
        addresses: &str,
        namespace: &str,
        options: ClientOptions,
        credentials: Credentials,
    ) -> Result<Self, Error> {
        check_namespace(namespace)?;
        options.validate()?;
        let seeds = endpoints::parse(addresses)?;
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let channels = NodeChannels::new(
            options.connect_timeout,
            Connector::for_client(credentials).in_namespace(namespace),
            tasks.clone(),
            stop.clone(),
        );
        let routing = Arc::new(RoutingCache::new(seeds, channels.clone()));
        let admin = Admin::new(routing.clone(), options.deadline);
        let table = routing.refresh_until(Instant::now() + options.deadline).await?;
        expect_supported(&table.routing)?;
        tasks.spawn(stop.clone().run_until_cancelled_owned(routing.clone().keep_fresh()));
        let jobs = Asker::of_meta_leader(routing.clone());
        let push_bytes = Arc::new(Semaphore::new(options.push_bytes_in_flight));
        let shared = Shared {
            options,
            routing,
            channels,
            admin,
            jobs,
            stats: Arc::default(),
            push_bytes,
            joined: Arc::default(),
        };
        Ok(Client { inner: Arc::new(Inner::new(shared, None, tasks, stop)) })
    }

    /// Creates a sparse table, or opens the existing one if its definition is the same.
    ///
    /// # Errors
    /// [`Error::Refused`] with `Conflict` if the table exists with a different definition, or `Invalid` if
    /// the definition is invalid.
    pub async fn create_table(&self, definition: TableDefinition) -> Result<Table, Error> {
        if definition.tensor.is_some() {
            return Err(is_tensor(&definition.name));
        }
        self.create(definition).await
    }

    /// Creates a dense tensor, or opens the existing one if its definition is the same.
    ///
    /// # Errors
    /// As [`Client::create_table`].
    pub async fn create_tensor(&self, definition: TableDefinition) -> Result<Tensor, Error> {
        if definition.tensor.is_none() {
            return Err(Error::invalid(format!("{:?} is a sparse table, not a tensor", definition.name)));
        }
        Tensor::new(self.create(definition).await?)
    }

    /// Creates or opens several tensors concurrently.
    ///
    /// # Errors
    /// As [`Client::create_tensor`]. After an error, some of the tensors may have been created.
    pub async fn create_tensors(&self, definitions: Vec<TableDefinition>) -> Result<Vec<Tensor>, Error> {
        let all = definitions.into_iter().map(|definition| self.create_tensor(definition));
        futures_util::future::try_join_all(all).await
    }

    fn create(&self, definition: TableDefinition) -> BoxFuture<'_, Result<Table, Error>> {
        Box::pin(async move {
            if definition.name.len() > TABLE_NAME_BYTES_MAX {
                return Err(Error::invalid(format!(
                    "a table's name has at most {TABLE_NAME_BYTES_MAX} bytes"
                )));
            }
            let rules = (definition.admission, definition.eviction, definition.dtype);
            let description = self.inner.admin.create_table(definition).await?;
            let created = description.definition.as_ref();
            if created.is_none_or(|created| (created.admission, created.eviction, created.dtype) != rules) {
                // A build that knows no such rules has read over them.
                let what = "the table was created without its admission, eviction or dtype: a node runs an older \
                 build. Upgrade all nodes, then drop the table and create it again";
                return Err(Error::invalid(what));
            }
            Ok(self.handle(&description))
        })
    }

    /// Opens an existing sparse table.
    ///
    /// # Errors
    /// [`Error::Refused`] with `UnknownTable`, or `Invalid` if the name belongs to a dense tensor.
    /// [`Error::Unavailable`] if no node knows the table and the meta group has no leader before the
    /// deadline.
    pub async fn table(&self, name: &str) -> Result<Table, Error> {
        let table = self.find(name).await?;
        if table.definition().tensor.is_some() {
            return Err(is_tensor(name));
        }
        Ok(table)
    }

    /// Opens an existing dense tensor.
    ///
    /// # Errors
    /// As [`Client::table`], but `Invalid` if the name belongs to a sparse table.
    pub async fn tensor(&self, name: &str) -> Result<Tensor, Error> {
        Tensor::new(self.find(name).await?)
    }

    fn find<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Table, Error>> {
        Box::pin(async move {
            let routing = self.routing_with(&[name.to_owned()]).await?;
            let unknown = || Error::refused(ErrorKind::UnknownTable, format!("there is no table {name:?}"));
            Ok(self.handle(described(&routing, name).ok_or_else(unknown)?))
        })
    }

    /// The routing in which to look these tables up. It is that of the meta group's leader, because other nodes may not
    /// know yet that a table was created or replaced. Without a leader, any node that knows all the tables will do.
    pub(crate) async fn routing_with(&self, names: &[String]) -> Result<Routing, Error> {
        let inner = &self.inner;
        match inner.admin.confirmed_routing_now().await {
            Err(Error::Unavailable { .. }) => {
                let has_all = |told: &Routing| names.iter().all(|name| described(told, name).is_some());
                match inner.routing.of_who_knows(has_all).await {
                    Some(table) => Ok(table.routing.clone()),
                    None => inner.admin.confirmed_routing().await,
                }
            }
            told => told,
        }
    }

    /// Looks up a table by name and calls [`Table::set_optimizer`] on it.
    ///
    /// # Errors
    /// As [`Table::set_optimizer`].
    pub async fn set_optimizer(&self, name: &str, optimizer: Optimizer) -> Result<Table, Error> {
        self.find(name).await?.set_optimizer(optimizer).await
    }

    /// Drops a table and its rows.
    ///
    /// # Errors
    /// As [`Admin::drop_table`].
    pub async fn drop_table(&self, name: &str) -> Result<(), Error> {
        self.inner.admin.drop_table(name).await
    }

    /// Starts a push to several tables without waiting for the result. Each item is a table, its ids and
    /// their gradients. The tables share one message per shard if they fit.
    ///
    /// # Errors
    /// [`Error::Refused`] if lengths do not match, a table rejects a non-finite value, or a table is listed
    /// twice.
    pub async fn push_many_begin(
        &self,
        pushes: &[(&Table, &[u64], &[f32])],
        options: PushOptions,
    ) -> Result<PushHandle, Error> {
        let contents: Vec<Content<'_>> = pushes
            .iter()
            .map(|(t, ids, values)| t.content(Operation::Gradient, ids, values, options))
            .collect();
        push::begin(&self.inner, &contents, options).await
    }

    /// Pushes to several tables at once.
    ///
    /// # Errors
    /// As [`Table::push`].
    pub async fn push_many(&self, pushes: &[(&Table, &[u64], &[f32])]) -> Result<PushReceipt, Error> {
        self.push_many_begin(pushes, PushOptions::default()).await?.wait().await
    }

    /// Pulls from several tables at once.
    ///
    /// # Errors
    /// As [`Table::pull`].
    pub async fn pull_many(&self, pulls: &mut [(&Table, &[u64], &mut [f32])]) -> Result<(), Error> {
        let mut parts = Vec::with_capacity(pulls.len());
        for (table, ids, out) in pulls {
            parts.push(PullPart::Rows { table, ids, out });
        }
        parts::pull_all(&mut parts).await
    }

    /// Starts a push to several tables and tensors without waiting for the result. The parts share one
    /// message per shard if they fit.
    ///
    /// # Errors
    /// [`Error::Refused`] if a part is invalid, or a table or tensor is listed twice.
    pub async fn push_parts_begin(
        &self,
        parts: &[PushPart<'_>],
        options: PushOptions,
    ) -> Result<PushHandle, Error> {
        let prepared = Prepared::all(parts)?;
        let contents: Vec<Content<'_>> = prepared.iter().map(|part| part.content(options)).collect();
        push::begin(&self.inner, &contents, options).await
    }

    /// Starts one push from several groups of parts, each with its own options, such as a learning rate. A
    /// table or tensor may appear once per group. The handle reports the result of all groups.
    ///
    /// # Errors
    /// As [`Client::push_parts_begin`]. If any group is invalid, nothing is sent.
    pub async fn push_groups_begin(
        &self,
        groups: &[(Vec<PushPart<'_>>, PushOptions)],
    ) -> Result<PushHandle, Error> {
        self.push_staged_begin(groups, &BTreeMap::new()).await
    }

    /// Like [`Client::push_groups_begin`], but in two stages. `urgent` maps a [`Table::number`] or
    /// [`Table::origin`] to the ids to send now. Tables that it omits are sent now in full. A trainer can
    /// list its next batch's ids, and so wait for fewer rows.
    ///
    /// The other rows are sent by [`PushHandle::wait_in_stages`]. Await it before the next push to these tables, which would
    /// overtake them. Dropping the handle discards them.
    ///
    /// # Errors
    /// As [`Client::push_groups_begin`].
    pub async fn push_staged_begin(
        &self,
        groups: &[(Vec<PushPart<'_>>, PushOptions)],
        urgent: &BTreeMap<u32, Vec<u64>>,
    ) -> Result<PushHandle, Error> {
        let mut prepared = Vec::with_capacity(groups.len());
        for (parts, options) in groups {
            prepared.push((Prepared::all(parts)?, *options));
        }
        let mut contents: Vec<(Vec<Content<'_>>, PushOptions)> = prepared
            .iter()
            .map(|(parts, options)| (parts.iter().map(|part| part.content(*options)).collect(), *options))
            .collect();
        let routing = self.inner.routing.known();
        let mut by_number: BTreeMap<u32, &[u64]> = BTreeMap::new();
        for (key, ids) in urgent {
            let successor = routing.as_ref().and_then(|routing| routing.successor(*key));
            for number in successor.map(|table| table.number).into_iter().chain([*key]) {
                by_number.entry(number).or_insert(ids);
            }
        }
        for content in contents.iter_mut().flat_map(|(contents, _)| contents) {
            content.urgent = by_number.get(&content.table).copied();
        }
        push::begin_all(&self.inner, &contents).await
    }

    /// Pushes to several tables and tensors at once.
    ///
    /// # Errors
    /// As [`Table::push`] and [`Tensor::push`].
    pub async fn push_parts(&self, parts: &[PushPart<'_>]) -> Result<PushReceipt, Error> {
        self.push_parts_begin(parts, PushOptions::default()).await?.wait().await
    }

    /// Pulls from several tables and tensors at once.
    ///
    /// # Errors
    /// As [`Table::pull`] and [`Tensor::pull`].
    pub async fn pull_parts(&self, parts: &mut [PullPart<'_>]) -> Result<(), Error> {
        parts::pull_all(parts).await
    }

    /// Creates a job, or opens the existing one if its options are the same. If only `workers` differs and
    /// the job's workers have stopped, this resizes the job. It waits for the leases of killed workers to
    /// expire first.
    ///
    /// # Errors
    /// [`Error::Refused`] with `Conflict` if the job exists with different options, or `Invalid` if the
    /// options are invalid.
    pub async fn job(&self, name: &str, options: JobOptions) -> Result<Job, Error> {
        self.job_with_sums(name, options, Encoding::F32).await
    }

    /// Like [`Client::job`], with an encoding for each step's summed gradients. With [`Encoding::Bf16`], the
    /// servers round the sum before they log and apply it, which nearly halves the log and the replication
    /// traffic. That needs cluster version 9, and `Sum` or `Mean` aggregation.
    ///
    /// # Errors
    /// As [`Client::job`], or `Invalid` for an encoding other than f32 and bf16.
    pub async fn job_with_sums(&self, name: &str, options: JobOptions, sums: Encoding) -> Result<Job, Error> {
        job::create(self, name, options, sums, OtherLease::Conflicts).await
    }

    /// For the Python package; not a stable interface.
    #[doc(hidden)]
    pub async fn job_with_lease_rule(
        &self,
        name: &str,
        options: JobOptions,
        sums: Encoding,
        other_lease: OtherLease,
    ) -> Result<Job, Error> {
        job::create(self, name, options, sums, other_lease).await
    }

    /// Describes all jobs in the namespace, or only the one called `name`.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn jobs(&self, name: Option<&str>) -> Result<Vec<JobDescription>, Error> {
        job::list(&self.inner, name).await
    }

    /// Removes a job; its workers are fenced. Retries never remove a newer job of the same name.
    ///
    /// # Errors
    /// [`Error::Refused`] with `UnknownJob`, or `Invalid` if the name is too long. [`Error::Unavailable`] on
    /// a timeout.
    pub async fn remove_job(&self, name: &str) -> Result<(), Error> {
        job::remove(&self.inner, name).await
    }

    /// Creates a consistent checkpoint of the client's namespace, taken while every job is between two steps.
    /// Returns when it is completely written to `url`, a directory or bucket that every node must be able to
    /// reach.
    ///
    /// # Errors
    /// [`Error::Refused`] with `Conflict` if the name is taken, or `Invalid` for a bad name or URL. The kind
    /// is `Unavailable` if workers do not finish their step in time, or a shard or the target does not
    /// answer. No checkpoint is created in these cases.
    pub async fn checkpoint(
        &self,
        url: &str,
        name: &str,
        options: CheckpointOptions,
    ) -> Result<CheckpointDone, Error> {
        checkpoint::create(&self.inner, url, name, options).await
    }

    /// Restores the namespace's tables and jobs, or only [`RestoreOptions::tables`], from a checkpoint.
    /// Nothing changes until all rows are verified.
    ///
    /// After a full restore, workers must join again, and table handles stay valid. After restoring selected
    /// tables, reopen them to write. Handles that have only read switch to the restored tables automatically.
    ///
    /// # Errors
    /// [`Error::Refused`] with `Invalid`, `Corrupt` or `Unavailable`. A full restore fails with `Conflict` if
    /// the namespace has a table or job that the checkpoint lacks.
    pub async fn restore(
        &self,
        url: &str,
        name: &str,
        options: RestoreOptions,
    ) -> Result<RestoreDone, Error> {
        self.restore_from(None, url, name, options).await
    }

    /// Forks `namespace` by restoring one of its checkpoints into the client's namespace. With `None`, this
    /// is the same as [`Client::restore`].
    ///
    /// # Errors
    /// As [`Client::restore`]. The client needs the read role in `namespace`.
    pub async fn restore_from(
        &self,
        namespace: Option<&str>,
        url: &str,
        name: &str,
        options: RestoreOptions,
    ) -> Result<RestoreDone, Error> {
        checkpoint::restore(&self.inner, namespace, url, name, options).await
    }

    /// Fetches the routing table, which lists the nodes, shards, tables and leaders.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn routing(&self) -> Result<Routing, Error> {
        self.inner.admin.routing().await
    }

    /// The handle for administrative calls.
    #[must_use]
    pub fn admin(&self) -> &Admin {
        &self.inner.admin
    }

    /// Returns this client's counters. With `reset_gap`, also resets [`StatsSnapshot::longest_gap_us`].
    #[must_use]
    pub fn stats(&self, reset_gap: bool) -> StatsSnapshot {
        self.inner.stats.snapshot(reset_gap)
    }

    /// Waits for the pushes in flight, closes the client's sessions, and waits for its background tasks to stop.
    /// Only a push's handle reports its outcome.
    pub async fn close(&self) {
        // A caller that stops waiting gives up the pushes.
        let _stop = self.inner.stop.clone().drop_guard();
        self.inner.await_pushes().await;
        let tie = self.inner.tie.read().await.clone();
        for (_, tied) in tie.usual.into_iter().chain(tie.passing) {
            tied.await_pushes().await;
            tied.sessions.close().await;
        }
        self.inner.sessions.close().await;
        self.inner.stop.cancel();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }

    fn handle(&self, description: &TableDescription) -> Table {
        Table::new(self.inner.clone(), description)
    }
}

/// The table of this name.
fn described<'a>(routing: &'a Routing, name: &str) -> Option<&'a TableDescription> {
    let is_named = |table: &&TableDescription| table.definition.as_ref().is_some_and(|d| d.name == name);
    routing.tables.iter().find(is_named)
}

fn is_tensor(name: &str) -> Error {
    Error::invalid(format!("{name:?} is a dense tensor, not a sparse table"))
}
