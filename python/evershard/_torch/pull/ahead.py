"""The path of every lookup to its rows, and the engine that does the sparse work of a pipeline in the background.

One thread finds the next batch's distinct ids, and pulls and pools their rows. Another sums gradients and starts their
pushes. A stale pull of a BSP job runs after one tick and before the next, so it lacks exactly one step.
With ``overlap=True`` the moment of that pull changes no result: its rows carry their log indexes, and the lookup pulls
what has changed since, including a step that is still committing (early.py). Between the micro-batches of a step,
other writes are rare, so the lookup first checks the shards' logs for any. Only one batch's rows are held ahead. An
overlapped step with few ids pulls nothing ahead, because its lookup needs a round trip in any case.
"""

from __future__ import annotations

import collections
import contextlib
import os
import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch

from evershard._evershard import EarlyStep, PendingPush, RowsAhead
from evershard._step import residents
from evershard._step.threads import Lane, Local, Task
from evershard._torch.device import Distinct, find_distinct, gather, pool_on_arrival, receive_output
from evershard._torch.pull import placed, resident
from evershard._torch.pull.early import Meanwhile, Part
from evershard._torch.pull.early import read as read_early
from evershard._torch.pull.methods import Methods
from evershard._torch.pull.prediction import Key, Plan, Prediction, ids_in, key_of
from evershard.errors import EvershardError
from evershard.job import Worker, step_of
from evershard.timing import Span

#: A smaller push takes no longer than its first stage would.
STAGED_BYTES_MIN = 256 << 10
#: For fewer floats, a second thread and two more requests cost an overlapped step more than they hide. Each id counts
#: at least as the second number, because its row may be on a disk.
AHEAD_FLOATS_MIN, _FLOATS_PER_ID = 16 << 10, 32
#: The engines of the pipelines that this thread is iterating over, outermost first.
state = Local(engines=list)
os.register_at_fork(after_in_child=lambda: state.engines.clear())


class Reader(Protocol):
    """What this layer needs of a `Member`."""

    worker: Worker | None

    def cluster_weights(self) -> Sequence[tuple[Any, object]]: ...
    def step_marker(self) -> tuple: ...


class _Carried(NamedTuple):
    """A lookup whose rows came with those of an earlier one. They are valid only in the same call of a method."""

    found: Distinct
    call: object
    writes: int | None
    progress: tuple


class _Terms(NamedTuple):
    """How the reader thread pulls a batch."""

    staleness: int
    #: The committing step, if the rows are wanted with its result.
    step: EarlyStep | None
    expects_same_rows: bool
    #: Whether it may wait for resident rows, to locate them on their accelerator.
    may_wait: bool = False


class Batch:
    """The expected lookups of one batch. Without a plan, the batch is unknown."""

    def __init__(self, inputs: Any = None, plan: Plan | None = None):
        self.prediction, self.is_known = Prediction(inputs, plan or Plan()), plan is not None
        self.carried: dict[Key, _Carried] = {}
        self.task: Task | None = None
        #: Exists once a pull waits for a tick.
        self.has_begun: threading.Event | None = None
        #: The size of its lookups so far, as for `AHEAD_FLOATS_MIN`.
        self.floats = 0
        self._found: dict[Key, Distinct] | None = None

    @property
    def found(self) -> dict[Key, Distinct]:
        """Those that were started and not yet claimed. An error of the background work is raised once."""
        if self._found is None:
            if self.task is None:
                return {}
            with Span("pull"):
                try:
                    self._found = self.task.result()
                except Exception:
                    self._found = {}
                    raise
        return self._found


