"""Keeps a synchronous step of a sharded `Optimizer` from ending unnoticed with a rank's share missing.

The servers end a step without a worker that has left, or that has died under ``on_dead_worker="continue"``. So the
ranks meet at the start of ``tick()``, and none arrives at the step unless all have pushed.

Under ``"continue"`` a rank can still die between that meeting and its arrival. There each rank adds a number to the
job's row of the table `SHARES` as part of its step, and only the numbers of all ranks sum to zero. The row is read
after each step, and before a worker's first, in case no rank survived to read it.
"""

from __future__ import annotations

import functools
import weakref
from typing import Any

import numpy as np

from evershard._step.hooks import Hook, Slot
from evershard._torch.grad.sharded import TICK, ShardedRanks, require_equal, summary
from evershard.definitions import SGD
from evershard.errors import EvershardError
from evershard.hashing import hash_ids
from evershard.job import Worker, step_of
from evershard.timing import Span

SHARES = "evershard.shares"


class StepGuard(Hook):
    """Checks the ticks of one worker."""

    def __init__(self, worker: Worker):
        self._worker = weakref.proxy(worker)
        #: For each sharded Optimizer with gradients in the open step: the summary of what it pushed, if it has.
        self._open: dict[Any, list[float] | None] = {}
        self._refusal = ""
        self._ledger: Any = None
        self._row = hash_ids([worker.job.name])

    @classmethod
    def of(cls, worker: Worker) -> StepGuard:
        """The worker's guard, which the first call adds."""
        hooks = step_of(worker).hooks
        guard = hooks.get(Slot.GUARD)
        if not isinstance(guard, cls):
            guard = cls(worker)
            hooks.add(Slot.GUARD, guard)
        return guard

    def expect(self, ranks: ShardedRanks) -> None:
        """Notes a backward pass. All ranks must push its gradients, or none."""
        self._open.setdefault(ranks, None)

    def push(self, ranks: ShardedRanks, items: list[tuple], state: list[float]) -> None:
        """Pushes this rank's share. It waits, so that a failure is known before the ranks meet."""
        worker = self._worker
        if step_of(worker).on_dead_worker == "continue" and ranks.size > 1:
            if self._ledger is None:
                self._ledger = worker.job.cluster.create_table(SHARES, 1, SGD(lr=1.0))
                _check_ledger(self._ledger, self._row, worker.job.name, worker.clock)
            items = [*items, (self._ledger, self._row, np.full((1, 1), 1 if ranks.rank else 1 - ranks.size, "f"))]
        with Span("push"):
            worker.push_many(items)
        self._open[ranks] = state

    def check_tick(self) -> None:
        worker = self._worker
        while self._open and not self._refusal:
            self._meet(next(iter(self._open)))
        if self._refusal:
            raise EvershardError(
                f"the step at clock {worker.clock} of job {worker.job.name!r} was not applied, because not all ranks "
                "have pushed their share of it: restart the ranks, or join the job again on all of them. "
                f"Cause: {self._refusal}"
            )

    def after_tick(self, clock: int | None) -> None:
        if self._ledger is not None:
            step = step_of(self._worker)
            check = functools.partial(_check_ledger, self._ledger, self._row, self._worker.job.name, step.open_clock)
            if step.queue.overlaps or clock is None:
                step.queue.run(lambda _: check())
            else:
                check()

    def _meet(self, ranks: ShardedRanks) -> None:
        state = self._open.pop(ranks) or summary([None] * len(ranks.shares()))
        self._refusal = "tick() was interrupted"
        try:
            require_equal(ranks.meet(TICK, False, state)[1])
        except RuntimeError as error:
            self._refusal = str(error)
        else:
            self._refusal = ""


def _check_ledger(ledger: Any, row: np.ndarray, job: str, clock: int) -> None:
    if ledger.pull(row).any():
        ledger.assign(row, [[0.0]])
        raise EvershardError(
            f"a step of job {job!r} before clock {clock} was applied without the share of a rank that died in tick(): "
            "restore a checkpoint to undo it, or restart the ranks to accept it. on_dead_worker='wait' prevents this"
        )
