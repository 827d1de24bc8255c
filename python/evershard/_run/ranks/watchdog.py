"""Turns a hang into an exit, so that the launcher restarts the ranks.

Nothing can interrupt a thread that waits in a collective, so another thread saves the state and ends the process.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from typing import NoReturn

from evershard._local_state import sigterm
from evershard._local_state.keeper import Keeper
from evershard._run.ranks import backstop
from evershard._run.ranks.peers import Peers
from evershard._run.ranks.reports import Reports, describe
from evershard._run.stored import attempt
from evershard._run.stored.membership import Membership
from evershard._step.threads import Thread

_CHECK_SECONDS = 0.25
#: A longer gap between two checks is a pause of the whole process, and counts only this much.
_GAP_SECONDS_MAX = 1.0
#: Lets the training thread raise an error by itself, and the other ranks see the loss before this one exits.
GRACE_SECONDS = 1.25
_PRINT_SECONDS = 1.0
#: How long beyond `step_timeout` this thread may be unable to run, and how long it may then take to save the state.
BACKSTOP_SECONDS, _SAVE_SECONDS_MAX = 10.0, 1800.0


class Watchdog:
    """Runs a thread only for a rank that has peers or a `step_timeout`."""

    def __init__(self, job: Membership, peers: Peers | None, step_timeout: float | None):
        self._job, self._peers, self._step_timeout = job, peers, step_timeout
        self.keeper: Keeper | None = None
        self.reports = Reports(job)
        self._beats = 0
        self._is_exiting = False
        self._stopped = threading.Event()
        self._thread: Thread | None = None

    def start(self, is_timed: Callable[[], bool], needs_peers: Callable[[], bool]) -> None:
        """The functions say whether `step_timeout` applies now, and whether the rank may be waiting for another."""
        sigterm.on_death.add(self.reports.end)
        if self._thread is None and (self._peers is not None or self._step_timeout is not None):
            self._thread = Thread("evershard-watchdog", lambda: self._run(is_timed, needs_peers), self._halt)
            self._thread.start()
            if self._peers is not None:
                self._peers.start()

    def beat(self) -> None:
        """Reports progress. Once the exit has begun, this keeps the training thread from outrunning the upload."""
        self._beats += 1
        if self._is_exiting and self._thread is not None:
            self._thread.finish()

    def note_loop(self, is_open: bool) -> None:
        """The training thread says this itself, because it may take the GIL for good before the next check."""
        if self._step_timeout is not None and self._thread is not None and not self._is_exiting:
            is_watched = is_open and not self._stopped.is_set()
            backstop.set_limit(self, float(self._step_timeout) + BACKSTOP_SECONDS if is_watched else None)

    def stop(self, error: BaseException | None) -> None:
        self._halt()
        if self._thread is not None:
            self._thread.finish()
        sigterm.on_death.discard(self.reports.end)
        if isinstance(error, Exception) and attempt.current is not None and self.keeper is not None:
            # The other ranks do not learn of the error until this one has exited, so none of them uploads.
            self.keeper.hurry()
        if error is not None:
            self.reports.end((self._peers and self._peers.lost) or describe(error))
        if self._peers is not None:
            # A collective that fails does not say which rank is missing.
            if error is not None and self._peers.lost and not self._peers.has_one_left:
                self._report(self._peers.lost)
            self._peers.stop(error)

    def _halt(self) -> None:
        self._stopped.set()
        self.note_loop(is_open=False)

    def _run(self, is_timed: Callable[[], bool], needs_peers: Callable[[], bool]) -> None:
        peers, checked, beats, answers = self._peers, time.monotonic(), 0, 0
        stuck = lost = silent = 0.0
        while not self._stopped.wait(_CHECK_SECONDS):
            backstop.postpone()
            now = time.monotonic()
            gap, checked = min(now - checked, _GAP_SECONDS_MAX), now
            is_still, beats = beats == self._beats, self._beats
            stuck = stuck + gap if is_still and is_timed() else 0.0
            if self._step_timeout is not None and stuck > self._step_timeout:
                # All ranks reach the limit together, so each names the cause.
                cause = f", and the job waits for {' and '.join(peers.awaited)}" if peers and peers.awaited else ""
                self._end_process(f"it has finished no batch within step_timeout={self._step_timeout:g} s{cause}")
            if peers is None:
                continue
            reason, is_waiting = peers.lost, needs_peers()
            lost = lost + gap if reason and (is_waiting or not peers.has_one_left) else 0.0
            if lost > GRACE_SECONDS:
                self._end_process(reason)
            silent = silent + gap if is_still and is_waiting and answers == peers.answers else 0.0
            answers = peers.answers
            if silent > self._job.silence_seconds:
                self._end_process(f"the servers have not answered for {silent:.0f} s", can_upload=False)

    def _end_process(self, reason: str, can_upload: bool = True) -> NoReturn:
        self._is_exiting = True
        try:
            backstop.set_limit(self, _SAVE_SECONDS_MAX)
            # The output may be what the rank is stuck on.
            printer = Thread("evershard-report", lambda: self._report(reason), lambda: None)
            printer.start()
            # The stacks end at a thread that is starting, and the save starts one.
            printer.join(_PRINT_SECONDS)
            if self.keeper is not None:
                self.keeper.save_before_restart(can_upload)
            if can_upload:
                self.reports.end(f"the watchdog stopped the rank, because {reason}")
            if self._step_timeout is not None and self._peers is not None and not self._peers.lost:
                # The rank that is really stuck must print its stack before the launcher ends it.
                time.sleep(GRACE_SECONDS)
            if self._peers is not None:
                self._peers.kill_stopped()
        finally:
            os._exit(1)

    def _report(self, reason: str) -> None:
        who = f"run {self._job.name!r} stops its rank {self._job.rank} on host {socket.gethostname()}"
        with contextlib.suppress(OSError, ValueError):
            os.write(2, f"{who}, because {reason}: start the run again to continue\n".encode())
            if self._step_timeout is not None and self._is_exiting:
                faulthandler.dump_traceback(2)
            sys.stdout.flush()
