"""What the package may use of a worker, besides its public calls. `evershard.job.step_of` returns it."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from evershard._step import residents
from evershard._step.follower import Follower
from evershard._step.hooks import Hooks, Tick
from evershard._step.queue import EXIT_SECONDS, FAILURE_SECONDS, StepQueue
from evershard._step.rates import Rates
from evershard._step.resident import Resident
from evershard._step.result import Announcer, StepResult
from evershard.timing import Span

if TYPE_CHECKING:
    import numpy as np

    from evershard._evershard import EarlyStep, Fence, WorkerHandle
    from evershard.owner import Owner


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

    def __init__(
        self,
        handle: WorkerHandle,
        steps_in_flight: int,
        is_summed: bool,
        is_mean: bool,
        on_dead_worker: str,
        rates: Rates,
    ):
        self.hooks = Hooks()
        self.queue = StepQueue(handle, steps_in_flight)
        #: Whether the job applies the pushes of all workers together when they have ticked, and averages them.
        self.is_summed, self.is_mean = is_summed, is_mean
        self.on_dead_worker = on_dead_worker
        self.rates = rates
        #: Set by a loop that pushes no more after a failed tick: starts pulling the step's result while the hooks run.
        self.pull_ahead: Callable[[EarlyStep], None] | None = None
        #: Set by a run: gets the table's name, the distinct ids and their inverse for each lookup with gradients.
        self.on_lookup: Callable[[str, np.ndarray, np.ndarray], None] | None = None
        #: The clock at which the worker joined.
        self.first_clock: int = handle.clock
        self.has_left = self.is_abandoned = False
        self._is_ending = False
        #: Whether the worker has pushed, or has begun a tick that did not return.
        self.needs_tick = False
        #: Whether the step has had no lookup with gradients.
        self.awaits_lookup = True
        #: How many lookups the worker has made, by whether gradients were enabled.
        self.lookups = {False: 0, True: 0}
        self.holders: weakref.WeakSet[GradientHolder] = weakref.WeakSet()
        #: The ids of the optimizers that have stepped in it, on this rank or through another.
        self.stepped: set[int] = set()
        #: Set by `evershard.torch.resume`.
        self.tick_ranks: TickRanks | None = None
        #: Set by `reside`. It stays after the worker's end, and then shows whether steps were dropped.
        self.resident: Resident | None = None
        self._announcer = Announcer()
        weakref.finalize(self, self._announcer.stop).atexit = False

    @property
    def handle(self) -> WorkerHandle:
        """The native worker. Call `drain` before using it."""
        return self.queue.handle

    @functools.cached_property
    def fence(self) -> Fence:
        """For writes outside the steps. Call `drain` before its first use."""
        return self.handle.fence()

    @property
    def open_clock(self) -> int:
        """The clock, without waiting for a pipeline's tick."""
        if self.resident is not None:
            return self.resident.clock
        if self.queue.clock_ahead is not None:
            return self.queue.clock_ahead
        self.drain()
        return self.handle.clock

    def drain(self) -> None:
        """Waits for the pushes and ticks in flight, and raises their error. It commits resident rows first."""
        if self.resident is not None:
            self.resident.commit("the end of a loop, a load or a function of after_step()", is_joint=True)
        self.queue.drain()

    def drain_own(self) -> None:
        """As `drain`, but it does not wait for another rank's script to get here."""
        if isinstance(self.resident, Follower):
            self.queue.drain()
        else:
            self.drain()

    def reside(self, resident: Resident, cluster: residents.Client) -> None:
        """From now on the worker trains resident rows. Its `Slot.STATE` must fill in `Tick.state`."""
        self.resident = resident
        self.rates.may_write = lambda: not (resident.is_ahead and resident.tables)
        residents.add(resident, cluster, cluster._unsettled().routing()["cluster_id"])

    def push(self, group: list, and_wait: bool) -> None:
        """Adds gradients to the open step."""
        if self.resident is None:
            self.queue.push(group, and_wait)
        else:
            self.resident.train(group)

    def send_rates(self, cluster: Any) -> None:
        """Precedes each push and tick."""

        def send(rates: list[tuple[Any, float]]) -> None:
            native = cluster._unsettled()
            (self.resident or self.queue).set_rates([(table._in(cluster, native), rate) for table, rate in rates])

        self.rates.send(send)

    def end_pushes(self, cluster: Owner, tables: frozenset[str], has_peers: bool) -> None:
        """From now until the tick, lookups of these tables read the result of this summed step."""
        if self.resident is not None:
            return self.resident.begin_step()
        # A stale pipeline does not wait for its pushes.
        if self.queue.overlaps:
            return
        self.queue.drain(goes_on=True)
        if not self.needs_tick:
            # Without a push, the step carries no rates for the gradients of other workers.
            self.rates.write()
        if (early := self.handle.early_step()) is not None:
            result = StepResult(early, tables)
            self._announcer.begin(result)
            cluster._deferred.add_announcer(self._announcer)
            if has_peers:
                result.announce()

    def before_push(self, cluster: Owner) -> None:
        if self._announcer.result is not None or (self.resident is not None and self.stepped):
            raise RuntimeError(
                "a run's worker cannot push between optimizer.step() and the commit, because reads may have seen the "
                "step's result already: push before step()"
            )
        self.send_rates(cluster)

    def before_lookup(self) -> None:
        """For a lookup with gradients, while `awaits_lookup`."""
        self.awaits_lookup = False
        for hook in self.hooks.in_order:
            hook.before_lookup()

    def tick(self, cursor: bytes, cluster: Any) -> None:
        with Span("tick"):
            for hook in self.hooks.in_order:
                hook.check_tick()
            if self.resident is not None:
                return self._tick_resident(self.resident, cursor, cluster)
            self.rates.before_tick(has_pushed=self.needs_tick or not self.is_summed)
            self.send_rates(cluster)
            self.needs_tick, tick = True, Tick(self.queue.is_behind, any(self.queue.exact_overlaps))
            self.queue.prepare_tick(cluster._deferred)
            self._run_hooks(tick)
            clock = self.queue.tick(cursor, tick)
            self.needs_tick, self.awaits_lookup = False, True
            self.stepped.clear()
            self._announcer.result = None
            self.hooks.after_tick(clock)

    def _tick_resident(self, resident: Resident, cursor: bytes, cluster: residents.Client) -> None:
        self.needs_tick, tick = True, Tick()
        for hook in self.hooks.in_order:
            hook.before_tick(tick)
        resident.tick(cursor, tick)
        self.needs_tick, self.awaits_lookup = False, True
        self.stepped.clear()
        self.hooks.after_tick(resident.clock)
        if constant := self.rates.count_step():
            with residents.redefining(cluster, *constant):
                self.rates.write()
            self.rates.drop(constant)

    def _end_residence(self) -> None:
        if self.resident is not None:
            residents.remove(self.resident)
            self.resident.close()
            self.rates.may_write = lambda: True

    def _run_hooks(self, tick: Tick) -> None:
        early = None if self.pull_ahead is None else self.queue.announce()
        try:
            if early is not None and self.pull_ahead is not None:
                self.pull_ahead(early)
            for hook in self.hooks.in_order:
                hook.before_tick(tick)
        except BaseException:
            if early is not None:
                early.cancel()
            raise

    def barrier(self) -> None:
        for hook in self.hooks.in_order:
            hook.check_barrier()
        self.queue.drain(goes_on=True)
        self.handle.barrier()

    def leave(self) -> None:
        for hook in self.hooks.in_order:
            hook.check_leave()
        self.drain()
        self._end_residence()
        self.rates.write()
        for hook in self.hooks.in_order:
            hook.before_leave()
        self.queue.finish()
        self._announcer.finish()
        self.handle.leave()
        self.has_left = True
        self.hooks.on_leave(True)

    def let_commit(self, cause: BaseException | None) -> None:
        """Precedes `abandon`, and gives a step in flight some time to become durable. Only the first call waits."""
        if not self._is_ending:
            self._is_ending = True
            try:
                if self.resident is not None:
                    self.resident.commit_within(residents.DYING_SECONDS)
            finally:
                self._end_residence()
            self.queue.let_commit(EXIT_SECONDS if isinstance(cause, SystemExit) else FAILURE_SECONDS)
            self.queue.finish_if_idle()

    def abandon(self, cause: BaseException | None = None) -> None:
        """Ends the lease without leaving the job."""
        try:
            self.let_commit(cause)
        finally:
            self._abandon()

    def _abandon(self) -> None:
        self.is_abandoned = True
        self.stepped.clear()
        try:
            self.queue.stop()
            self._announcer.finish()
            self.hooks.on_leave(False)
        finally:
            self.queue.abandon()
