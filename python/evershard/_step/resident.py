"""The steps of a worker that trains on resident rows. Its ticks are local, and a commit stores a span of them.

`Resident` has the rows, which every rank needs. One worker of the job also holds the tables and commits (holder.py,
first_rank.py), and the others follow it (follower.py). On every rank, a call that needs a commit gets it or raises,
so it never reads older rows than a stepwise run's call would.
"""

from __future__ import annotations

import abc
import contextlib
import os
import threading
from collections.abc import Callable, Sequence
from time import monotonic
from typing import TYPE_CHECKING, Protocol

import numpy as np
from numpy.typing import NDArray

from evershard._step.hooks import Tick, Unseen
from evershard._step.queue import StepQueue
from evershard._step.threads import Thread, owner
from evershard._trailing_rows import TrailingRows
from evershard.errors import AlreadyClosed, EvershardError

if TYPE_CHECKING:
    from evershard._evershard import ResidentRows, Span, TableHandle

    Ids = NDArray[np.uint64]
    Floats = NDArray[np.float32]
    #: A table, ascending ids, and their flat gradients or weights.
    Item = tuple[TableHandle, Ids, Floats]

REMEDY = "or use a function of run.after_step() with every=, or pass resident=False"
#: How often the cache is resized.
_RESIZE_SECONDS = 0.25

#: Takes the bytes that the cache holds, and returns how many it may hold.
Capacity = Callable[[int], int]


class Accelerator(Protocol):
    """Has some of the resident rows in its memory, and applies all updates. See `Pools`."""

    def train(self, gradients: Sequence[Item], written: Sequence[Item]) -> None: ...
    def on_host(self) -> contextlib.AbstractContextManager[None]: ...
    def cut(self) -> Span | None: ...
    def settle(self) -> None: ...
    def close(self) -> None: ...


class LeadingWrites(Protocol):
    """The rows that the script has written before the next step. See `StepWrites`."""

    @property
    def rows(self) -> dict[str, TrailingRows]: ...
    def drop(self) -> None: ...
    def store_for(self, purpose: str) -> None: ...


