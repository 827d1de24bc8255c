//! A worker of a job, as the Python half holds it.
//!
//! One call at a time: whoever ticks waits for pushes of other threads, and the other way round. But for a signal handler: the call
//! that it interrupts goes on when the handler is over, so one that called the worker would wait for itself, without end. It is refused.
//!
//! Not here: context managers, ranks from the environment (python/evershard/job.py).

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError};
use std::thread::ThreadId;

use evershard::local_state::LocalStates;
use evershard::resident::Peer;
use evershard::step_rates::StepRates;
use evershard::streams::Streams;
use evershard::{
    Aggregation, DeadWorkerPolicy, Encoding, Error, Job, JobDescription, JobOptions, PartitionProgress,
    Worker, WorkerState,
};
use numpy::PyReadonlyArray1;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyList};
use tokio::sync::Mutex;

use crate::early_step::EarlyStep;
use crate::errors::{InvalidArgument, exception};
use crate::fence::Fence;
use crate::local_state::LocalStateHandle;
use crate::parts::{OwnedPush, Weights, push_parts};
use crate::process_bound::ProcessBound;
use crate::reporter::Reporter;
use crate::resident::{ResidentRows, Span};
use crate::runtime::{transfer, wait};
use crate::streams::StreamHandle;
use crate::table_handle::TableHandle;

/// The least time that a tick still has after its worker was abandoned.
const STOP_GRACE: std::time::Duration = std::time::Duration::from_secs(1);

/// How a job was asked for.
pub(crate) fn options(
    workers: u32,
    staleness: Option<u32>,
    dead_worker: Option<&str>,
    lease: std::time::Duration,
    aggregate: Option<&str>,
) -> PyResult<JobOptions> {
    let dead_worker = match dead_worker {
        None => None,
        Some("continue") => Some(DeadWorkerPolicy::Continue),
        Some("wait") => Some(DeadWorkerPolicy::Wait),
        Some("abort") => Some(DeadWorkerPolicy::Abort),
        Some(other) => {
            let what = format!("on_dead_worker is 'continue', 'wait' or 'abort', not {other:?}");
            return Err(InvalidArgument::new_err(what));
        }
    };
    let aggregation = match aggregate {
        None => None,
        Some("sum") => Some(Aggregation::Sum),
        Some("mean") => Some(Aggregation::Mean),
        Some("apart") => Some(Aggregation::Apart),
        Some(other) => {
            let what = format!("aggregate is 'sum', 'mean', 'apart' or None, not {other:?}");
            return Err(InvalidArgument::new_err(what));
        }
    };
    Ok(JobOptions { workers, staleness, dead_worker, lease, aggregation })
}

pub(crate) fn other_lease(rule: Option<&str>) -> PyResult<evershard::OtherLease> {
    match rule {
        None => Ok(evershard::OtherLease::Conflicts),
        Some("keep") => Ok(evershard::OtherLease::Stays),
        Some("replace") => Ok(evershard::OtherLease::IsReplaced),
        Some(other) => {
            Err(InvalidArgument::new_err(format!("a lease rule is 'keep' or 'replace', not {other:?}")))
        }
    }
}

pub(crate) fn sums(name: &str) -> PyResult<Encoding> {
    match name {
        "f32" => Ok(Encoding::F32),
        "bf16" => Ok(Encoding::Bf16),
        other => Err(InvalidArgument::new_err(format!("sums is 'f32' or 'bf16', not {other:?}"))),
    }
}

/// Ends a while after the flag is set. A summed step waits for other workers without looking at it.
async fn given_up(waits_no_more: &AtomicBool) {
    while !waits_no_more.load(Ordering::Relaxed) {
        tokio::time::sleep(STOP_GRACE).await;
    }
    tokio::time::sleep(STOP_GRACE).await;
}