class Engine:
    """The state of one iteration over a pipeline."""

    def __init__(self, members: Sequence[Reader], staleness: int, modules: Sequence[torch.nn.Module]):
        self.members, self.staleness = set(members), staleness
        self._methods = Methods(modules)
        self.clusters = {table.cluster for member in members for table, _ in member.cluster_weights()}
        self.current = Batch()
        #: The next batch, if it was previewed.
        self.upcoming: Batch | None = None
        #: The BSP workers whose steps end in the background, each with its ``reads_early`` for `StepQueue.overlap`.
        self.workers: dict[Any, bool | None] = {}
        #: Their clocks at the start of the last three batches.
        self._clocks: collections.deque[tuple] = collections.deque(maxlen=3)
        self._floats_before = 0
        self._reader = Lane("evershard-reader")
        self.writer = Lane("evershard-writer")

    def overlap(self, workers: dict[Any, bool | None]) -> None:
        if workers != self.workers:
            for worker, reads_early in workers.items() ^ self.workers.items():
                step_of(worker).queue.overlap((worker, reads_early) in workers.items(), reads_early)
            self.workers, self.upcoming = workers, None

    def begin(self, batch: Batch) -> None:
        """Makes a batch the current one."""
        self._floats_before = self.current.floats
        self.current, self.upcoming = batch, None
        queues = [step_of(worker).queue for worker in self.workers]
        self._clocks.append(tuple(queue.clock_ahead for queue in queues))
        if batch.has_begun is not None:
            batch.has_begun.set()
            for queue in queues:
                queue.wake_markers()

    @property
    def accumulates(self) -> bool:
        """Whether one of the last two batches has ended without a step."""
        return len(set(self._clocks)) < len(self._clocks)

    @property
    def expects_same_rows(self) -> bool:
        """Whether rows that were pulled ahead are probably current at their lookup. It affects only speed."""
        return any(self.workers.values()) and self.accumulates

    def close(self) -> None:
        self._methods.close()
        self.overlap({})
        self._reader.close()
        self.writer.close()

    def claim(self, keys: Sequence[Key]) -> list[Distinct | None]:
        """Notes lookups of the current batch, and returns the rows of those that were expected."""
        claimed, started, learn, carried = [], None, self.current.prediction.learn, self.current.carried
        for key in keys:
            found = None
            if key[0] in self.members:
                started = started or self.current.found
                learn(key)
                self.current.floats += len(key[1]) // 8 * max(key[0].table.dim, _FLOATS_PER_ID)
                found = self._take_carried(key) if carried and key in carried else started.pop(key, None)
            claimed.append(found if found is not None and found.table is key[0].table else None)
        return claimed

    def pull_with_rest(self, keys: Sequence[Key], claimed: Sequence[Distinct]) -> None:
        """Pulls claimed lookups together with those that the running method of the model is expected to make."""
        batch, cluster = self.current, claimed[0].table.cluster
        expected, seen = batch.prediction.expected(), batch.prediction.confirmed
        if batch.prediction.is_complete:
            return
        own = [found for found in claimed if found.rows is None and not found.terms]
        call = self._methods.running_call() if own and keys[0][0] in self.members else None
        if call is None:
            return
        number = min((step.call for key in keys for step in expected.get(key, ())), default=0)
        rest = {}
        for key, steps in expected.items():
            is_next = any(step.call == number and step not in seen for step in steps)
            if is_next and key not in batch.carried and key[0].table.cluster is cluster:
                found = batch.found.get(key) or find_distinct([(key[0], ids_in(key))])[0]
                if found.rows is None and not found.terms:
                    rest[key] = batch.found.pop(key, found)
                    found.placement = key[0].placement()
        if rest:
            wanted = [*own, *rest.values()]
            settle(cluster, wanted)
            writes = write_count(cluster)
            for found, rows in zip(wanted, read_settled(cluster, [(one.table, one.ids, one) for one in wanted])):
                found.rows = rows
            lookups = (*zip(keys, claimed), *rest.items())
            sent = [(key[0], one) for key, one in lookups if not key[0].weight_handle.like.is_cpu]
            gather([(module, one, one.rows) for module, one in sent if one.rows is not None])
            batch.carried.update({key: _Carried(one, call, writes, key[0].step_marker()) for key, one in rest.items()})

    def _take_carried(self, key: Key) -> Distinct | None:
        found, call, writes, progress = self.current.carried.pop(key)
        if call is not self._methods.running_call():
            for step in self.current.prediction.expected()[key]:
                step.call += 1
            return None
        return None if progress != key[0].step_marker() or is_stale(key[0], found, writes) else found

    def start_upcoming(self) -> None:
        """Starts the next batch's pulls, behind the pushes and ticks that it may not miss."""
        for worker in self.workers:
            step_of(worker).queue.release_commit()
        batch = self.upcoming
        if batch is None or batch.task is not None or batch.prediction.is_empty:
            return
        is_small = max(self._floats_before, self.current.floats) < AHEAD_FLOATS_MIN
        if is_small and any(self.workers.values()) and not self.accumulates:
            return
        if is_small and residents.are_open() and resident.has_all(batch.prediction.expected()):
            # Resident rows load in the background by themselves, and the reader thread would cost more than the rest.
            batch.task = Task()
            batch.task.set_result(_fetch(batch.prediction, _Terms(0, None, False), [], [], threading.Event()))
            return
        ticks = self._ticks_before(batch)
        pushes = [push for cluster in self.clusters for push in cluster._deferred.older_than(self.staleness - 1)]
        pulled = threading.Event()
        terms = _Terms(self.staleness, self._committing_step(), self.expects_same_rows, may_wait=True)
        batch.task = self._reader.submit(_fetch, batch.prediction, terms, pushes, ticks, pulled)
        for worker in self.workers if self.staleness else ():
            step_of(worker).queue.hold(pulled)
            worker.job.cluster._deferred.add_queue(step_of(worker).queue)

    def _committing_step(self) -> EarlyStep | None:
        """The step whose result the next micro-batch needs, if it is still committing."""
        if not self.expects_same_rows or len(self.clusters) != 1:
            return None
        queues = next(iter(self.clusters))._deferred.committing()
        return queues[0].early_step if len(queues) == 1 else None

    def _ticks_before(self, batch: Batch) -> list[Callable[[], bool]]:
        """What the pull of the next batch waits for."""
        queues = [step_of(worker).queue for worker in self.workers]
        if self.staleness:
            return [queue.marker(self._reader.closed) for queue in queues]
        # If every batch is a step, the push waits for the last tick anyway, and a later pull leaves fewer rows for the
        # lookup. Should this batch end without a step after all, the next one does not wait, and pulls its own rows.
        if not queues or len(set(self._clocks)) != self._clocks.maxlen:
            return []
        has_begun = batch.has_begun = threading.Event()
        return [queue.marker(self._reader.closed, has_begun) for queue in queues]

    def push(self, cluster: Any, items: list[tuple]) -> None:
        """Starts a push. The rows that the next batch reads go first, so that its lookups wait only for those."""
        native, deferred = cluster._unsettled(), cluster._deferred
        deferred.settle(self.staleness)
        if self.staleness and not has_non_finite(items):
            own = owned(items)
            task = self.writer.submit(lambda: native.push_begin(cluster._groups(native, summed(own), None)))
            deferred.add(_LaterPush(task), is_staged=False)
            return
        items, wanted = summed(items), []
        if self.staleness:
            # The writer may not have started an earlier push yet.
            deferred.settle()
        elif self.upcoming and sum(item[2].nbytes for item in items) >= STAGED_BYTES_MIN:
            wanted = [found for found in self.upcoming.found.values() if found.table.cluster is cluster]
        urgent = [(found.table.number, found.ids) for found in wanted]
        push = native.push_begin(cluster._groups(native, items, None), urgent)
        deferred.add(push, is_staged=bool(wanted))
        for found in wanted:
            found.urgent_in = push