class Resident(abc.ABC):
    """Those of one worker. The rows become resident with the first step, so a tick before that is an ordinary one.

    Args:
        trained: returns the tables that the run trains.
        timeout: how long a call waits for a commit that another thread or rank must begin, in seconds.
    """

    def __init__(self, queue: StepQueue, trained: Callable[[], list[TableHandle]], capacity: Capacity, timeout: float):
        self._queue, self._trained, self._capacity, self._timeout = queue, trained, capacity, timeout
        self.rows: ResidentRows | None = None
        #: If the run trains on an accelerator, this makes one for each `rows`. It is set before the first step.
        self.accelerate: Callable[[ResidentRows], Accelerator] | None = None
        self.accelerator: Accelerator | None = None
        #: The resident tables by name.
        self.tables: dict[str, TableHandle] = {}
        #: The clocks of the last boundary, of the last commit that has begun, and of the last one that has succeeded.
        self.clock = self.cut_clock = self.committed_clock = queue.handle.clock
        self.cursor: bytes = queue.handle.cursor
        self.has_open_step = False
        #: What the last boundary lacks. Only a commit that cannot wait for the next one takes such a boundary.
        self.unseen: Unseen | None = None
        #: The next step carries them. Until then, the last boundary can be committed without them.
        self.leading: LeadingWrites | None = None
        self._rates: list[tuple[TableHandle, float]] = []
        self._trainer = owner()
        #: Held while a thread trains, ticks or cuts. No thread waits for the servers' commit with it.
        self._lock = threading.Lock()
        self._is_closed = False
        self._resized_at = monotonic()
        self._pid = os.getpid()
        self._stopped = threading.Event()
        self._watcher = Thread("evershard-commits", self._watch, self._stopped.set)

    @property
    def is_ahead(self) -> bool:
        """Whether the servers lack a step or a tick."""
        return self.has_open_step or self.clock > self.committed_clock

    @property
    def is_due(self) -> bool:
        """Whether this rank would begin a commit if it ticked now."""
        return False

    def is_out_of_reach(self, table: str) -> bool:
        """Whether this is a forked child, and the servers lacked steps of the table at the fork."""
        return self.is_ahead and self._pid != os.getpid() and table in self.tables

    def lookup(self, items: list[tuple[TableHandle, Ids]]) -> list[Floats]:
        with self._on_host():
            return self._open_rows().lookup(items)

    def pull(
        self, table: TableHandle, ids: Ids, out: Floats | None, with_exists: bool, zeroes_missing: bool
    ) -> tuple[Floats, NDArray[np.bool_]]:
        """As ``Connection.pull``. The flags are empty unless it is `with_exists`."""
        (rows,) = self.lookup([(table, ids)])
        exists = self._open_rows().exists(table, ids).view(np.bool_) if with_exists else np.empty(0, np.bool_)
        if zeroes_missing:
            rows.reshape(-1, table.dim)[~exists] = 0
        if out is not None:
            out[:] = rows
        return rows, exists

    def prefetch(self, items: list[tuple[TableHandle, Ids]]) -> None:
        if (rows := self.rows) is not None:
            rows.prefetch(items)

    def set_rates(self, rates: list[tuple[TableHandle, float]]) -> None:
        self._rates = rates
        if self.rows is not None:
            self._send_rates(self.rows)

    def train(self, items: list[Item]) -> None:
        """Applies the `leading` writes and then the step's gradients. If it refuses those, it does neither."""
        self._queue.raise_failure()
        self._trainer = owner()
        self.include([table for table, _, _ in items])
        leading = {} if self.leading is None else self.leading.rows
        with self._lock:
            rows = self._open_rows()
            written = [(self.tables[name], one.ids, one.rows.reshape(-1)) for name, one in leading.items()]
            was_open, self.has_open_step = self.has_open_step, True
            try:
                (self.accelerator or rows).train(items, written)
            except EvershardError:
                self.has_open_step = was_open or (bool(written) and rows.has_open_step)
                raise
        if self.leading is not None:
            self.leading.drop()

    def store_leading(self, table: str | None, purpose: str) -> None:
        """Follows `commit`, for a call that needs this table or all of them on the servers."""
        leading = self.leading
        if leading is not None and owner() is self._trainer and (table is None or table in leading.rows):
            leading.store_for(purpose)

    def can_assign(self, table: str) -> bool:
        """Whether the open step has trained, and can therefore carry a write to this table."""
        return self.rows is not None and table in self.tables and self.rows.has_open_step

    def assign(self, table: str, ids: Ids, rows: Floats) -> None:
        """Replaces weights as a part of the open step. The ids ascend."""
        with self._lock, self._on_host():
            self._open_rows().assign(self.tables[table], ids, rows.reshape(-1))

    def _on_host(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext() if self.accelerator is None else self.accelerator.on_host()

    def include(self, pushed: Sequence[TableHandle]) -> None:
        """Unless these tables are resident, makes them so, with all that the run trains."""
        if all(map(self.holds, pushed)):
            return
        self._require_open()
        self._prepare_new_rows()
        written = [self.tables[name] for name in (() if self.leading is None else self.leading.rows)]
        tables = {table.name: table for table in (*written, *pushed, *self._trained())}
        with self._lock:
            self._close_rows()
            rows = self._queue.handle.resident_rows(list(tables.values()), self._capacity(0))
            self.accelerator = None if self.accelerate is None else self.accelerate(rows)
            self.rows = rows
            self.tables = tables
            self._send_rates(self.rows)
        if self._watcher.ident is None:
            self._watcher.start()

    def begin_step(self) -> None:
        """The layers are about to get a step, which may have no gradient for any table."""
        with self._lock:
            self.has_open_step = True

    def holds(self, table: TableHandle) -> bool:
        own = self.tables.get(table.name)
        return own is not None and own.number == table.number

    @abc.abstractmethod
    def tick(self, cursor: bytes, tick: Tick) -> None:
        """Ends the step, and commits if that is due."""

    @abc.abstractmethod
    def commit(self, purpose: str, is_joint: bool = False) -> None:
        """Returns when the servers have all steps so far.

        Args:
            purpose: names the call that needs that, for an error.
            is_joint: whether all ranks make this call, although some may be much later.
        """

    @abc.abstractmethod
    def commit_if_possible(self) -> None:
        """For a call that probably does not read the tables. Errors are left to the next step."""

    @abc.abstractmethod
    def commit_within(self, seconds: float) -> None:
        """Tries for this long to commit the last boundary, while the script may be anywhere. It raises no error.

        The worker ends after this.
        """

    def await_attempt(self, thread: Thread, seconds: float) -> None:
        """Waits for a thread that calls `commit_within`, as long as that can still succeed."""
        thread.join(seconds)

    @abc.abstractmethod
    def release(self, purpose: str) -> None:
        """Surrounds a write of this process to a resident table."""

    def close(self) -> None:
        """Drops the rows, and with them the steps that are not committed."""
        self._is_closed = True
        self._stopped.set()
        # It refers to the run's optimizer.
        self._trained = list
        self.unseen = self.leading = None
        self._close_rows()
        self._watcher.finish()

    def _close_rows(self) -> None:
        closing = (self.rows, self.accelerator)
        self.rows, self.accelerator, self.tables = None, None, {}
        for one in closing:
            if one is not None:
                one.close()

    @abc.abstractmethod
    def _watch(self) -> None:
        """Runs on the background thread, until `_stopped`."""

    def _resize(self) -> None:
        """For the background thread, so that the cache also makes room while the script does not train."""
        if (rows := self.rows) is None or monotonic() < self._resized_at + _RESIZE_SECONDS:
            return
        self._resized_at = monotonic()
        # The training thread may be replacing the rows.
        with contextlib.suppress(EvershardError):
            rows.resize(self._capacity(rows.statistics()["bytes"]))

    def _prepare_new_rows(self) -> None:
        self.commit("the first step of a table", is_joint=True)

    def _require_open(self) -> None:
        if self._is_closed:
            raise AlreadyClosed("the worker has left its job: start the run again")

    def _require_boundary(self, purpose: str) -> None:
        if self.has_open_step:
            raise RuntimeError(
                f"{purpose} needs a commit, which a run with resident rows cannot make between optimizer.step() and "
                f"the end of that batch: do that at the top of the loop's body, {REMEDY}"
            )

    def _open_rows(self) -> ResidentRows:
        if (rows := self.rows) is None:
            raise AlreadyClosed("the run has ended, and has dropped its resident rows: train inside its with block")
        return rows

    def _send_rates(self, rows: ResidentRows) -> None:
        rows.set_rates([(table, rate) for table, rate in self._rates if self.holds(table)])
