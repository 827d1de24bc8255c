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
use crate::context::{Client, Inner, Shared, require_namespaces};
use crate::job::{self, Job, JobOptions};
use crate::node_channel::NodeChannels;
use crate::options::check_namespace;
use crate::parts::{self, Prepared, PullPart, PushPart};
use crate::push::{self, Content, PushHandle, PushOptions, PushReceipt};
use crate::routing_cache::RoutingCache;
use crate::stats::StatsSnapshot;
use crate::unary::Asker;
use crate::{ClientOptions, Error, Table, Tensor, endpoints};

impl Client {
    /// Connects to a cluster through any of its nodes: `http://a:7400,http://b:7400`. Must be called on a tokio runtime,
    /// which this client's tasks then run on.
    ///
    /// # Errors
    /// [`Error::Refused`] for an address that is none; [`Error::Unavailable`], naming the addresses, when no node answers
    /// within the deadline. For `https://` addresses see [`Client::connect_with`]; the credentials come from
    /// [`Credentials::from_env`].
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
    /// As [`Client::connect_with`]. Any namespace but `default` needs cluster version 7.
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
        if namespace != namespace::DEFAULT {
            require_namespaces(&table.routing)?;
        }
        tasks.spawn(stop.clone().run_until_cancelled_owned(routing.clone().keep_fresh()));
        let jobs = Asker::of_meta_leader(routing.clone());
        let push_bytes = Arc::new(Semaphore::new(options.push_bytes_in_flight));
        let shared = Shared { options, routing, channels, admin, jobs, stats: Arc::default(), push_bytes };
        Ok(Client { inner: Arc::new(Inner::new(shared, None, tasks, stop)) })
    }

    /// Creates a table, or finds it as defined.
    ///
    /// # Errors
    /// [`Error::Refused`]: CONFLICT when it exists with another definition, INVALID for one that makes no sense.
    pub async fn create_table(&self, definition: TableDefinition) -> Result<Table, Error> {
        if definition.tensor.is_some() {
            return Err(is_tensor(&definition.name));
        }
        self.create(definition).await
    }

    /// Creates a dense tensor, or finds it as defined.
    ///
    /// # Errors
    /// As [`Client::create_table`].
    pub async fn create_tensor(&self, definition: TableDefinition) -> Result<Tensor, Error> {
        if definition.tensor.is_none() {
            return Err(Error::invalid(format!("{:?} is a sparse table, not a tensor", definition.name)));
        }
        Tensor::new(self.create(definition).await?)
    }

    /// Creates several tensors, those of a model, at the same time.
    ///
    /// # Errors
    /// As [`Client::create_tensor`]: some may be there then.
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

    /// An existing table.
    ///
    /// # Errors
    /// [`Error::Refused`] with UNKNOWN_TABLE; INVALID when it is a dense tensor. [`Error::Unavailable`] when no node knows it, and the
    /// meta group has no leader in time.
    pub async fn table(&self, name: &str) -> Result<Table, Error> {
        let table = self.find(name).await?;
        if table.definition().tensor.is_some() {
            return Err(is_tensor(name));
        }
        Ok(table)
    }

    /// An existing dense tensor.
    ///
    /// # Errors
    /// As [`Client::table`]; INVALID when it is a sparse table.
    pub async fn tensor(&self, name: &str) -> Result<Tensor, Error> {
        Tensor::new(self.find(name).await?)
    }

    /// Which table has the name now the meta group's leader says: other nodes may not have heard of it yet, or not that it was
    /// replaced. While nobody leads, one that any node knows will do: whoever uses a table that was replaced hears so. That there is
    /// none, only a leader can say.
    fn find<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Table, Error>> {
        Box::pin(async move {
            let inner = &self.inner;
            let told = match inner.admin.confirmed_routing_now().await {
                Err(Error::Unavailable { .. }) => {
                    match inner.routing.of_who_knows(|told| described(told, name).is_some()).await {
                        Some(table) => table.routing.clone(),
                        None => inner.admin.confirmed_routing().await?,
                    }
                }
                told => told?,
            };
            let unknown = || Error::refused(ErrorKind::UnknownTable, format!("there is no table {name:?}"));
            Ok(self.handle(described(&told, name).ok_or_else(unknown)?))
        })
    }

    /// Gives a table other hyper-parameters: [`Table::set_optimizer`] of the table that has the name now.
    ///
    /// # Errors
    /// As [`Table::set_optimizer`].
    pub async fn set_optimizer(&self, name: &str, optimizer: Optimizer) -> Result<Table, Error> {
        self.find(name).await?.set_optimizer(optimizer).await
    }

    /// Drops a table and its rows.
    ///
    /// # Errors
    /// [`Error::Refused`] with UNKNOWN_TABLE.
    pub async fn drop_table(&self, name: &str) -> Result<(), Error> {
        self.inner.admin.drop_table(name).await
    }

    /// Begins a push to several tables at once: one message a shard where they fit.
    ///
    /// # Errors
    /// [`Error::Refused`] when lengths do not fit, a value is not finite, or a table is given twice.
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

    /// Begins a push to several tables and tensors at once: one message a shard where they fit.
    ///
    /// # Errors
    /// [`Error::Refused`] when a part cannot be pushed, or a table or tensor is given twice.
    pub async fn push_parts_begin(
        &self,
        parts: &[PushPart<'_>],
        options: PushOptions,
    ) -> Result<PushHandle, Error> {
        let prepared = Prepared::all(parts)?;
        let contents: Vec<Content<'_>> = prepared.iter().map(|part| part.content(options)).collect();
        push::begin(&self.inner, &contents, options).await
    }

    /// Begins a push in groups, each with options of its own, such as a learning rate; a table or tensor comes once in each. It is one
    /// push: one handle tells of all of it.
    ///
    /// # Errors
    /// As [`Client::push_parts_begin`]: nothing of any group is sent then.
    pub async fn push_groups_begin(
        &self,
        groups: &[(Vec<PushPart<'_>>, PushOptions)],
    ) -> Result<PushHandle, Error> {
        self.push_staged_begin(groups, &BTreeMap::new()).await
    }

    /// As [`Client::push_groups_begin`], but of the tables whose numbers or origins are in `urgent`, only the listed ids are sent now.
    /// A trainer lists those of its next batch, and so waits for fewer rows.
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

    /// Creates a job, or finds it as defined. A job that differs only in `workers` is resized if its workers have stopped; this waits
    /// for the leases of killed workers to expire.
    ///
    /// # Errors
    /// [`Error::Refused`]: CONFLICT when it exists with another definition, INVALID for one that makes no sense.
    pub async fn job(&self, name: &str, options: JobOptions) -> Result<Job, Error> {
        self.job_with_sums(name, options, Encoding::F32).await
    }

    /// As [`Client::job`]. With [`Encoding::Bf16`], the servers round each step's sum before they log and apply it, which
    /// nearly halves the log and the replication traffic. That needs cluster version 9, and a job that sums its steps.
    ///
    /// # Errors
    /// As [`Client::job`]; INVALID for an encoding other than f32 and bf16.
    pub async fn job_with_sums(&self, name: &str, options: JobOptions, sums: Encoding) -> Result<Job, Error> {
        job::create(self, name, options, sums).await
    }

    /// The jobs there are, or the one of a name.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn jobs(&self, name: Option<&str>) -> Result<Vec<JobDescription>, Error> {
        job::list(&self.inner, name).await
    }

    /// Removes a job; its workers are fenced. Retries never remove a newer job of the same name.
    ///
    /// # Errors
    /// [`Error::Refused`]: UNKNOWN_JOB, INVALID for a name that is too long; [`Error::Unavailable`].
    pub async fn remove_job(&self, name: &str) -> Result<(), Error> {
        job::remove(&self.inner, name).await
    }

    /// Creates a checkpoint of the client's namespace, exact at one point between two steps of every job. Returns when all of it is at the
    /// target: `url` is a directory or bucket as every node sees it.
    ///
    /// # Errors
    /// [`Error::Refused`]: CONFLICT when there is one of that name, INVALID for a name or URL; UNAVAILABLE when workers did not end their
    /// step, or a shard or the target does not answer. There is no checkpoint then.
    pub async fn checkpoint(
        &self,
        url: &str,
        name: &str,
        options: CheckpointOptions,
    ) -> Result<CheckpointDone, Error> {
        checkpoint::create(&self.inner, url, name, options).await
    }

    /// Replaces the namespace's tables and jobs, or some tables, with a checkpoint. Nothing changes until all rows are
    /// verified. After a full restore, workers must join again and table handles stay valid. After one of some tables,
    /// open those again to write to them; handles that have only read follow.
    ///
    /// # Errors
    /// [`Error::Refused`]: INVALID, CORRUPT, CONFLICT when the cluster has what the checkpoint has nothing for; UNAVAILABLE.
    pub async fn restore(
        &self,
        url: &str,
        name: &str,
        options: RestoreOptions,
    ) -> Result<RestoreDone, Error> {
        self.restore_from(None, url, name, options).await
    }

    /// Restores a checkpoint of `namespace` into the client's own, which forks it. `None` is the client's own.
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

    /// Nodes, shards, tables and leaders, fresh.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn routing(&self) -> Result<Routing, Error> {
        self.inner.admin.routing().await
    }

    /// Admin calls.
    #[must_use]
    pub fn admin(&self) -> &Admin {
        &self.inner.admin
    }

    /// Counters of this client; `reset_gap` starts the longest gap anew.
    #[must_use]
    pub fn stats(&self, reset_gap: bool) -> StatsSnapshot {
        self.inner.stats.snapshot(reset_gap)
    }

    /// Ends the client's sessions and tasks, and waits for the tasks. Pushes begun and not awaited may stay unsent.
    pub async fn close(&self) {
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
