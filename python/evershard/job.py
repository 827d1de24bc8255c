"""Jobs: the workers of a training run, in step as far as the job's staleness asks for.

A worker takes a rank under a lease; whoever had the rank before is fenced, and none of its pushes is taken any more. It
ends each step with :meth:`Worker.tick`, whose cursor says where a replacement goes on::

    job = cluster.job("ml", workers=4, staleness=2)
    with job.worker(rank) as w:
        for position, batch in data.resume(w.cursor):
            rows = w.pull(items, batch.ids)
            w.push(items, batch.ids, gradients(rows, batch))
            w.tick(cursor=str(position).encode())

Not here: who waits for whom (the servers).
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import weakref
from typing import TYPE_CHECKING, Any, Callable, Dict, Iterator, Optional, Sequence

import numpy as np

from evershard import _fence
from evershard._step.rates import Rate, Rates
from evershard._step.step import Step
from evershard.definitions import CheckpointEvery
from evershard.errors import (
    EvershardError,
    Fenced,
    InvalidArgument,
    NonFiniteGradient,
    UnknownJob,
)
from evershard.tensor import Tensor

if TYPE_CHECKING:
    from evershard import _evershard
    from evershard.owner import Owner

__all__ = ["Job", "Worker"]


class Job:
    """A training job, from :meth:`evershard.Cluster.job`."""

    # For jobs that an earlier release pickled.
    _sums = "f32"
    #: If the job exists with another lease: "keep" that one, "replace" it, or with None raise Conflict.
    _lease_rule: Optional[str] = None

    def __init__(
        self,
        cluster: "Owner",
        name: str,
        workers: int,
        staleness: Optional[int],
        on_dead_worker: Optional[str],
        lease: float,
        aggregate: Optional[str] = None,
        checkpoints: Optional[CheckpointEvery] = None,
        sums: str = "f32",
    ):
        #: The cluster it belongs to.
        self.cluster: Any = cluster
        #: Its name.
        self.name = name
        #: How many ranks it began with.
        self.workers = workers
        #: How many steps the fastest worker may be ahead of the slowest; None: nobody waits.
        self.staleness = staleness
        self._on_dead_worker = on_dead_worker
        self._lease = lease
        self._aggregate = aggregate
        self._checkpoints = checkpoints
        self._sums = sums

    @property
    def _sums_steps(self) -> bool:
        return self.staleness == 0 and self._aggregate != "apart"

    def worker(self, rank: Optional[int] = None, *, steps_in_flight: int = 0) -> "Worker":
        """Joins the job, fences the rank's previous worker and returns a :class:`Worker`.

        Steps in flight are sent in order, so a replacement still repeats at most one. Use ``push_async`` with them,
        because ``push``, ``barrier``, ``clock`` and ``cursor`` wait for them.

        Args:
            rank: from 0, by default ``$RANK``. The current number of ranks adds a rank.
            steps_in_flight: how many steps may still be pushing while the next one is computed. They add to the job's
                staleness: at its step *c*, the worker reads at least the first *c - staleness - steps_in_flight* steps
                of every other worker, and *c - steps_in_flight* of its own. It is 0 in a job with a staleness of 0.

        Raises:
            JobAborted: a worker died under ``on_dead_worker="abort"``.
        """
        if rank is None:
            given = os.environ.get("RANK")
            if given is None or not given.isdecimal():
                what = "worker() needs a rank: give one, as in worker(0), or start this with torchrun, which sets $RANK"
                raise InvalidArgument(f"{what} (now {given!r})")
            rank = int(given)
        if rank < 0:
            raise InvalidArgument(f"rank must be at least 0, not {rank}")
        if steps_in_flight < 0:
            raise InvalidArgument(f"steps_in_flight must be at least 0, not {steps_in_flight}")
        native = self.cluster._connection()
        every = self._checkpoints
        schedule = None if every is None else every.numbers()
        retention = (0, 0, False) if every is None else (every.keep_hourly, every.keep_daily, every.prune_archive)
        definition = self.workers, self.staleness, self._on_dead_worker, self._lease, self._aggregate, self._sums
        handle = native.join_job(self.name, rank, *definition, schedule, retention, self._lease_rule)
        if self._lease_rule is not None:
            self._lease = handle.lease
        return Worker(self, handle, 0 if self.staleness == 0 else steps_in_flight)

    def describe(self) -> Dict[str, Any]:
        """The current state of the job and its workers.

        Returns:
            ``{"name", "staleness", "lease", "aborted", "workers": [{"rank", "state", "epoch", "clock", "cursor",
            "waits_for"}]}``; ``state`` is ``"absent"``, ``"live"``, ``"dead"`` or ``"done"``. A job with partitions of an
            :class:`evershard.Stream` also has ``"stream": [{"name", "offset", "end", "lag", "rank"}]``.

        Raises:
            UnknownJob: nobody has joined it yet, or it was removed.
        """
        for job in self.cluster._settled(is_status=True).jobs(self.name):
            if job["name"] == self.name:
                return job
        raise UnknownJob(f"job {self.name!r} does not exist: join it with worker() to create it")

    def __repr__(self) -> str:
        return f"evershard.Job({self.name!r}, workers={self.workers}, staleness={self.staleness})"


class Worker:
    """One process's membership of a job. As a context manager, it leaves the job on a normal exit.

    After an exception, or if it cannot leave, its lease ends and ``on_dead_worker`` applies. A replacement continues
    from the last tick. Calls raise ``Fenced`` once the worker has lost its rank.

    Under BSP, the batch of a worker that dies in step 10 counts once:

    - If the step is still open, the replacement repeats the batch, and only its gradients count.
    - If the servers had stored all workers' gradients, those count, and the replacement starts at step 11.
    - If the others finished it under ``"continue"``, the replacement trains that batch in the next open step.

    A failed or cancelled push is not part of a BSP step, and can be repeated. Leaving discards the pushes since the
    last tick. A push cannot override the step's learning rate, and if workers schedule different ones, the lowest
    rank's holds.

    A signal handler that has interrupted one of its calls cannot use it (``RuntimeError``). Raise an exception there,
    as ``sys.exit()`` does, to end the block.
    """

    def __init__(self, job: Job, handle: "_evershard.WorkerHandle", steps_in_flight: int = 0):
        #: The job.
        self.job = job
        #: How many steps may be ended and not over; 0 in a job with a staleness of 0.
        self.steps_in_flight = steps_in_flight
        #: Its rank.
        self.rank: int = handle.rank
        #: Its fencing epoch: of two that claim the rank, the higher one has it.
        self.epoch: int = handle.epoch
        rates = Rates(functools.partial(_write_rates, job, self.rank, self.epoch))
        self._step = Step(handle, steps_in_flight, job._sums_steps, job._aggregate == "mean", handle.on_dead_worker, rates)
        # The queue's thread does not know the worker, so that forgetting the worker ends it.
        weakref.finalize(self, _stop, weakref.ref(self._step.queue)).atexit = False

    @property
    def clock(self) -> int:
        """The rank's completed steps. Reading it waits for steps in flight."""
        if self._step.resident is not None:
            return self._step.resident.clock
        self._step.drain()
        return self._step.handle.clock

    @property
    def cursor(self) -> bytes:
        """The cursor of the rank's last tick, or empty. Reading it waits for steps in flight."""
        if self._step.resident is not None:
            return self._step.resident.cursor
        self._step.drain()
        return self._step.handle.cursor

    def pull(self, table: Any, ids: Any = None, out: Optional[np.ndarray] = None) -> np.ndarray:
        """Reads rows of a table, or a tensor, see :meth:`Table.pull` and :meth:`Tensor.pull`: every push of the steps that the
        staleness promises is in them.
        """
        return table.pull(out) if isinstance(table, Tensor) else table.pull(ids, out)

    def push(self, table: Any, ids: Any, grads: Any = None) -> None:
        """Gradients as part of this step: of a table ``push(table, ids, grads)``, see :meth:`Table.push`, of a tensor
        ``push(tensor, grad)``, see :meth:`Tensor.push`. Returns when a quorum has them. With a staleness of 0 they are summed
        over all workers and applied when the step ends: this returns when the leaders have them in memory.

        Raises:
            Fenced: another has the rank, or the lease ended.
        """
        self.push_many([_item(table, ids, grads)])

    def push_async(self, table: Any, ids: Any, grads: Any = None) -> None:
        """Starts a :meth:`push` without waiting. :meth:`tick` waits for it and raises its errors."""
        self.push_many_async([_item(table, ids, grads)])

    def push_many(self, items: Sequence[tuple]) -> None:
        """Gradients of several tables and tensors as part of this step, as for :meth:`Cluster.push_many`, without a rate."""
        self._push_many(items, True)

    def push_many_async(self, items: Sequence[tuple]) -> None:
        """Starts a :meth:`push_many` without waiting. :meth:`tick` waits for it and raises its errors."""
        self._push_many(items, False)

    def tick(self, cursor: bytes = b"") -> None:
        """Ends the step, and returns when the job's staleness allows the next one.

        It also records the batch last taken from :class:`evershard.Partitions` or :class:`evershard.Stream`. With steps
        in flight, an error can belong to an earlier step, and every later call raises it too. Join again to continue
        from the last finished step.

        Args:
            cursor: up to 16 KiB of bytes, from which a replacement resumes.

        Raises:
            Fenced, JobAborted: these are final for this worker.
            DeadlineExceeded: the step may have ended. Repeat the call.
            PartialPush: an asynchronous push of this step, as from ``backward()``, has failed. Its other errors are
                raised here too. The step stays open: push the ``refused`` ids again and ``retry()`` the ``unknown``
                ones, because the next tick ends the step without whatever is missing.
        """
        if not isinstance(cursor, (bytes, bytearray, memoryview)):
            # bytes(3) would be three zeros.
            raise TypeError(f"cursor must be bytes, not {cursor!r}: use str(position).encode()")
        self._step.tick(bytes(cursor), self.job.cluster)

    def barrier(self) -> None:
        """Waits until all workers have reached the same barrier.

        Call the same barriers in every step, because a replacement repeats them. A worker that has pushed and waits
        here for a dead worker blocks checkpoints. Under BSP with ``"sum"`` or ``"mean"``, barriers are numbered within
        each step and do not wait for a worker that has ticked, so a replacement can join after missing steps.
        """
        self._step.barrier()

    def leave(self) -> None:
        """Leaves the job, so that no worker waits for this one until the job starts again.

        It can be repeated after an error.
        """
        self._step.leave()

    def __enter__(self) -> "Worker":
        return self

    def __exit__(self, kind: Any, *rest: Any) -> None:
        if kind is None:
            try:
                self.leave()
            except BaseException:
                # Whoever keeps the worker, if only in a traceback, would keep its lease.
                self._abandon()
                raise
        else:
            self._step.abandon(*rest[:1])

    def _abandon(self) -> None:
        self._step.abandon()

    def __repr__(self) -> str:
        return f"evershard.Worker({self.job.name!r}, rank={self.rank}, epoch={self.epoch})"

    def _push_many(self, items: Sequence[tuple], and_wait: bool, ready: Sequence[tuple] = ()) -> None:
        cluster, step = self.job.cluster, self._step
        groups = _groups(cluster, cluster._unsettled() if step.queue.overlaps else cluster._settled(), items)
        if ready:
            groups = [[*ready, *(one for group in groups for one in group)]]
        step.before_push(cluster)
        needed_tick, step.needs_tick = step.needs_tick, True
        for group in groups:
            try:
                step.push(group, and_wait)
            except NonFiniteGradient:
                # Nothing of this group was sent.
                step.needs_tick = needed_tick
                raise
            needed_tick = True


