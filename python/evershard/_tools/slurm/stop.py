"""Decides when the command stops, and requeues the job if requeues.py says so.

=============================== ======================= ==============================
Event                           Who signals the command Who requeues the job
=============================== ======================= ==============================
The time limit nears            This process            This process, once all is saved
SIGUSR1, SIGUSR2; SIGTERM alone This process            This process, once all is saved
The time limit has passed       Slurm                   This process, at once
Preemption with a ``GraceTime`` Slurm                   This process, once all is saved
Other preemption; a node down   Slurm                   Slurm
A node is silent                None: its ranks fail    Slurm, or this if srun ends
The command fails               None                    This process
``scancel``                     Slurm                   None
=============================== ======================= ==============================

SIGTERM comes alone, without one for the steps, from ``sbatch --signal=B:TERM``. The job is then still running.
"""

from __future__ import annotations

import contextlib
import math
import signal
import time
from collections.abc import Iterator

from evershard._tools.slurm import say
from evershard._tools.slurm.commits import Commits
from evershard._tools.slurm.job import SlurmJob, State
from evershard._tools.slurm.requeues import FRUITLESS_MAX, Cause, Ending, TallyFile
from evershard.errors import Unavailable

_WARNINGS = (signal.SIGUSR1, signal.SIGUSR2)
_SIGNALS = (*_WARNINGS, signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class Interrupted(BaseException):
    """A signal has come before the command started."""

    def __init__(self, number: int):
        self.signal = number


class Stop:
    """It handles the signals of this process from its creation on."""

    def __init__(self, job: SlurmJob, margin_seconds: float, tally: TallyFile):
        self._job = job
        self._tally = tally
        #: Set once the command is about to start.
        self.commits: Commits | None = None
        self._margin_seconds = margin_seconds
        #: Why this process wants the command to stop and continue later.
        self._reason: str | None = None
        self._has_signal = False
        self._has_sigterm = False
        self._is_interrupting = False
        self._is_decided = False
        self._is_requeued = False
        self.has_given_up = False
        self._is_stopped_by_slurm = False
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

    @property
    def is_stopping(self) -> bool:
        """Whether Slurm has signalled the command."""
        return self._is_stopped_by_slurm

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
        self._is_stopped_by_slurm = True
        self._has_signal = False
        self._reason = None
        self._deadline = math.inf
        return False

    def conclude(self, status: int, is_busy: bool, is_cancelled: bool) -> bool:
        """Call this last, because Slurm ends a requeued job. Returns whether a further start may come.

        Args:
            is_busy: whether another job has kept this one out of the directory.
            is_cancelled: whether all steps have got SIGTERM.
        """
        try:
            state = self._job.state()
            if state.has_timed_out:
                self._decide(Cause.STOP, "it has reached its time limit", state)
            elif state.is_preempted:
                self._decide(Cause.TURN, "it is preempted", state)
            elif self._reason is not None or (self._has_sigterm and not is_cancelled):
                self._decide(Cause.TURN if is_busy else Cause.STOP, self._reason or "it has got SIGTERM", state)
            elif state.is_running and status and not self._has_signal and not is_cancelled:
                self._conclude_failure(status, is_busy)
            return self._is_requeued or not state.is_running
        except Unavailable as error:
            say(f"{error}. If the job does not continue, submit it again")
            return True

    def _conclude_failure(self, status: int, is_busy: bool) -> None:
        if is_busy:
            if self._job.start.restarts:
                self._decide(Cause.TURN, "its directory is in use", self._job.state())
        elif self._job.has_lost_a_node():
            self._decide(Cause.STOP, "one of its nodes does not answer", self._job.state())
        else:
            self._decide(Cause.FAILURE, f"this start has ended with status {status}", self._job.state())

    def _deadline_of(self, state: State) -> float:
        if state.limit_seconds is None:
            return math.inf
        margin = min(self._margin_seconds, state.limit_seconds / 4)
        return time.monotonic() + state.limit_seconds - state.run_seconds - margin

    def _decide(self, cause: Cause, reason: str, state: State) -> None:
        # Slurm would also requeue a job that its user has cancelled, or a later start of this one.
        if self._is_decided or not (state.is_running or state.has_timed_out):
            return
        if state.restarts > self._job.start.restarts:
            return
        self._is_decided = True
        commits = self.commits
        ending = Ending(cause, commits.reached, commits.may_lack_steps) if commits else Ending(cause, [])
        is_due = self._tally.tally.count(ending)
        self._tally.tally.is_marked |= state.is_preempted and state.may_requeue
        self._tally.save()
        job = self._job.id
        if is_due and state.may_requeue:
            say(f"requeues job {job}, because {reason}")
            self._is_requeued = True
            self._job.requeue()
        elif is_due:
            say(f"job {job} ends, because {reason}: submit it again to continue")
        elif self._tally.tally.fruitless >= FRUITLESS_MAX:
            self.has_given_up = True
            say(f"job {job} ends, because {reason}, and {FRUITLESS_MAX} starts in a row have committed no new step")

    def _handle(self, number: int, _: object) -> None:
        if number in _WARNINGS:
            self._reason = self._reason or f"it has got {signal.Signals(number).name}"
        else:
            self._has_signal = True
            self._has_sigterm |= number == signal.SIGTERM
        if number == signal.SIGTERM and not self._is_decided:
            # SIGKILL may come before the servers have stopped.
            with contextlib.suppress(Unavailable):
                if (state := self._job.state()).has_timed_out:
                    self._decide(Cause.STOP, "it has reached its time limit", state)
        if self._is_interrupting:
            self._is_interrupting = False
            raise Interrupted(number)
