"""The runs that this process has joined, so that ``fresh=True`` can tell them from those of other processes."""

from __future__ import annotations

import os
import threading
import weakref
from typing import NamedTuple

from evershard.job import Worker, step_of

#: The cluster's id, the namespace and the run's name.
Key = tuple[str, str, str]
_RUNS_MAX = 4096


class Opened(NamedTuple):
    worker: weakref.ref[Worker]
    thread: int
    stage: str | None
    #: The job's number, and the worker's epoch in it.
    job: int
    epoch: int

    def stop(self) -> bool:
        """Ends the run and uploads its state, as a notebook's cell may not have. False if another thread has it."""
        worker = self.worker()
        step = None if worker is None else step_of(worker)
        if step is None or step.has_left or step.is_abandoned:
            return True
        if self.thread != threading.get_ident() and any(one.ident == self.thread for one in threading.enumerate()):
            return False
        step.abandon()
        return True


_runs: dict[Key, Opened] = {}
os.register_at_fork(after_in_child=_runs.clear)


def record(key: Key, worker: Worker, stage: str | None) -> None:
    job = worker.job.cluster._connection().job_number(worker.job.name)
    _runs.pop(key, None)
    _runs[key] = Opened(weakref.ref(worker), threading.get_ident(), stage, job, worker.epoch)
    for oldest in list(_runs)[:-_RUNS_MAX]:
        _runs.pop(oldest, None)


def last(key: Key) -> Opened | None:
    return _runs.get(key)
