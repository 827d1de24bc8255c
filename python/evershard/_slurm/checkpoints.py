"""With ``--local-disk``, each start has a new cluster, and only checkpoints carry the data from one to the next."""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping
from typing import Any

from evershard import ctl
from evershard._slurm import say
from evershard._slurm.directory import Directory
from evershard.cluster import Cluster
from evershard.errors import Corrupt, EvershardError, Unavailable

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

    def restore(self) -> None:
        """Loads the newest complete checkpoint, and says whether steps are lost."""
        record = self._directory.record
        listed = self._cluster.checkpoints(self._url)
        usable = [one for one in listed if not one.get("incomplete") and not one.get("problem")]
        if usable:
            # A scheduled checkpoint may have followed the final one.
            newest = next((one for one in usable if one["name"] == record.final), usable[-1])
            self._cluster.restore(self._url, newest["name"])
            if newest["name"] == record.final:
                say(f"has restored {_describe(newest)}, from the end of the previous start")
            else:
                say(f"the data of the previous start is lost: returns to {_describe(newest)}, and repeats later steps")
            record.has_checkpoint = True
        elif record.has_checkpoint or any(one.get("problem") for one in listed):
            raise Corrupt(f"{self._url} has no intact checkpoint any more: put one back, or pass another --dir")
        elif record.has_started:
            say("the data of the previous start is lost, and it had no complete checkpoint: training begins again")
        record.final = None
        record.has_started = True
        self._directory.save()

    def schedule(self, minutes: float) -> None:
        options = [f"--to={self._url}", f"--every-minutes={minutes}", f"--keep-last={_KEPT}"]
        ctl.run(self._cluster, "cluster", "schedule", *options)

    def save(self) -> None:
        """Follows the command's end."""
        deadline = time.monotonic() + _SAVE_SECONDS
        while (problem := self._try_to_save()) is not None:
            if time.monotonic() > deadline:
                raise Unavailable(f"cannot write a last checkpoint, so the next start uses an older one: {problem}")
            time.sleep(_RETRY_SECONDS)
        try:
            # A schedule leaves the checkpoints of earlier clusters.
            ctl.run(self._cluster, "checkpoint", "prune", f"--to={self._url}", f"--keep-last={_KEPT}", "--yes")
        except EvershardError as error:
            say(f"cannot delete older checkpoints: {error}")

    def _try_to_save(self) -> str | None:
        """Returns what has gone wrong."""
        try:
            done = self._cluster.checkpoint(self._url, f"final-{secrets.token_hex(4)}")
        except Unavailable as error:
            return str(error)
        if done.get("incomplete"):
            self._cluster.delete_checkpoint(self._url, done["name"])
            return f"the cluster lacks the local state of {done['incomplete']}"
        self._directory.record.final = done["name"]
        self._directory.record.has_checkpoint = True
        self._directory.save()
        say(f"has saved the cluster as checkpoint {done['name']}")
        return None


def _describe(checkpoint: Mapping[str, Any]) -> str:
    runs = ", ".join(f"run {name!r} at step {at['step']}" for name, at in checkpoint["runs"].items())
    return f"checkpoint {checkpoint['name']}" + f" ({runs})" * bool(runs)
