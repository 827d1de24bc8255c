"""With ``--local-disk``, each start has a new cluster, and only checkpoints carry the data from one to the next."""

from __future__ import annotations

import math
import secrets
import threading
import time
from collections.abc import Mapping
from typing import Any

from evershard import ctl
from evershard._step.threads import Lane, Task
from evershard._tools.slurm import say
from evershard._tools.slurm.directory import Directory
from evershard.cluster import Cluster
from evershard.errors import Conflict, Corrupt, EvershardError, Unavailable

_KEPT = 3
#: The servers store the mirrors of killed ranks only once their leases have ended.
_SAVE_SECONDS = 60.0
_RETRY_SECONDS = 3.0


class Checkpoints:
    def __init__(self, cluster: Cluster, directory: Directory):
        self._cluster = cluster
        self._directory = directory
        path = directory.path / "checkpoints"
        path.mkdir(exist_ok=True)
        self._url = path.as_uri()
        self._lane = Lane("evershard-rewinds", may_stay=lambda: True)
        self._saving: Task | None = None
        self._retry_at = 0.0

    def restore(self) -> None:
        """Loads the newest complete checkpoint that no rewind has abandoned, and says whether steps are lost."""
        record = self._directory.record
        listed = self._cluster.checkpoints(self._url)
        usable = [one for one in listed if not any(one.get(flaw) for flaw in ("incomplete", "problem", "abandoned"))]
        # A scheduled checkpoint may have followed the final one.
        final = [one for one in listed if one["name"] == record.final and not one.get("problem")]
        newest = next(iter(final), None) or self._newest_of(usable)
        if newest is not None:
            self._cluster.restore(self._url, newest["name"])
            if newest["name"] == record.final:
                say(f"has restored {_describe(newest)}, from the end of the previous start")
            else:
                say(f"the data of the previous start is lost: returns to {_describe(newest)}, and repeats later steps")
            if record.has_unsaved_rewind and not any(one.get("abandoned") for one in listed):
                say("a run was rewound just before that, to a checkpoint at another target: repeat that rewind")
            record.has_checkpoint = True
        elif record.has_checkpoint or any(one.get("problem") for one in listed):
            raise Corrupt(f"{self._url} has no intact checkpoint any more: put one back, or pass another --dir")
        elif record.has_started:
            say("the data of the previous start is lost, and it had no complete checkpoint: training begins again")
        record.final = None
        record.has_started = True
        record.has_unsaved_rewind = False
        record.trained_in = record.cluster_id
        record.restored = None if newest is None else newest["name"]
        self._directory.save()

    def _newest_of(self, usable: list[dict[str, Any]]) -> dict[str, Any] | None:
        """A start that was only frozen may have written a newer one than its successor."""
        record = self._directory.record
        for one in reversed(usable) if record.trained_in else ():
            shown = ctl.run(self._cluster, "checkpoint", "show", f"--from={self._url}", "--", one["name"])
            if shown["cluster"] == record.trained_in or one["name"] == record.restored:
                return one
        return usable[-1] if usable else None

    def save_rewinds(self, rewound: threading.Event) -> None:
        """Call it often. The next scheduled checkpoint is minutes away, and until then a loss would cost more steps."""
        record = self._directory.record
        if self._saving is not None and self._saving.done():
            is_saved = self._saving.exception() is None and self._saving.result() is None
            self._saving = None
            if is_saved and not rewound.is_set():
                record.has_unsaved_rewind = False
                self._directory.save()
        if rewound.is_set() and not record.has_unsaved_rewind:
            record.has_unsaved_rewind = True
            self._directory.save()
        if record.has_unsaved_rewind and self._saving is None and time.monotonic() > self._retry_at:
            rewound.clear()
            self._retry_at = time.monotonic() + _RETRY_SECONDS
            self._saving = self._lane.submit(self._try_checkpoint, f"rewound-{secrets.token_hex(4)}")

    def schedule(self, minutes: float) -> None:
        """Starts the cluster's schedule, and resumes those of the restored jobs."""
        options = [f"--to={self._url}", f"--every-minutes={minutes}", f"--keep-last={_KEPT}"]
        ctl.run(self._cluster, "cluster", "schedule", *options)
        for job in ctl.run(self._cluster, "job", "list")["jobs"]:
            if job["checkpoints"] is not None:
                self._resume(job["name"], job["checkpoints"])

    def _resume(self, job: str, schedule: Mapping[str, Any]) -> None:
        """A restore into another cluster pauses a job's schedule, in case that is a trial. This is the successor."""
        counts = {name: schedule[name] for name in ("every_steps", "keep_last", "keep_hourly", "keep_daily")}
        # The command takes whole minutes. A script's `checkpoints=` sets its exact period again.
        counts["every_minutes"] = math.ceil(schedule["every_ms"] / 60_000)
        options = [f"--{name.replace('_', '-')}={count}" for name, count in counts.items() if count]
        options += ["--prune-archive"] * schedule["prune_archive"]
        try:
            ctl.run(self._cluster, "job", "schedule", f"--to={schedule['to']}", *options, "--", job)
        except EvershardError as error:
            say(f"the checkpoint schedule of job {job!r} stays paused: {error}")

    def save(self) -> None:
        """Follows the command's end."""
        deadline = time.monotonic() + _SAVE_SECONDS
        while (problem := self._try_checkpoint(name := f"final-{secrets.token_hex(4)}")) is not None:
            self._directory.claim.require()
            if time.monotonic() > deadline:
                raise Unavailable(f"cannot write a last checkpoint, so the next start uses an older one: {problem}")
            time.sleep(_RETRY_SECONDS)
        record = self._directory.record
        record.final = name
        record.has_checkpoint = True
        record.has_unsaved_rewind = False
        self._directory.save()
        say(f"has saved the cluster as checkpoint {name}")
        try:
            # A schedule leaves the checkpoints of earlier clusters.
            ctl.run(self._cluster, "checkpoint", "prune", f"--to={self._url}", f"--keep-last={_KEPT}", "--yes")
        except EvershardError as error:
            say(f"cannot delete older checkpoints: {error}")

    def _try_checkpoint(self, name: str) -> str | None:
        """Returns what has gone wrong."""
        try:
            done = self._cluster.checkpoint(self._url, name)
        except (Unavailable, Conflict) as error:
            return str(error)
        if done.get("incomplete"):
            self._cluster.delete_checkpoint(self._url, done["name"])
            return f"the cluster lacks the local state of {done['incomplete']}"
        return None


def _describe(checkpoint: Mapping[str, Any]) -> str:
    runs = ", ".join(f"run {name!r} at step {at['step']}" for name, at in checkpoint["runs"].items())
    return f"checkpoint {checkpoint['name']}" + f" ({runs})" * bool(runs)
