"""A process's place in the job of a run, and the notes that identify and describe the run."""

from __future__ import annotations

import os
import secrets
from typing import Any

from evershard._resume.table import Note, StateTable
from evershard._run import saved
from evershard.job import Job, Worker
from evershard.launch import from_environment


class Membership:
    """Joining fences the rank's current worker, so it waits until the script trains, unless the rank is unused."""

    def __init__(self, job: Job, rank: int):
        self._definition, self.rank = job, rank
        self.cluster, self.name = job.cluster, job.name
        self.table = StateTable(self.cluster, self.name)
        self.worker: Worker | None = None
        #: The job's workers before this start.
        self.found = saved.workers_of(self.cluster, self.name)
        self._launch = os.environ.get("SLURM_JOB_ID") or os.environ.get("TORCHELASTIC_RUN_ID")

    @property
    def has_trained(self) -> bool:
        return any(worker["clock"] for worker in self.found)

    @property
    def had_finished(self) -> bool:
        return all(worker["state"] == "done" for worker in self.found[self.rank :][:1] or self.found)

    @property
    def is_rank_unused(self) -> bool:
        has_size = len(self.found) == self._definition.workers
        return not self.found or (has_size and not self.found[self.rank]["epoch"] and not self.has_trained)

    def is_own_restart(self) -> bool:
        """Whether the launcher has restarted this script, and the job is that of its earlier attempt."""
        has_restarted = from_environment().restart_count or os.environ.get("SLURM_RESTART_COUNT", "0") != "0"
        if not (has_restarted and self.found):
            return False
        return bool(self.table.read(Note.IDENTITY).get("launch", self._launch) == self._launch)

    def join(self) -> Worker:
        if self.worker is None:
            self.worker = self._definition.worker(self.rank)
        return self.worker

    def identify(self, is_new: bool) -> None:
        """Records the launch. The state table of a new job may be left from an earlier one."""
        if not self.rank:
            known = self.table.read(Note.IDENTITY)
            for note in (Note.LOADS, Note.INDEX, Note.DESCRIPTION) if is_new and known else ():
                self.table.write(note, {})
            identity = {"id": secrets.token_hex(8) if is_new or not known else known["id"], "launch": self._launch}
            if identity != known:
                self.table.write(Note.IDENTITY, identity)

    def describe(self, fields: dict[str, Any]) -> None:
        if not self.rank:
            known = self.table.read(Note.DESCRIPTION)
            if {**known, **fields} != known:
                self.table.write(Note.DESCRIPTION, {**known, **fields})
