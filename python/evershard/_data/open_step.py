"""The leased samples that a worker's next tick records, and the checks that keep them with their gradients."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from evershard._data.leases import Leases
from evershard._step.hooks import Hook, Progress, Slot, Tick
from evershard._step.step import Step
from evershard._step.threads import Owner, owner
from evershard.errors import InvalidArgument

ONE_BATCH_PER_TICK = (
    "leased data needs one worker.tick() after each batch, in the thread that took the batch. Use micro_batches= to "
    "accumulate gradients, and lookahead=1 if a framework takes the next batch before it trains one. To read ahead, "
    "give the leased data itself to DataLoader(batch_size=None) or pipeline(); anything in between needs "
    "DataLoader(batch_size=None, num_workers=0)"
)


class Leased(NamedTuple):
    """The data of one step, and what the tick of that step must record."""

    batch: Any
    progress: list[Progress]
    samples: int = 0
    #: Whether the batch, or one of its micro-batches, is empty.
    is_padded: bool = False


class Pass(enum.IntEnum):
    """The passes of a step in which ranks may wait for each other, in their order."""

    NONE = 0
    FORWARD = 1
    BACKWARD = 2


class Ranks(Protocol):
    """The processes that run each step together, as those of DDP do."""

    #: 1 if the worker steps on its own.
    count: int

    def gather(self, numbers: list[int]) -> list[list[int]]:
        """Every rank's numbers. All ranks must call this."""

    def share(self, value: Any, rank: int) -> Any:
        """The value of `rank`, which is pickled. All ranks must call this."""

    def has_pushed(self) -> bool:
        """Whether another rank may have pushed this worker's gradients of the open step."""

    def begin_pass(self, step: int, begun: Pass) -> None:
        """Tells the other ranks of a pass. `step` counts from the start of the loop."""

    def check_tick(self, step: int, leased: Leased) -> None:
        """Raises if the other ranks cannot come to the tick that records `leased`."""


@dataclasses.dataclass(eq=False)
class Iteration:
    """One loop over leased data."""

    #: How many batches the loop may take beyond the one that it trains next.
    lookahead: int
    ranks: Ranks | None
    leases: Leases = dataclasses.field(default_factory=Leases)
    #: Whether it has not read its next step, and so may have to ask the job whether the epoch has ended.
    lacks_next: bool = False
    #: The worker's ticks since it began.
    ticks: int = 0
    #: Whether it was closed before its end, as by ``break``.
    is_abandoned: bool = False
    #: Surrounds a tick's wait for the servers, which the loop can use to read.
    during_tick: Callable[[], contextlib.AbstractContextManager[Any]] = contextlib.nullcontext


def open_step_of(step: Step) -> OpenStep:
    """The worker's hook for leased data, which the first call adds."""
    found = step.hooks.get(Slot.DATA)
    if not isinstance(found, OpenStep):
        found = OpenStep(step)
        step.hooks.add(Slot.DATA, found)
    return found


class OpenStep(Hook):
    """The leased samples that one worker has taken since its last tick."""

    def __init__(self, step: Step) -> None:
        self._step = weakref.proxy(step)
        #: The worker's latest loop over leased data, if it ever had one.
        self.iterator: Iteration | None = None
        #: The steps that the loop has taken, without their batches. Each tick records the oldest.
        self._progress: deque[Leased] = deque()
        self._thread: Owner | None = None

    @property
    def current(self) -> Leased | None:
        """What the calling thread's next tick records."""
        return self._progress[0] if self._thread is owner() and self._progress else None

    def begin_iteration(self, iteration: Iteration) -> None:
        """Replaces the previous loop. A batch that it took and did not train is yielded again."""
        self._require_untrained(iteration)
        self.iterator = iteration
        self._progress.clear()

    def require_room(self, iteration: Iteration) -> None:
        """Raises unless `iteration` may take a batch."""
        if iteration is not self.iterator:
            raise RuntimeError("a newer iterator has taken over this worker's partitions: use one at a time")
        if len(self._progress) > iteration.lookahead or (self._progress and self.current is None):
            raise RuntimeError(ONE_BATCH_PER_TICK)
        self._require_untrained(iteration)

    def bind(self, leased: Leased) -> None:
        """Makes a tick of this thread record `leased`: the next one that has nothing else to record."""
        self._progress.append(leased._replace(batch=None))
        self._thread = owner()

    def extend(self, progress: list[Progress]) -> None:
        """Adds the progress of empty partitions to the step that was bound last."""
        self._progress[-1].progress.extend(progress)

    @property
    def needs_tick(self) -> bool:
        return bool(self._step.needs_tick)

    @property
    def has_batch(self) -> bool:
        """Whether a batch was taken and is not recorded yet."""
        return bool(self._progress)

    def begin_pass(self, begun: Pass) -> None:
        """Precedes a pass of the calling thread."""
        loop = self.iterator
        if loop is not None and loop.ranks is not None and not loop.is_abandoned and self.current is not None:
            loop.ranks.begin_pass(loop.ticks, begun)

    def check_tick(self) -> None:
        if self.iterator is not None and self._progress:
            if self.current is None:
                raise RuntimeError(ONE_BATCH_PER_TICK)
            if not self._is_trained(self.iterator) and self.iterator.is_abandoned:
                self._progress.clear()
            elif self.iterator.ranks is not None:
                self.iterator.ranks.check_tick(self.iterator.ticks, self._progress[0])

    def before_tick(self, tick: Tick) -> None:
        # A repeated tick records the same progress.
        if self._progress:
            tick.progress = self._progress[0].progress
        if (loop := self.iterator) is not None:
            tick.waiting = loop.during_tick
            if self._progress and (loop.lacks_next or loop.leases.is_full(loop.ranks.count if loop.ranks else 1)):
                tick.must_commit = True

    def after_tick(self, clock: int | None) -> None:
        if self.iterator is not None:
            self.iterator.ticks += 1
        if self.iterator is not None and self._progress:
            recorded = self._progress.popleft().progress
            leases = self.iterator.leases
            if (resident := self._step.resident) is None:
                leases.note_commit(recorded)
            else:
                leases.note_tick(resident.clock, recorded)
                leases.note_clock(resident.committed_clock)

    def check_barrier(self) -> None:
        if self.iterator is not None and not self._step.is_summed:
            raise InvalidArgument(
                "with leased data, barrier() needs a BSP job that sums its steps, because workers take different "
                "numbers of batches: rely on the end of the epoch, which waits for all of its samples"
            )

    def check_leave(self) -> None:
        """Raises if the other ranks could end the open step with this worker's gradients and without its samples."""
        try:
            ranks = self.iterator.ranks if self._progress and self.iterator else None
            has_pushed = bool(ranks and ranks.has_pushed())
        except RuntimeError:
            # The loop is refused as it is set up, and no rank can tick in it.
            return
        if has_pushed:
            raise RuntimeError("the ranks have trained a leased batch together: call worker.tick() before leaving")

    def _require_untrained(self, iteration: Iteration) -> None:
        if self._is_trained(iteration):
            raise RuntimeError("the worker's step is still open: call worker.tick() before taking a batch")

    def _is_trained(self, iteration: Iteration) -> bool:
        """Raises if it is trained in part."""
        for holder in self._step.holders:
            holder.check_leased_step()
        return (iteration.ranks is not None and iteration.ranks.has_pushed()) or self.needs_tick
