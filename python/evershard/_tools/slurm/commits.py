"""Watches the clocks of the cluster's jobs, to learn whether this start commits steps, and whether a run is rewound."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable

from evershard._local_state.table import Note, StateTable
from evershard._step.threads import Thread
from evershard.cluster import Cluster
from evershard.errors import EvershardError

_OWN_POLL_SECONDS, _SHARED_POLL_SECONDS = 1.0, 15.0


class Commits:
    """Create it before the command starts.

    Args:
        is_shared: whether others use the cluster. Only the runs that have recorded this Slurm job's id count then.
        on_first: is called on another thread, after the first commit.
    """

    def __init__(self, cluster: Cluster, is_shared: bool, on_first: Callable[[], None]):
        self._cluster = cluster
        self._is_shared = is_shared
        self._on_first = on_first
        #: By job and rank, the clock and the epoch. None until the servers have answered.
        self._workers: dict[tuple[str, int], tuple[int, int]] | None = None
        self._moved: set[str] = set()
        #: Whether the command may work without steps, as a script that only pushes to tables does.
        self.may_lack_steps = is_shared
        #: The reader clears it.
        self.rewound = threading.Event()
        self._stopped = threading.Event()
        self._thread = Thread("evershard-commits", self._run, self._stopped.set)

    def __enter__(self) -> Commits:
        self._poll()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.finish()
        self._poll()

    @property
    def reached(self) -> list[int]:
        """The clocks of the jobs that have committed in this start."""
        workers = self._workers or {}
        return sorted(clock for (name, _), (clock, _) in workers.items() if name in self._moved)

    def _run(self) -> None:
        while not self._stopped.wait(_SHARED_POLL_SECONDS if self._is_shared else _OWN_POLL_SECONDS):
            self._poll()

    def _poll(self) -> None:
        with contextlib.suppress(EvershardError):
            jobs = self._cluster.jobs()
            found = {(job["name"], one["rank"]): one for job in jobs for one in job["workers"]}
            before = self._workers
            had_moved = bool(self._moved)
            for key, worker in found.items() if before is not None else ():
                clock, epoch = (before or {}).get(key, (0, 0))
                # Only a restore gives a worker a new epoch without anyone joining.
                if worker["clock"] < clock or (worker["state"] == "absent" and worker["epoch"] not in (0, epoch)):
                    self.rewound.set()
                elif worker["clock"] > clock and self._is_own(key[0]):
                    self._moved.add(key[0])
            self._workers = {key: (one["clock"], one["epoch"]) for key, one in found.items()}
            if self._moved and not had_moved:
                self._on_first()
            if self._is_shared:
                self.may_lack_steps = not (self._stopped.is_set() and any(self._is_own(one["name"]) for one in jobs))
            else:
                self.may_lack_steps = not jobs and bool(self._cluster.tables())

    def _is_own(self, name: str) -> bool:
        if not self._is_shared or name in self._moved:
            return True
        return bool(StateTable(self._cluster, name).read(Note.IDENTITY).get("launch") == os.environ["SLURM_JOB_ID"])
