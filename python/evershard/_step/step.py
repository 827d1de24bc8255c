"""What the package may use of a worker, besides its public calls. `evershard.job.step_of` returns it."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Any, Protocol

from evershard._step.hooks import Hooks, Tick
from evershard._step.queue import EXIT_SECONDS, FAILURE_SECONDS, Backlog, StepQueue
from evershard.timing import Span

if TYPE_CHECKING:
    from evershard._evershard import WorkerHandle


class GradientHolder(Protocol):
    """Keeps gradients between ``backward()`` and their push."""

    def check_leased_step(self) -> None:
        """Raises if a tick now would record samples without their gradients."""


class TickRanks(Protocol):
    """Ranks that run a collective in each tick, and so must tick together."""

    def gather(self, numbers: list[int]) -> list[list[int]]:
        """Every rank's numbers. All ranks must call this."""

    def share(self, value: Any, rank: int) -> Any:
        """The value of `rank`, which is pickled. All ranks must call this."""


class Step:
    """The open step of one worker. It does not refer to the worker, but keeps its lease."""

    def __init__(self, handle: WorkerHandle, steps_in_flight: int, is_summed: bool, is_mean: bool, on_dead_worker: str):
        self.hooks = Hooks()
        self.queue = StepQueue(handle, steps_in_flight)
        #: Whether the job applies the pushes of all workers together when they have ticked, and averages them.
        self.is_summed, self.is_mean = is_summed, is_mean
        self.on_dead_worker = on_dead_worker
        #: The clock at which the worker joined.
        self.first_clock: int = handle.clock
        self.has_left = self.is_abandoned = False
        #: Whether the worker has pushed, or has begun a tick that did not return.
        self.needs_tick = False
        #: Whether the step has had no lookup with gradients.
        self.awaits_lookup = True
        self.holders: weakref.WeakSet[GradientHolder] = weakref.WeakSet()
        #: The ids of the optimizers that have stepped in it, on this rank or through another.
        self.stepped: set[int] = set()
        #: Set by `evershard.torch.resume`.
        self.tick_ranks: TickRanks | None = None

    @property
    def handle(self) -> WorkerHandle:
        """The native worker. Call `drain` before using it."""
        return self.queue.handle

    @property
    def open_clock(self) -> int:
        """The clock, without waiting for a pipeline's tick."""
        if self.queue.clock_ahead is not None:
            return self.queue.clock_ahead
        self.drain()
        return self.handle.clock

    def drain(self) -> None:
        """Waits for the pushes and ticks in flight, and raises their error."""
        self.queue.drain()

    def before_lookup(self) -> None:
        """For a lookup with gradients, while `awaits_lookup`."""
        self.awaits_lookup = False
        for hook in self.hooks.in_order:
            hook.before_lookup()

    def before_stale_lookup(self) -> None:
        """For a lookup while an optimizer has `stepped`."""
        for hook in self.hooks.in_order:
            hook.before_stale_lookup()

    def tick(self, cursor: bytes, backlog: Backlog) -> None:
        with Span("tick"):
            for hook in self.hooks.in_order:
                hook.check_tick()
            self.needs_tick, tick = True, Tick(self.queue.is_behind, any(self.queue.exact_overlaps))
            self.queue.prepare_tick(backlog)
            for hook in self.hooks.in_order:
                hook.before_tick(tick)
            clock = self.queue.tick(cursor, tick)
            self.needs_tick, self.awaits_lookup = False, True
            self.stepped.clear()
            self.hooks.after_tick(clock)

    def barrier(self) -> None:
        for hook in self.hooks.in_order:
            hook.check_barrier()
        self.queue.drain(goes_on=True)
        self.handle.barrier()

    def leave(self) -> None:
        for hook in self.hooks.in_order:
            hook.check_leave()
        self.drain()
        for hook in self.hooks.in_order:
            hook.before_leave()
        self.queue.finish()
        self.handle.leave()
        self.has_left = True
        self.hooks.on_leave(True)

    def abandon(self, cause: BaseException | None = None) -> None:
        """Ends the lease without leaving the job."""
        try:
            self.queue.let_commit(EXIT_SECONDS if isinstance(cause, SystemExit) else FAILURE_SECONDS)
        finally:
            self._abandon()

    def _abandon(self) -> None:
        self.is_abandoned = True
        self.stepped.clear()
        try:
            self.queue.stop()
            self.hooks.on_leave(False)
        finally:
            self.queue.abandon()
