"""Makes a run of a checkpoint readable, on a temporary server."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator

from evershard import ctl
from evershard._resume.table import Note, StateTable
from evershard.cluster import Cluster
from evershard.errors import InvalidArgument, LocalStateLost, UnknownJob
from evershard.local import local


@contextlib.contextmanager
def serving(url: str, checkpoint: str, namespace: str, name: str) -> Iterator[Cluster]:
    """It restores only tables, because a restored job would run its schedule, and so prune the checkpoints."""
    # Under check_resume, the connection goes to the cluster that the script trains on.
    with local(nodes=1, shards=1, durability="memory", namespace=f"load-{secrets.token_hex(8)}") as scratch:
        found = ctl.run(scratch, "checkpoint", "show", f"--from={url}", "--", checkpoint, namespace=namespace)
        state, where = StateTable(scratch, name), f"checkpoint {checkpoint!r} at {url}"
        if state.name not in (table["name"] for table in found["tables"]):
            raise UnknownJob(f"{where} has no run {name!r} in namespace {namespace!r}: check the name and namespace=")
        scratch.restore(url, checkpoint, tables=[state.name], from_namespace=namespace)
        if not (tables := state.read(Note.DESCRIPTION).get("tables")):
            raise InvalidArgument(
                f"job {name!r} in {where} was not trained by Run of release 0.5.0 or later: restore the checkpoint "
                "into es.local(), and read it there"
            )
        clocks = [one for job in found["jobs"] if job["name"] == name for one in (job["step"], *job["clocks"][:1])]
        if name in found.get("incomplete", ()) or (clocks and state.read(Note.INDEX).get("clock") not in clocks):
            raise LocalStateLost(f"run {name!r} is incomplete in {where}, which lacks its layers: load another one")
        scratch.restore(url, checkpoint, tables=tables, from_namespace=namespace)
        yield scratch