class _LaterPush:
    """A `PendingPush` that the writer thread has yet to start."""

    def __init__(self, task: Task):
        self._task = task

    def done(self) -> bool:
        return self._task.done() and (self._task.exception() is not None or self._task.result().done())

    def wait(self) -> None:
        self._task.result().wait()


def has_non_finite(items: list[tuple]) -> bool:
    """Such a push starts on the training thread, which may catch its error. Pending sums have been checked."""
    return not all(callable(rows) or np.isfinite(rows).all() for _, _, rows, _ in items)


def owned(items: list[tuple]) -> list[tuple]:
    """Items of a push that another thread may read later."""
    return [(table, ids, rows if callable(rows) else rows.copy(), lr) for table, ids, rows, lr in items]


def summed(items: list[tuple]) -> list[tuple]:
    """Waits for the rows of those items that have a function in their place."""
    return [(table, ids, rows() if callable(rows) else rows, lr) for table, ids, rows, lr in items]


def _fetch(
    prediction: Prediction,
    terms: _Terms,
    pushes: list[PendingPush],
    ticks: list[Callable[[], bool]],
    pulled: threading.Event,
) -> dict[Key, Distinct]:
    """Runs on the reader thread."""
    try:
        keys = list(prediction.expected())
        found = find_distinct([(key[0], ids_in(key)) for key in keys])
        for push in pushes:
            # The training thread raises this.
            with contextlib.suppress(Exception):
                push.wait()
        if not all(wait() for wait in ticks):
            return {}
        for cluster in {one.table.cluster for one in found}:
            # The lookup repeats a pull that failed, unless the fresher rows would change the bits of a BSP job.
            with contextlib.suppress(*(() if ticks and terms.staleness else (EvershardError,))):
                own = [(key[0], one) for key, one in zip(keys, found) if one.table.cluster is cluster and not one.terms]
                wanted = placed.plan_ahead(cluster, own) if terms.may_wait else [one for _, one in own]
                _pull(cluster, wanted, terms.staleness, terms.step)
    finally:
        pulled.set()
    gather([(module, one, one.rows) for (module, _), one in zip(keys, found) if one.rows is not None])
    for (module, _), one in zip(keys, found) if terms.expects_same_rows else ():
        pool_on_arrival(module, one)
    return dict(zip(keys, found))


