"""Lets a script create a checkpoint from its own loop in a job that does not sum its steps.

The servers cut such a job only while each worker waits in a tick, and the caller would never reach its next one.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator

from evershard._step.threads import Thread
from evershard.errors import EvershardError, Unavailable
from evershard.job import Worker, step_of

_REPEAT_SECONDS = 0.02


@contextlib.contextmanager
def paused(worker: Worker) -> Iterator[None]:
    """Repeats the worker's last tick during the block, which must run on the thread that trains."""
    step, is_over = step_of(worker), threading.Event()
    if step.is_summed:
        yield
        return
    if step.needs_tick:
        raise Unavailable(
            f"a checkpoint cannot be taken inside a step of worker {worker.rank} of run {worker.job.name!r}: call "
            "checkpoint() at the top of the loop's body, after the loop, or in run.after_step()"
        )

    def repeat() -> None:
        while not is_over.wait(_REPEAT_SECONDS):
            # The next commit raises an error that lasts.
            with contextlib.suppress(EvershardError):
                step.handle.repeat_tick()

    step.drain()
    thread = Thread("evershard-pause", repeat, is_over.set)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
