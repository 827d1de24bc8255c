"""Decides when the job stops, and whether it is requeued.

=============================== ======================= ==============================
Event                           Who signals the command Who requeues the job
=============================== ======================= ==============================
The time limit nears; SIGUSR1   This process            This process, once all is saved
The time limit has passed       Slurm                   This process, at once
Preemption with a ``GraceTime`` Slurm                   This process, once all is saved
Other preemption; a node down   Slurm                   Slurm
A node is silent                None: its ranks fail    Slurm, or this if srun ends
``scancel``                     Slurm                   None
=============================== ======================= ==============================
"""

from __future__ import annotations

import contextlib
import math
import signal
import time
from collections.abc import Iterator

from evershard._slurm import say
from evershard._slurm.job import SlurmJob, State
from evershard.errors import Unavailable

_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT, signal.SIGHUP)


class Interrupted(BaseException):
    """A signal has come before the command started."""

    def __init__(self, number: int):
        self.signal = number


class Stop:
    """It handles the signals of this process from its creation on."""

    def __init__(self, job: SlurmJob, margin_seconds: float):
        self._job = job
        self._margin_seconds = margin_seconds
        #: Why this process wants the command to stop and continue later.
        self._reason: str | None = None
        self._has_signal = False
        self._is_interrupting = False
        self._is_requeued = False
        state = job.state()
        self._deadline = self._deadline_of(state)
        if not state.may_requeue:
            say("this job cannot be requeued, so it ends at its first interruption: submit it with sbatch --requeue")
        for number in _SIGNALS:
            signal.signal(number, self._handle)

    @contextlib.contextmanager
    def interrupting(self) -> Iterator[None]:
        """Makes a signal raise `Interrupted`."""
        self._is_interrupting = True
        try:
            yield
        finally:
            self._is_interrupting = False

    def is_due(self) -> bool:
        """Whether this process must now signal the command. A second SIGTERM would make torchrun abandon its ranks."""
        if self._reason is None and time.monotonic() >= self._deadline:
            # The limit may have been extended, or the job suspended.
            self._deadline = self._deadline_of(self._job.state())
            if time.monotonic() >= self._deadline:
                self._reason = "its time limit is near"
        if self._reason is None and not self._has_signal:
            return False
        state = self._job.state()
        if state.is_running and (self._reason is not None or not state.is_preempted):
            return True
        self._has_signal = False
        self._reason = None
        self._deadline = math.inf
        return False

    def requeue_if_due(self, has_failed: bool) -> None:
        """Call this last, because Slurm then ends the job."""
        try:
            state = self._job.state()
            if state.has_timed_out:
                self._requeue("it has reached its time limit", state)
            elif state.is_running and state.is_preempted:
                self._requeue("it is preempted", state)
            elif state.is_running and self._reason is not None:
                self._requeue(self._reason, state)
            elif state.is_running and has_failed and not self._has_signal and self._job.has_lost_a_node():
                self._requeue("one of its nodes does not answer", self._job.state())
        except Unavailable as error:
            say(f"{error}. If the job does not continue, submit it again")

    def _deadline_of(self, state: State) -> float:
        if state.limit_seconds is None:
            return math.inf
        margin = min(self._margin_seconds, state.limit_seconds / 4)
        return time.monotonic() + state.limit_seconds - state.run_seconds - margin

    def _requeue(self, reason: str, state: State) -> None:
        # Slurm would also requeue a job that its user has cancelled.
        if self._is_requeued or not (state.is_running or state.has_timed_out):
            return
        if state.may_requeue:
            say(f"requeues job {self._job.id}, because {reason}")
            self._job.requeue()
        else:
            say(f"job {self._job.id} ends, because {reason}: submit it again to continue")
        self._is_requeued = True

    def _handle(self, number: int, _: object) -> None:
        if number == signal.SIGUSR1:
            self._reason = self._reason or "it has got SIGUSR1"
        else:
            self._has_signal = True
        if number == signal.SIGTERM and not self._is_requeued:
            # SIGKILL may come before the servers have stopped.
            with contextlib.suppress(Unavailable):
                if (state := self._job.state()).has_timed_out:
                    self._requeue("it has reached its time limit", state)
        if self._is_interrupting:
            self._is_interrupting = False
            raise Interrupted(number)