/// A job as a dictionary.
pub(crate) fn describe<'py>(py: Python<'py>, job: &JobDescription) -> PyResult<Bound<'py, PyDict>> {
    let definition = job.definition.clone().unwrap_or_default();
    let all = PyDict::new(py);
    all.set_item("name", &definition.name)?;
    all.set_item("staleness", (!definition.asynchronous).then_some(definition.staleness))?;
    all.set_item("lease", f64::from(definition.lease_ms) / 1e3)?;
    all.set_item("aborted", Some(&job.aborted).filter(|why| !why.is_empty()))?;
    let workers = PyList::empty(py);
    for worker in &job.workers {
        let one = PyDict::new(py);
        one.set_item("rank", worker.rank)?;
        let state = match worker.state() {
            WorkerState::Absent => "absent",
            WorkerState::Live => "live",
            WorkerState::Dead => "dead",
            WorkerState::Done => "done",
        };
        one.set_item("state", state)?;
        one.set_item("epoch", worker.epoch)?;
        one.set_item("clock", worker.clock)?;
        one.set_item("cursor", PyBytes::new(py, &worker.cursor))?;
        one.set_item("waits_for", &worker.waits_for)?;
        workers.append(one)?;
    }
    all.set_item("workers", workers)?;
    let stream = PyList::empty(py);
    for partition in &job.stream {
        let one = PyDict::new(py);
        one.set_item("name", &partition.name)?;
        one.set_item("offset", partition.offset)?;
        one.set_item("end", partition.end)?;
        one.set_item("lag", partition.lag())?;
        one.set_item("rank", partition.rank)?;
        stream.append(one)?;
    }
    if !stream.is_empty() {
        all.set_item("stream", stream)?;
    }
    Ok(all)
}

/// An incarnation of a rank; taken when it left.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct WorkerHandle {
    #[pyo3(get)]
    rank: u32,
    #[pyo3(get)]
    epoch: u64,
    /// The job's policy, as `options` takes it.
    #[pyo3(get)]
    on_dead_worker: &'static str,
    /// In seconds.
    #[pyo3(get)]
    lease: f64,
    /// Beside the worker: a call that waits has that.
    waits_no_more: Arc<AtomicBool>,
    /// It stopped without a word, and can leave no more.
    is_abandoned: AtomicBool,
    /// Threads that are in a call, or wait for their turn.
    callers: std::sync::Mutex<Vec<ThreadId>>,
    worker: ProcessBound<Mutex<Option<Worker>>>,
}

/// A call of a worker, while it lasts.
struct Call<'a> {
    callers: &'a std::sync::Mutex<Vec<ThreadId>>,
    worker: &'a Mutex<Option<Worker>>,
}

impl Deref for Call<'_> {
    type Target = Mutex<Option<Worker>>;

    fn deref(&self) -> &Self::Target {
        self.worker
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let own = std::thread::current().id();
        self.callers.lock().unwrap_or_else(PoisonError::into_inner).retain(|caller| *caller != own);
    }
}

impl WorkerHandle {
    /// Begins a call of this thread.
    ///
    /// # Errors
    /// A forked child; a signal handler that interrupts another call of the thread.
    fn call(&self) -> PyResult<Call<'_>> {
        let worker = self.worker.get()?;
        let own = std::thread::current().id();
        let mut callers = self.callers.lock().unwrap_or_else(PoisonError::into_inner);
        if callers.contains(&own) {
            return Err(PyRuntimeError::new_err(
                "a signal handler cannot use the worker whose call it interrupts: raise an exception there, as sys.exit() does",
            ));
        }
        callers.push(own);
        Ok(Call { callers: &self.callers, worker })
    }

    pub(crate) fn join(py: Python<'_>, job: &Job, rank: u32) -> PyResult<Self> {
        let worker = wait(py, job.worker(rank))?.map_err(|error| exception(py, error))?;
        let (rank, epoch, waits_no_more) = (worker.rank(), worker.epoch(), worker.waits_no_more());
        let (is_abandoned, worker) = (AtomicBool::new(false), ProcessBound::new(Mutex::new(Some(worker))));
        let callers = std::sync::Mutex::default();
        let lease = f64::from(job.definition().lease_ms) / 1e3;
        let on_dead_worker = match job.definition().dead_worker() {
            DeadWorkerPolicy::Continue => "continue",
            DeadWorkerPolicy::Wait => "wait",
            DeadWorkerPolicy::Abort => "abort",
        };
        Ok(WorkerHandle { rank, epoch, on_dead_worker, lease, waits_no_more, is_abandoned, callers, worker })
    }

    /// What the worker knows of itself.
    ///
    /// # Errors
    /// It has left.
    fn look<T: Send>(&self, py: Python<'_>, look: impl FnOnce(&Worker) -> T + Send) -> PyResult<T> {
        let worker = self.call()?;
        wait(py, async { worker.lock().await.as_ref().map(look).ok_or(Error::Closed) })?
            .map_err(|error| exception(py, error))
    }
}