def _pull(cluster: Any, wanted: list[Distinct], staleness: int, step: EarlyStep | None) -> None:
    if residents.are_open() and not (wanted := resident.prefetch(cluster, wanted)):
        return
    native = cluster._unsettled()
    requests = [(found.table._in(cluster, native), found.ids) for found in wanted]
    if staleness:
        for found, rows in zip(wanted, native.pull_many(requests)):
            found.rows = rows.reshape(-1, found.table.dim)
    else:
        pulls = RowsAhead.start(requests, []) if step is None else step.pull_ahead(requests)
        for found, pull in zip(wanted, pulls):
            found.ahead = pull


def engine_of(cluster: Any) -> Engine | None:
    """That of this thread's innermost pipeline on the cluster."""
    for engine in reversed(state.engines):
        if cluster in engine.clusters:
            return engine
    return None


def batch_prediction() -> Prediction | None:
    """That of the current batch of this thread's innermost pipeline."""
    return state.engines[-1].current.prediction if state.engines else None


def distinct(lookups: Sequence[tuple[Any, np.ndarray]], reads_now: bool = False) -> list[Distinct]:
    """The distinct ids of each module's lookup. The modules belong to one cluster."""
    if state.engines and lookups:
        return claim([key_of(*lookup) for lookup in lookups], reads_now)
    return _with_placements(lookups, find_distinct(lookups))


def _with_placements(lookups: Sequence[tuple], found: list[Distinct]) -> list[Distinct]:
    """They depend on settings that the script may have changed since the ids were predicted."""
    for (module, _), one in zip(lookups, found):
        one.placement = module.placement()
    return found


def claim(keys: Sequence[Key], reads_now: bool = False) -> list[Distinct]:
    """As `distinct`, for one or more keys. With `reads_now`, their round trip may serve later lookups too."""
    engine = engine_of(keys[0][0].table.cluster)
    claimed = [None] * len(keys) if engine is None else engine.claim(keys)
    missing = [(key[0], ids_in(key)) for key, found in zip(keys, claimed) if found is None]
    rest = iter(find_distinct(missing) if missing else ())
    complete = _with_placements(keys, [found or next(rest) for found in claimed])
    if reads_now and engine is not None:
        engine.pull_with_rest(keys, complete)
    return complete


def write_count(cluster: Any) -> int | None:
    """For `is_stale`, just before rows are read."""
    return None if getattr(engine_of(cluster), "staleness", 0) else cluster._unsettled().messages_acked()


def is_stale(module: Reader, found: Distinct, writes: int | None) -> bool:
    """Whether this client may have written to rows since they were read."""
    cluster = found.table.cluster
    # Stale steps complete at any time, and reads are allowed to miss them.
    if getattr(engine_of(cluster), "staleness", 0):
        return False
    # Any other write would have settled this push first.
    if found.urgent_in is not None and found.urgent_in is cluster._deferred.staged:
        return False
    if writes == cluster._unsettled().messages_acked() and not cluster._deferred.pending:
        return False
    return not getattr(module.worker, "steps_in_flight", 0)


def settle(cluster: Any, lookups: Sequence[Distinct | None]) -> None:
    """Waits for the deferred pushes that the lookups may not miss."""
    engine = engine_of(cluster)
    # A forked child drops its parent's pushes here.
    cluster._unsettled()
    push = cluster._deferred.staged
    if push is not None and all(found is not None and found.urgent_in is push for found in lookups):
        with Span("wait_for_push"):
            if push._wait_for_urgent_rows():
                return
    cluster._deferred.settle(0 if engine is None else engine.staleness, is_lookup=True)


def read(cluster: Any, parts: Sequence[Part]) -> list[torch.Tensor]:
    """The rows of each table's ids, or each whole tensor."""
    settle(cluster, [found for _, _, found in parts])
    return [torch.from_numpy(rows) for rows in read_settled(cluster, parts)]