def step_of(worker: Worker) -> Step:
    """The package's interface to a worker's steps."""
    return worker._step


def push_with(worker: Worker, items: Sequence[tuple], ready: Sequence[tuple]) -> None:
    """As ``push_many_async``, for a worker with resident rows. Those take the `ready` items as they are."""
    worker._push_many(items, False, ready)


def set_lease_rule(job: Job, rule: str) -> None:
    """If the job exists with another lease, its workers ``"keep"`` that one or ``"replace"`` it."""
    job._lease_rule = rule


def lease_of(job: Job) -> float:
    """In seconds. After a join, it is the lease in force."""
    return float(job._lease)


def timeout_of(job: Job) -> float:
    """The seconds that a call of the job's connection may take."""
    return float(job.cluster._options.get("timeout", 30.0))


def silence_seconds(job: Job) -> float:
    """After this long without an answer of the servers, a worker's call has failed and its lease has ended."""
    return timeout_of(job) + float(job._lease)


def push_later(worker: Worker, items: Callable[[], Sequence[tuple]]) -> None:
    """Under a stale pipeline: the thread of the worker's queue asks for the items, and pushes them."""
    cluster = worker.job.cluster

    def push(handle: "_evershard.WorkerHandle") -> None:
        for group in _groups(cluster, cluster._unsettled(), items()):
            handle.push_many(group, False)

    worker._step.before_push(cluster)
    worker._step.needs_tick = True
    worker._step.queue.run(push)


