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

from evershard._torch.sharded import TICK, ShardedRanks, require_equal, summary
from evershard.definitions import SGD
from evershard.errors import EvershardError
from evershard.hashing import hash_ids
from evershard.timing import Span

SHARES = "evershard.shares"


class StepGuard:
    """Wraps the ``tick()`` of one worker."""

    def __init__(self, worker: Any):
        # A forgotten worker must end its lease without waiting for the garbage collector.
        self._worker, self._inner = weakref.ref(worker), vars(worker).get("tick")
        #: For each sharded Optimizer with gradients in the open step: the summary of what it pushed, if it has.
        self._open: dict[Any, list[float] | None] = {}
        self._refusal = ""
        self._ledger: Any = None
        self._row = hash_ids([worker.job.name])

    @classmethod
    def of(cls, worker: Any) -> StepGuard:
        """The worker's guard, which the first call installs."""
        if "_step_guard" not in vars(worker):
            worker._step_guard = worker.tick = cls(worker)
        return worker._step_guard

    def expect(self, ranks: ShardedRanks) -> None:
        """Notes a backward pass. All ranks must push its gradients, or none."""
        self._open.setdefault(ranks, None)

    def push(self, ranks: ShardedRanks, items: list[tuple], state: list[float]) -> None:
        """Pushes this rank's share. It waits, so that a failure is known before the ranks meet."""
        worker: Any = self._worker()
        if worker.job._on_dead_worker == "continue" and ranks.size > 1:
            if self._ledger is None:
                self._ledger = worker.job.cluster.create_table(SHARES, 1, SGD(lr=1.0))
                _check_ledger(self._ledger, self._row, worker.job.name, worker.clock)
            items = [*items, (self._ledger, self._row, np.full((1, 1), 1 if ranks.rank else 1 - ranks.size, "f"))]
        with Span("push"):
            worker.push_many(items)
        self._open[ranks] = state

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        worker: Any = self._worker()
        while self._open and not self._refusal:
            self._meet(next(iter(self._open)))
        if self._refusal:
            raise EvershardError(
                f"step {worker.clock} of job {worker.job.name!r} was not applied, because not all ranks have pushed "
                f"their share of it: restart the ranks, or join the job again on all of them. Cause: {self._refusal}"
            )
        if self._inner is None:
            type(worker).tick(worker, *args, **kwargs)
        else:
            self._inner(*args, **kwargs)
        if self._ledger is not None:
            check = functools.partial(_check_ledger, self._ledger, self._row, worker.job.name, worker._open_clock)
            if worker._overlaps:
                worker._steps.run(lambda _: check())
            else:
                with Span("tick"):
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
            f"a step of job {job!r} before step {clock} was applied without the share of a rank that died in tick(): "
            "restore a checkpoint to undo it, or restart the ranks to accept it. on_dead_worker='wait' prevents this"
        )
