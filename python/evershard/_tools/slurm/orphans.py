"""Under ``sbatch --no-kill``, a job outlives the node of its batch script, and would idle. Another node requeues it."""

from __future__ import annotations

import contextlib
import os
import time

from evershard._step.threads import Thread
from evershard._tools.slurm import say
from evershard._tools.slurm.job import SlurmJob
from evershard.errors import EvershardError

_SILENT_SECONDS = 30.0
_PROBE_SECONDS = 20.0
#: A longer gap between two calls is a pause of this process, and counts only this much.
_GAP_SECONDS_MAX = 1.0


class OrphanWatch:
    def __init__(self, may_cancel: bool):
        self._may_cancel = may_cancel
        self._silent = 0.0
        self._noted_at = time.monotonic()
        self._thread: Thread | None = None

    def note(self, has_heard: bool) -> bool:
        """Call it often. Returns True when a silence has been dealt with."""
        now = time.monotonic()
        self._silent = 0.0 if has_heard else self._silent + min(now - self._noted_at, _GAP_SECONDS_MAX)
        self._noted_at = now
        if self._thread is not None and not self._thread.is_alive():
            self._thread = None
            self._silent = 0.0
            return True
        if self._thread is None and self._silent > _SILENT_SECONDS:
            self._thread = Thread("evershard-orphans", self._act, lambda: None, may_stay=lambda: True)
            self._thread.start()
        return False

    def _act(self) -> None:
        with contextlib.suppress(EvershardError, OSError):
            job = SlurmJob()
            host = job.state().batch_host
            own = os.environ.get("SLURMD_NODENAME")
            # It may be this node that is cut off, or has been until a moment ago.
            if not host or not own or not job.answers([own], _PROBE_SECONDS) or job.answers([host], _PROBE_SECONDS):
                return
            state = job.state()
            if self._silent < _SILENT_SECONDS or not state.is_running or state.restarts > job.start.restarts:
                return
            if state.may_requeue:
                # Another node may have been quicker, and a later try would then hit the next start.
                job.requeue(retry_seconds=0)
                say(f"requeues job {job.id}, because {host}, the node of its batch script, does not answer")
            elif self._may_cancel:
                job.cancel()
