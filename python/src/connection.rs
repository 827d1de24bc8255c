//! A connection to a cluster: every operation of the Python package ends here.
//!
//! Arrays are borrowed for the length of a call, through numpy's own bookkeeping of borrows: two calls may read one array
//! at the same time, and none may write to an array in use.
//!
//! Not here: shapes and argument checks (python/evershard/table.py).

use std::collections::HashMap;
use std::path::PathBuf;

use evershard::launch::{Seating, check_seating, set_seating};
use evershard::{
    Absent, CheckpointOptions, Credentials, PullOptions, PushOptions, RestoreOptions, ScanOptions,
};
use numpy::{PyArray1, PyArrayMethods};
use pyo3::prelude::*;
use pyo3::types::PyDict;

pub(crate) use crate::connecting::Connection;
use crate::definitions::{self, Kind, Tensor};
use crate::parts::{Floats, Ids, OwnedPull, OwnedPush, Rows, Span, Weights, consistency_of, new_rows};
use crate::pending::PendingPush;
use crate::process_bound::ProcessBound;
use crate::runtime::wait;
use crate::scan::ScanHandle;
use crate::table_handle::TableHandle;
use crate::tensor_handle::{TensorHandle, TensorVersionHandle};
use crate::timeouts::seconds;
use crate::worker::{self, WorkerHandle};
use crate::{batches, checkpoints, connecting, counters, launch, many_tables, optimizers, routing, runs};

type Dict<'py> = Bound<'py, PyDict>;
type Exists<'py> = Bound<'py, PyArray1<bool>>;

#[pymethods]
impl Connection {
    #[new]
    #[pyo3(signature = (endpoints, timeout = 30.0, connect_timeout = 10.0, tls_ca = None, token = None, token_file = None, namespace = "default"))]
    #[expect(clippy::too_many_arguments, reason = "those of the Python method")]
    fn connect(
        py: Python<'_>,
        endpoints: Vec<String>,
        timeout: f64,
        connect_timeout: f64,
        tls_ca: Option<PathBuf>,
        token: Option<String>,
        token_file: Option<PathBuf>,
        namespace: &str,
    ) -> PyResult<Self> {
        let credentials = Credentials { ca_file: tls_ca, token, token_file }.or_env();
        let client = connecting::connect(
            py,
            &endpoints.join(","),
            namespace,
            credentials,
            (timeout, connect_timeout),
        )?;
        Ok(Connection { client: ProcessBound::new(client) })
    }

    #[pyo3(signature = (name, dim, kinds, rules, non_finite, dtype = "float32", id_type = 0))]
    #[expect(clippy::too_many_arguments, reason = "those of the Python method")]
    fn create_table(
        &self,
        py: Python<'_>,
        name: String,
        dim: i64,
        kinds: (Option<Kind>, Option<Kind>),
        rules: (Option<Kind>, Option<Kind>),
        non_finite: &str,
        dtype: &str,
        id_type: i32,
    ) -> PyResult<TableHandle> {
        let definition =
            definitions::table((name, dim, kinds, rules, non_finite.into(), dtype.into(), id_type))?;
        let client = self.client.get()?;
        self.run(py, client.create_table(definition)).map(TableHandle::new)
    }

    fn table(&self, py: Python<'_>, name: &str) -> PyResult<TableHandle> {
        let client = self.client.get()?;
        self.run(py, client.table(name)).map(TableHandle::new)
    }

    /// `None` for a name that no sparse table has.
    fn tables(&self, py: Python<'_>, names: Vec<String>) -> PyResult<Vec<Option<TableHandle>>> {
        many_tables::open(py, self, &names)
    }

    /// `None` for a definition that is refused.
    fn create_tables(
        &self,
        py: Python<'_>,
        tables: Vec<definitions::Table>,
    ) -> PyResult<Vec<Option<TableHandle>>> {
        many_tables::create(py, self, tables)
    }

    fn assign_many<'py>(
        &self,
        py: Python<'py>,
        items: Vec<(Bound<'py, TableHandle>, Ids<'py>, Floats<'py>)>,
    ) -> PyResult<()> {
        many_tables::assign(py, self, &items)
    }