def read_settled(cluster: Any, parts: Sequence[Part], meanwhile: Meanwhile | None = None) -> list[np.ndarray]:
    """As `read`, after `settle`. It may call `meanwhile` while the rows are on their way."""
    lookups = {at: found for at, (_, _, found) in enumerate(parts) if found is not None and found.placement is not None}
    if not lookups:
        return _read_on_host(cluster, parts, meanwhile)
    for found in lookups.values():
        found.rows = None if found.rows is placed.ELSEWHERE else found.rows
    is_training = engine_of(cluster) is not None and torch.is_grad_enabled()
    # The accelerator lacks the rows that the script has written, while they wait for a step or a commit.
    resident_lookups = [one for one in lookups.values() if one.table.name not in cluster._catalog.trailing_rows]
    placed.gather(cluster, [found for found in resident_lookups if found.gathered is None], is_training)
    rest = [at for at in range(len(parts)) if at not in lookups or lookups[at].gathered is None]
    rows = dict(zip(rest, _read_on_host(cluster, [parts[at] for at in rest], None) if rest else ()))
    placed.send([(lookups[at], rows.pop(at)) for at in rest if at in lookups])
    return [rows.get(at, placed.ELSEWHERE) for at in range(len(parts))]


def _read_on_host(cluster: Any, parts: Sequence[Part], meanwhile: Meanwhile | None) -> list[np.ndarray]:
    rows: list[Any] = [None] * len(parts)
    pooled = [found for _, _, found in parts if found is not None and found.pooled_by is not None]
    # `meanwhile` would allocate outputs that are on their way already.
    meanwhile = None if pooled else meanwhile
    early, late, uncommitted = {}, [], read_early(cluster, parts, meanwhile)
    if residents.are_open():
        uncommitted.update(resident.read(cluster, parts, engine_of(cluster) is not None and torch.is_grad_enabled()))
    for at, (table, ids, found) in enumerate(parts):
        if at in uncommitted:
            rows[at] = uncommitted[at]
        elif found is not None and found.terms:
            with Span("pull"):
                rows[at] = table.pull(ids, **found.terms)
        elif found is not None and found.rows is not None:
            rows[at], found.rows = found.rows, None
        elif found is not None and found.ahead is not None:
            early[at], found.ahead = found.ahead, None
        else:
            late.append(at)
    if early or late:
        with Span("pull"):
            for at, flat in zip(early, _take(cluster, list(early.values()), meanwhile) if early else ()):
                rows[at] = flat.reshape(-1, parts[at][0].dim)
            for at, values in zip(late, cluster.pull_many([parts[at][:2] for at in late]) if late else ()):
                rows[at] = values
    for found in pooled:
        receive_output(found)
    for (table, ids, found), values in zip(parts, rows) if cluster._catalog.trailing_rows else ():
        if (written := cluster._catalog.trailing_rows.get(table.name)) is not None and ids is not None:
            written.overwrite(ids, values)
            if found is not None:
                found.gathered = None
    return rows


def _take(cluster: object, pulls: list[RowsAhead], meanwhile: Meanwhile | None) -> list[np.ndarray]:
    engine = engine_of(cluster)
    if engine is not None and engine.expects_same_rows:
        return RowsAhead.take_unchanged(pulls, meanwhile)
    return RowsAhead.take(pulls, True)


def pull_ahead(step: EarlyStep) -> None:
    """Asks for the next batch's rows as this step leaves them."""
    batch = state.engines[-1].upcoming if state.engines else None
    if batch is not None and batch.task is not None and batch.task.done() and batch.task.exception() is None:
        started = [(found, found.ahead) for found in batch.found.values() if found.ahead is not None]
        # A pull after a step goes to one cluster.
        if started and len(state.engines[-1].clusters) == 1:
            # If this call is interrupted, the lookups pull their rows again.
            for found, _ in started:
                found.ahead = None
                found.pooled_by = None
            for (found, _), pull in zip(started, step.pull_ahead([pull for _, pull in started])):
                found.ahead = pull


def discard_carried() -> None:
    """Called when rows change in a way that `is_stale` does not see."""
    for engine in state.engines:
        engine.current.carried.clear()


def start_upcoming() -> None:
    """Called when the pulled rows have been used, so that the background work does not compete with lookups."""
    for engine in state.engines:
        engine.start_upcoming()