#[pymethods]
impl WorkerHandle {
    #[getter]
    fn clock(&self, py: Python<'_>) -> PyResult<u64> {
        self.look(py, Worker::clock)
    }

    #[getter]
    fn cursor<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyBytes>> {
        let cursor = self.look(py, |worker| worker.cursor().to_vec())?;
        Ok(PyBytes::new(py, &cursor))
    }

    fn local_states(&self, py: Python<'_>) -> PyResult<LocalStateHandle> {
        self.look(py, LocalStates::of).map(LocalStateHandle::new)
    }

    fn reporter(&self, py: Python<'_>) -> PyResult<Reporter> {
        self.look(py, evershard::report::Reporter::of).map(|reporter| Reporter(ProcessBound::new(reporter)))
    }

    fn fence(&self, py: Python<'_>) -> PyResult<Fence> {
        self.look(py, evershard::fence::Fence::of).map(|fence| Fence(ProcessBound::new(fence)))
    }

    fn early_step(&self, py: Python<'_>) -> PyResult<Option<EarlyStep>> {
        Ok(self.look(py, evershard::early_step::EarlyStep::of)?.map(EarlyStep::new))
    }

    fn streams(&self, py: Python<'_>) -> PyResult<StreamHandle> {
        self.look(py, Streams::of).map(|streams| StreamHandle(ProcessBound::new(streams)))
    }