    fn pull_with_exists<'py>(
        &self,
        py: Python<'py>,
        items: Vec<(Bound<'py, TableHandle>, Ids<'py>)>,
    ) -> PyResult<Vec<(Rows<'py>, Exists<'py>)>> {
        many_tables::pull_with_exists(py, self, &items)
    }

    fn create_tensors(&self, py: Python<'_>, tensors: Vec<Tensor>) -> PyResult<Vec<TensorHandle>> {
        let definitions = tensors.iter().map(definitions::tensor).collect::<PyResult<_>>()?;
        let client = self.client.get()?;
        let created = self.run(py, client.create_tensors(definitions))?;
        Ok(created.into_iter().map(TensorHandle::new).collect())
    }

    fn tensor(&self, py: Python<'_>, name: &str) -> PyResult<TensorHandle> {
        let client = self.client.get()?;
        self.run(py, client.tensor(name)).map(TensorHandle::new)
    }

    /// Sets rows of a tensor, or adds to them.
    fn store_tensor<'py>(
        &self,
        py: Python<'py>,
        tensor: &TensorHandle,
        span: Span,
        values: Floats<'py>,
        is_added: bool,
    ) -> PyResult<()> {
        let tensor = tensor.tensor()?;
        let (rows, values) = (span.0..span.1, values.as_slice()?);
        self.run(py, async move {
            match is_added {
                true => tensor.add_rows(rows, values).await,
                false => tensor.assign_rows(rows, values).await,
            }
        })
        .map(|_| ())
    }

    fn set_optimizers(&self, py: Python<'_>, rules: Vec<(Weights, Kind)>, is_lenient: bool) -> PyResult<()> {
        self.run(py, optimizers::set_all(&rules, is_lenient)?)
    }

    fn set_rules(
        &self,
        py: Python<'_>,
        table: &TableHandle,
        admission: Option<Kind>,
        eviction: Option<Kind>,
    ) -> PyResult<()> {
        let admission = admission.as_ref().map(definitions::admission_of).transpose()?;
        let eviction = eviction.as_ref().map(definitions::eviction_of).transpose()?;
        self.run(py, table.table()?.set_rules(admission, eviction)).map(|_| ())
    }

    fn raise_id_type(&self, py: Python<'_>, table: &TableHandle, id_type: i32) -> PyResult<()> {
        self.run(py, table.table()?.raise_id_type(id_type.try_into().unwrap_or_default()))
    }

    fn id_type(&self, py: Python<'_>, table: &TableHandle) -> PyResult<i32> {
        self.run(py, table.table()?.id_type()).map(i32::from)
    }

    fn drop_table(&self, py: Python<'_>, name: &str) -> PyResult<()> {
        let client = self.client.get()?;
        self.run(py, client.drop_table(name))
    }

    /// Rows into `out`, or into a new array; and which exist, when asked. `zeros`: rows that do not exist read as zeros.
    #[pyo3(signature = (table, ids, out, want_exists, zeros, consistency, max_staleness_ms, node))]
    #[allow(clippy::too_many_arguments)] // As Python calls it.
    fn pull<'py>(
        &self,
        py: Python<'py>,
        table: &TableHandle,
        ids: Ids<'py>,
        out: Option<Rows<'py>>,
        want_exists: bool,
        zeros: bool,
        consistency: &str,
        max_staleness_ms: u32,
        node: Option<u64>,
    ) -> PyResult<(Rows<'py>, Option<Exists<'py>>)> {
        let consistency = consistency_of(consistency)?;
        let absent = if zeros { Absent::Zeros } else { Absent::Initial };
        let table = table.table()?;
        let ids = ids.as_slice()?;
        let rows = match out {
            Some(out) => out,
            None => new_rows(py, ids.len() * table.dim())?,
        };
        let mut target = rows.try_readwrite()?;
        let options = PullOptions { consistency, max_staleness_ms, want_exists, absent, node };
        let info = self.transfer(
            py,
            ids.len() * table.dim(),
            table.pull_with(ids, options, target.as_slice_mut()?),
        )?;
        drop(target);
        let exists = want_exists
            .then(|| PyArray1::from_vec(py, info.exists.into_iter().map(|byte| byte != 0).collect()));
        Ok((rows, exists))
    }

    /// Rows of several tables and tensors; all requests travel at the same time.
    fn pull_many<'py>(&self, py: Python<'py>, requests: Vec<OwnedPull<'py>>) -> PyResult<Vec<Rows<'py>>> {
        batches::pull(py, self, &requests)
    }

    /// Brings an array that holds a tensor as of `version` up to date.
    #[pyo3(signature = (tensor, version, out))]
    fn pull_if_newer<'py>(
        &self,
        py: Python<'py>,
        tensor: &TensorHandle,
        version: Option<&TensorVersionHandle>,
        out: Rows<'py>,
    ) -> PyResult<TensorVersionHandle> {
        let mut target = out.try_readwrite()?;
        let since = version.map(|version| &version.0);
        let pulled = tensor.tensor()?.pull_if_newer(since, target.as_slice_mut()?);
        self.run(py, pulled).map(TensorVersionHandle)
    }

    /// Gradients of several tables and tensors, none twice; waits for the quorum.
    #[pyo3(signature = (items, lr))]
    fn push_many<'py>(&self, py: Python<'py>, items: Vec<OwnedPush<'py>>, lr: Option<f32>) -> PyResult<()> {
        batches::push(py, self, &items, lr)
    }

    /// The same in groups of one learning rate each, without waiting. `urgent` has table numbers and the ids that go first.
    #[allow(clippy::type_complexity)] // As Python calls it.
    #[pyo3(signature = (groups, urgent = Vec::new()))]
    fn push_begin<'py>(
        &self,
        py: Python<'py>,
        groups: Vec<(Vec<OwnedPush<'py>>, Option<f32>)>,
        urgent: Vec<(u32, Ids<'py>)>,
    ) -> PyResult<PendingPush> {
        batches::begin_push(py, self, &groups, &urgent)
    }

    /// The rows as they were, then the push; or, with `updated`, the push and then the rows.
    #[pyo3(signature = (table, ids, grads, lr, updated = false))]
    fn push_pull<'py>(
        &self,
        py: Python<'py>,
        table: &TableHandle,
        ids: Ids<'py>,
        grads: Floats<'py>,
        lr: Option<f32>,
        updated: bool,
    ) -> PyResult<Rows<'py>> {
        let table = table.table()?;
        let (ids, grads) = (ids.as_slice()?, grads.as_slice()?);
        let rows = new_rows(py, ids.len() * table.dim())?;
        let mut target = rows.readwrite();
        let out = target.as_slice_mut()?;
        self.transfer(py, grads.len(), async move {
            let options = PushOptions { lr, ..PushOptions::default() };
            if updated {
                return table.push_pull_updated(ids, grads, options, out).await;
            }
            table.pull(ids, out).await?;
            table.push_with(ids, grads, options).await
        })?;
        drop(target);
        Ok(rows)
    }

    fn assign<'py>(
        &self,
        py: Python<'py>,
        table: &TableHandle,
        ids: Ids<'py>,
        values: Floats<'py>,
    ) -> PyResult<()> {
        let table = table.table()?;
        self.run(py, table.assign(ids.as_slice()?, values.as_slice()?)).map(|_| ())
    }

    fn add<'py>(
        &self,
        py: Python<'py>,
        table: &TableHandle,
        ids: Ids<'py>,
        values: Floats<'py>,
    ) -> PyResult<()> {
        let table = table.table()?;
        self.run(py, table.add(ids.as_slice()?, values.as_slice()?)).map(|_| ())
    }

    fn remove<'py>(&self, py: Python<'py>, table: &TableHandle, ids: Ids<'py>) -> PyResult<()> {
        let table = table.table()?;
        self.run(py, table.remove(ids.as_slice()?)).map(|_| ())
    }

    /// Removes all rows.
    fn clear(&self, py: Python<'_>, table: &TableHandle) -> PyResult<()> {
        let table = table.table()?;
        self.run(py, table.clear()).map(|_| ())
    }

    /// How many rows exist.
    #[pyo3(signature = (table, consistency, max_staleness_ms, node))]
    fn size(
        &self,
        py: Python<'_>,
        table: Weights,
        consistency: &str,
        max_staleness_ms: u32,
        node: Option<u64>,
    ) -> PyResult<u64> {
        let consistency = consistency_of(consistency)?;
        let options = ScanOptions { consistency, max_staleness_ms, node, rows_max: 0 };
        self.run(py, table.table()?.size(options))
    }

    /// Begins to read a whole table.
    #[pyo3(signature = (table, consistency, max_staleness_ms, node, usage = false))]
    fn scan(
        &self,
        table: &TableHandle,
        consistency: &str,
        max_staleness_ms: u32,
        node: Option<u64>,
        usage: bool,
    ) -> PyResult<ScanHandle> {
        let consistency = consistency_of(consistency)?;
        let options = ScanOptions { consistency, max_staleness_ms, node, rows_max: 0 };
        let scan = table.table()?.scan(options);
        Ok(ScanHandle::new(if usage { scan.with_usage() } else { scan }))
    }

    /// A worker of a job, which is made when it is not there.
    #[pyo3(signature = (job, rank, workers, staleness, dead_worker, lease, aggregate, sums, checkpoints, retention = None, lease_rule = None))]
    #[allow(clippy::too_many_arguments)] // As Python calls it.
    fn join_job(
        &self,
        py: Python<'_>,
        job: &str,
        rank: u32,
        workers: u32,
        staleness: Option<u32>,
        dead_worker: Option<&str>,
        lease: f64,
        aggregate: Option<&str>,
        sums: &str,
        checkpoints: Option<(String, u64, u64, u32)>,
        retention: Option<(u32, u32, bool)>,
        lease_rule: Option<&str>,
    ) -> PyResult<WorkerHandle> {
        let lease = seconds("lease", lease)?;
        let options = worker::options(workers, staleness, dead_worker, lease, aggregate)?;
        let sums = worker::sums(sums)?;
        let other_lease = worker::other_lease(lease_rule)?;
        let client = self.client.get()?;
        let job = self.run(py, client.job_with_lease_rule(job, options, sums, other_lease))?;
        if let Some(schedule) = checkpoints {
            self.run(py, checkpoints::schedule(&job, schedule, retention.unwrap_or_default()))?;
        }
        WorkerHandle::join(py, &job, rank)
    }

    fn checkpoint<'py>(
        &self,
        py: Python<'py>,
        url: &str,
        name: &str,
        metadata: HashMap<String, String>,
        base: bool,
    ) -> PyResult<Bound<'py, PyDict>> {
        let client = self.client.get()?;
        let options = CheckpointOptions { metadata, base, hold_within: None };
        let done = self.run(py, client.checkpoint(url, name, options))?;
        checkpoints::created(py, &done)
    }

    #[expect(clippy::too_many_arguments, reason = "those of the Python method")]
    fn restore<'py>(
        &self,
        py: Python<'py>,
        url: &str,
        name: &str,
        tables: Vec<String>,
        shards: u32,
        replicas: u32,
        from_namespace: Option<&str>,
    ) -> PyResult<Bound<'py, PyDict>> {
        let client = self.client.get()?;
        let options = RestoreOptions { tables, shards, replicas };
        let done = self.run(py, client.restore_from(from_namespace, url, name, options))?;
        checkpoints::restored(py, &done)
    }

    /// All jobs, or the one of a name.
    #[pyo3(signature = (name = None))]
    fn jobs<'py>(&self, py: Python<'py>, name: Option<&str>) -> PyResult<Vec<Bound<'py, PyDict>>> {
        let client = self.client.get()?;
        let jobs = self.run(py, client.jobs(name))?;
        jobs.iter().map(|job| worker::describe(py, job)).collect()
    }

    /// The clock of a job's rank 0, and the opaque part of its record of local state.
    fn local_state(&self, py: Python<'_>, job: &str, wanted: u64) -> PyResult<(u64, Option<Vec<u8>>)> {
        let reply = self.run(py, evershard::local_state::read(self.client.get()?, job, wanted))?;
        Ok((reply.clock, reply.state.map(|state| state.record.to_vec())))
    }

    fn mirrored(&self, py: Python<'_>, job: &str, rank: u32) -> PyResult<Option<String>> {
        self.run(py, evershard::local_state::mirrored(self.client.get()?, job, rank))
    }

    fn is_uploading(&self, py: Python<'_>, job: &str, rank: u32) -> PyResult<bool> {
        wait(py, evershard::mirror::is_uploading(self.client.get()?, job, rank))
    }

    /// Says why a worker of another process has stopped. The servers take it while that worker's lease runs.
    fn report_end(&self, py: Python<'_>, job: &str, rank: u32, epoch: u64, text: &str) -> PyResult<()> {
        wait(py, crate::reporter::report_end(self.client.get()?, job, (rank, epoch), text))
    }

    #[pyo3(signature = (**request))]
    fn attend_launch<'py>(&self, py: Python<'py>, request: Option<Dict<'py>>) -> PyResult<Dict<'py>> {
        launch::attend(py, self.client.get()?, request)
    }

    fn set_seat(&self, name: String, number: u64, round: u64) -> PyResult<()> {
        self.client.get().map(|client| set_seating(client, Seating { launch: name, number, round }))
    }

    fn check_seat(&self, py: Python<'_>) -> PyResult<()> {
        self.run(py, check_seating(self.client.get()?))
    }

    fn discard_run(
        &self,
        py: Python<'_>,
        name: String,
        job: u64,
        tables: Vec<String>,
        stopped: u64,
    ) -> PyResult<()> {
        self.run(py, runs::discard(self.client.get()?, name, job, tables, stopped))
    }

    fn discarded_runs(&self, py: Python<'_>) -> PyResult<Vec<(String, u64, u64)>> {
        self.run(py, runs::discarded(self.client.get()?))
    }

    fn text_key(&self, py: Python<'_>, proposed: Vec<u8>) -> PyResult<Option<Vec<u8>>> {
        self.run(py, evershard::runs::text_key(self.client.get()?, proposed))
    }

    fn mark_writes(&self, py: Python<'_>, job: &str, epoch: u64, awaited_clock: u64) -> PyResult<()> {
        self.run(py, evershard::runs::mark_writes(self.client.get()?, job, epoch, awaited_clock))
    }

    fn forgettings(&self, py: Python<'_>, table: &str, id: u64) -> PyResult<Vec<runs::Forgetting>> {
        self.run(py, runs::forgettings(self.client.get()?, table, id))
    }

    /// The number of a job, which a restore changes. 0 if there is none of that name.
    fn job_number(&self, py: Python<'_>, name: &str) -> PyResult<u64> {
        Ok(self.run(py, self.client.get()?.jobs(Some(name)))?.first().map_or(0, |job| job.number))
    }

    fn remove_job(&self, py: Python<'_>, name: &str) -> PyResult<()> {
        let client = self.client.get()?;
        self.run(py, client.remove_job(name))
    }

    fn routing<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let client = self.client.get()?;
        let routing = self.run(py, client.routing())?;
        routing::describe(py, &routing)
    }

    #[pyo3(signature = (reset_gap = false))]
    fn stats<'py>(&self, py: Python<'py>, reset_gap: bool) -> PyResult<Bound<'py, PyDict>> {
        counters::describe(py, self.client.get()?, reset_gap)
    }

    /// That of `stats`, for callers that ask at each lookup.
    fn messages_acked(&self) -> PyResult<u64> {
        Ok(self.client.get()?.stats(false).messages_acked)
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        let client = self.client.get()?;
        wait(py, client.close())
    }
}