def require_current(worker: Worker) -> None:
    """Waits for steps in flight, and raises if the worker has lost its rank. Precedes writes outside the steps."""
    worker._step.queue.drain(goes_on=True)
    if not any((w["rank"], w["epoch"], w["state"]) == (worker.rank, worker.epoch, "live") for w in worker.job.describe()["workers"]):
        raise Fenced(f"{worker!r} no longer has its rank: join the job again")


@contextlib.contextmanager
def fenced_writes(worker: Optional[Worker]) -> Iterator[None]:
    """In this block, ``assign()`` and ``remove()`` end with the worker, if there is one that has not stopped."""
    if worker is None or worker._step.has_left or worker._step.is_abandoned:
        yield
        return
    worker._step.queue.drain(goes_on=True)
    try:
        with _fence.behind(worker.job.cluster, worker._step.fence):
            yield
    except EvershardError as error:
        if not isinstance(error, Fenced) and _has_lost_rank(worker):
            raise Fenced(f"a write has stopped, because {worker!r} was fenced: start this process again") from error
        raise


def _has_lost_rank(worker: Worker) -> bool:
    """False also if the servers do not answer."""
    try:
        require_current(worker)
    except EvershardError as error:
        return isinstance(error, (Fenced, UnknownJob))
    return False


def _write_rates(job: Job, rank: int, epoch: int, rates: list[Rate]) -> None:
    """A successor has rates of its own, and a restore has brought others."""
    cluster = job.cluster
    jobs = [one for one in cluster._unsettled().jobs(job.name) if one["name"] == job.name]
    if any((w["rank"], w["epoch"]) == (rank, epoch) for one in jobs for w in one["workers"]):
        rules = [dataclasses.replace(cluster._catalog.get(one.table.name).optimizer, **one.changes) for one in rates]
        cluster._write_optimizers([(one.table, rule) for one, rule in zip(rates, rules)], skips_dropped=True)


def _stop(reference: "weakref.ref[Any]") -> None:
    queue = reference()
    if queue is not None:
        queue.stop()


def _groups(cluster: "Owner", native: "_evershard.Connection", items: Sequence[tuple]) -> list:
    groups = cluster._groups(native, items, None, in_job=True)
    if any(lr is not None for _, lr in groups):
        raise InvalidArgument("a worker's push cannot set a learning rate: use a schedule or set_optimizer()")
    return [group for group, _ in groups]


def _item(table: Any, ids: Any, grads: Any) -> tuple:
    """A push of one table or tensor: of a tensor the gradient stands in the place of the ids."""
    if grads is None:
        if not isinstance(table, Tensor):
            raise TypeError("push() of a table needs ids and gradients")
        return (table, ids)
    return (table, ids, grads)