    /// Gradients as part of this step; waits for the quorum, or leaves that to the next tick.
    fn push<'py>(
        &self,
        py: Python<'py>,
        table: &TableHandle,
        ids: PyReadonlyArray1<'py, u64>,
        grads: PyReadonlyArray1<'py, f32>,
        and_wait: bool,
    ) -> PyResult<()> {
        let worker = self.call()?;
        let table = table.table()?;
        let (ids, grads) = (ids.as_slice()?, grads.as_slice()?);
        wait(py, async {
            let mut place = worker.lock().await;
            let worker = place.as_mut().ok_or(Error::Closed)?;
            if and_wait {
                worker.push(table, ids, grads).await.map(|_| ())
            } else {
                worker.push_begin(table, ids, grads).await
            }
        })?
        .map_err(|error| exception(py, error))
    }

    /// The same of several tables and tensors.
    fn push_many<'py>(&self, py: Python<'py>, items: Vec<OwnedPush<'py>>, and_wait: bool) -> PyResult<()> {
        let worker = self.call()?;
        let parts = push_parts(&items)?;
        let push = async {
            let mut place = worker.lock().await;
            let worker = place.as_mut().ok_or(Error::Closed)?;
            if and_wait {
                worker.push_parts(&parts).await.map(|_| ())
            } else {
                worker.push_parts_begin(&parts).await
            }
        };
        let floats = items.iter().map(OwnedPush::floats).sum();
        let pushed = if and_wait { transfer(py, floats, push) } else { wait(py, push) };
        pushed?.map_err(|error| exception(py, error))
    }

    /// Replaces the learning rates that its steps carry.
    fn set_rates(&self, py: Python<'_>, rates: Vec<(Weights, f32)>) -> PyResult<()> {
        let worker = self.call()?;
        let rates =
            rates.iter().map(|(weights, lr)| Ok((weights.table()?, *lr))).collect::<PyResult<Vec<_>>>()?;
        wait(py, async { StepRates::set(worker.lock().await.as_mut().ok_or(Error::Closed)?, &rates).await })?
            .map_err(|error| exception(py, error))
    }

    fn tick(&self, py: Python<'_>, cursor: &[u8], progress: Vec<crate::streams::Progress>) -> PyResult<()> {
        let progress = progress.into_iter().map(PartitionProgress::from);
        let worker = self.call()?;
        let (cursor, waits_no_more) = (cursor.to_vec(), &self.waits_no_more);
        transfer(py, 0, async {
            let mut place = worker.lock().await;
            let tick = place.as_mut().ok_or(Error::Closed)?.tick_with_progress(&cursor, progress.collect());
            tokio::select! {
                biased;
                ended = tick => ended,
                () = given_up(waits_no_more) => Err(Error::Closed),
            }
        })?
        .map_err(|error| exception(py, error))
    }

    fn resident_rows(
        &self,
        py: Python<'_>,
        tables: Vec<Py<TableHandle>>,
        capacity: usize,
    ) -> PyResult<ResidentRows> {
        let worker = self.call()?;
        let tables = tables.iter().map(|table| table.get().table()).collect::<PyResult<Vec<_>>>()?;
        let opened = wait(py, async {
            let mut place = worker.lock().await;
            evershard::resident::ResidentRows::open(place.as_mut().ok_or(Error::Closed)?, &tables, capacity)
                .await
        })?;
        opened.map(|rows| ResidentRows(ProcessBound::new(rows))).map_err(|error| exception(py, error))
    }

    #[pyo3(signature = (span, cursor, progress, peers = Vec::new()))]
    fn commit(
        &self,
        py: Python<'_>,
        span: &Span,
        cursor: &[u8],
        progress: Vec<crate::streams::Progress>,
        peers: Vec<(u64, Vec<u8>, Vec<crate::streams::Progress>)>,
    ) -> PyResult<()> {
        let entries = |progress: Vec<_>| progress.into_iter().map(PartitionProgress::from).collect();
        let peer = |(epoch, cursor, progress)| Peer { epoch, cursor, progress: entries(progress) };
        let peers = Vec::from_iter(peers.into_iter().map(peer));
        let progress = entries(progress);
        let (worker, span) = (self.call()?, span.0.get()?);
        wait(py, async {
            let mut place = worker.lock().await;
            let commit = place.as_mut().ok_or(Error::Closed)?.commit(span, cursor, progress, &peers);
            tokio::select! {
                biased;
                ended = commit => ended,
                () = given_up(&self.waits_no_more) => Err(Error::Closed),
            }
        })?
        .map_err(|error| exception(py, error))
    }

    fn advance(&self, py: Python<'_>, clock: u64, cursor: &[u8]) -> PyResult<()> {
        let worker = self.call()?;
        wait(py, async { worker.lock().await.as_mut().ok_or(Error::Closed)?.advance(clock, cursor) })?
            .map_err(|error| exception(py, error))
    }

    fn barrier(&self, py: Python<'_>) -> PyResult<()> {
        let worker = self.call()?;
        wait(py, async {
            let mut place = worker.lock().await;
            place.as_mut().ok_or(Error::Closed)?.barrier().await
        })?
        .map_err(|error| exception(py, error))
    }

    fn repeat_tick(&self, py: Python<'_>) -> PyResult<()> {
        let worker = self.call()?;
        wait(py, async { worker.lock().await.as_mut().ok_or(Error::Closed)?.repeat_tick().await })?
            .map_err(|error| exception(py, error))
    }

    /// Its part is done. A call that failed leaves the worker here, and the next one tries again.
    fn leave(&self, py: Python<'_>) -> PyResult<()> {
        let (worker, is_abandoned) = (self.call()?, &self.is_abandoned);
        wait(py, async {
            let mut place = worker.lock().await;
            if is_abandoned.load(Ordering::Relaxed) {
                return Err(Error::Closed);
            }
            Worker::leave_place(&mut place).await
        })?
        .map_err(|error| exception(py, error))
    }

    /// A tick that waits for other workers ends soon, and none waits for them any more: of a worker that is about to stop.
    fn stop_waiting(&self) {
        self.waits_no_more.store(true, Ordering::Relaxed);
    }

    /// It stops without a word: its lease ends by itself.
    fn abandon(&self, py: Python<'_>) -> PyResult<()> {
        let (worker, is_abandoned) = (self.call()?, &self.is_abandoned);
        wait(py, async {
            if worker.lock().await.take().is_some() {
                is_abandoned.store(true, Ordering::Relaxed);
            }
        })
    }
}
