"""Fetches the layers of a run from the cluster, without joining its job."""

from __future__ import annotations

import functools
import time
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import torch

from evershard._local_state.codec import decode, layouts_of
from evershard._local_state.copies import Copies
from evershard._local_state.frozen.fetching import Fetcher
from evershard._local_state.snapshot import Snapshot, part_for
from evershard._local_state.store import Record, unstored
from evershard._local_state.table import Note, StateTable, Stored
from evershard._polling import pause
from evershard._run.stored.journal import Journal
from evershard._run.stored.layers import plain_key
from evershard.cluster import Cluster
from evershard.errors import DeadlineExceeded, InvalidArgument, LocalStateLost, UnknownJob

_POLL_SECONDS = 0.05
_FOLLOWER = "evershard.follow"
#: The position of the model among a run's objects.
MODEL = 1


def workers_of(cluster: Cluster, name: str) -> list[dict[str, Any]]:
    """Empty if the job does not exist."""
    return [worker for job in cluster._connection().jobs(name) if job["name"] == name for worker in job["workers"]]


def is_live(workers: list[dict[str, Any]]) -> bool:
    return any(worker["state"] == "live" for worker in workers)


def fetch_layers(
    cluster: Cluster, name: str, timeout: float, rank: int = 0, own: Sequence[torch.Tensor] = ()
) -> dict[str, Any]:
    """Those of the last commit before the call, or of a later one. Frozen ones that are in `own` are not downloaded."""
    began = time.monotonic()
    deadline, wanted = began + timeout, 0
    may_be_mirrored = True
    while True:
        workers = workers_of(cluster, name)
        if workers:
            clock, record = cluster._connection().local_state(name, wanted)
            states = Record.parse(record).valid() if record else []
        else:
            clock, states = _indexed(cluster, name)
        if not clock:
            raise LocalStateLost(f"run {name!r} has committed no step yet, so it has no layers: load it later")
        # A restore can set the clock back.
        wanted = min(wanted or clock, clock)
        newest = max((one for one in states if wanted <= one.clock <= clock), key=lambda one: one.clock, default=None)
        if newest is not None:
            download = functools.partial(_download, StateTable(cluster, name), newest, rank)
            if (layers := _layers(cluster, name, newest.clock, download, rank, own)) is not None:
                return {plain_key(key): one for key, one in layers.items()}
        is_stopped = bool(workers) and not is_live(workers)
        if is_stopped and may_be_mirrored:
            while (error := cluster._connection().mirrored(name, 0)) is not None:
                if time.monotonic() > deadline:
                    raise unstored(name, error)
                pause(began, _POLL_SECONDS)
            may_be_mirrored = False
            continue
        may_be_mirrored = True
        if is_stopped:
            raise LocalStateLost(
                f"run {name!r} has stopped at clock {clock} without uploading the layers that belong to its rows: "
                "start it again on one of its hosts, or restore a checkpoint"
            )
        if time.monotonic() > deadline:
            source = "its first rank" if workers else "`evershardctl checkpoint follow`"
            raise DeadlineExceeded(f"the layers of run {name!r} did not arrive within {timeout:g} s: check {source}")
        pause(began, _POLL_SECONDS)


def layers_on_host(
    cluster: Cluster, name: str, copies: Copies, rank: int, own: Sequence[torch.Tensor]
) -> dict[str, Any] | None:
    """Those of the last commit, if this host has a copy of it."""
    clock, record = cluster._connection().local_state(name, 0)
    run = Record.parse(record).run_of(clock) if record else None

    def read() -> bytes | None:
        return None if run is None else copies.read(run, clock) or copies.read(run, clock, is_partial=True)

    return _layers(cluster, name, clock, read, rank, own)


def _is_withheld(cluster: Cluster, name: str) -> bool:
    """The seventh word of a follower's cursor lists the incomplete jobs."""
    listed = b",".join(word for one in workers_of(cluster, _FOLLOWER) for word in one["cursor"].split(b" ")[6:7])
    return b"%d" % zlib.crc32(name.encode()) in listed.split(b",")


def _indexed(cluster: Cluster, name: str) -> tuple[int, list[Stored]]:
    """The clock and the uploads on a following cluster, which has no jobs."""
    table = StateTable(cluster, name)
    index = table.read(Note.INDEX)
    if not index:
        if _is_withheld(cluster, name):
            raise LocalStateLost(
                f"run {name!r} is incomplete in the checkpoint that this copy follows, so the copy has no layers that "
                "belong to its rows: start the run again, and wait for its next checkpoint"
            )
        raise UnknownJob(f"run {name!r} does not exist in this namespace: see `evershardctl run list`")
    states = [Stored(*one) for one in index.get("stored", ())]
    # From the middle of a commit of resident rows. The follower replaces such an index.
    if any(one.clock > index["clock"] for one in states) and table.read(Note.DESCRIPTION).get("has_spans"):
        return index["clock"], []
    return index["clock"], states


def _layers(
    cluster: Cluster, name: str, clock: int, read: Callable[[], bytes | None], rank: int, own: Sequence[torch.Tensor]
) -> dict[str, Any] | None:
    """None if they are being replaced. `read` returns the local state of that clock."""
    journal = Journal(cluster, name, clock)
    try:
        loaded = journal.layers(with_pending=True)
    except LocalStateLost:
        return None
    if journal.is_loading or loaded is not None:
        return None if journal.is_loading else loaded
    data = read()
    if data is None:
        return None
    snapshot = Snapshot(data)
    tree, sections = snapshot.encoded(rank)
    progress = decode(tree[0], sections) if tree else None
    if not isinstance(progress, dict) or "place" not in progress:
        raise InvalidArgument(f"job {name!r} was not trained by Run: load its state with resume()")
    try:
        with Fetcher(cluster, name, own) as fetch:
            return dict(snapshot.part(MODEL, rank, layouts_of(own), fetch) if rank else snapshot.whole(MODEL, 0, fetch))
    except LocalStateLost:
        return None


def _download(table: StateTable, stored: Stored, rank: int) -> bytes | None:
    """Only the first rank joins the shards of all, so another one keeps only its own."""
    if not rank:
        return table.get(0, stored)
    try:
        return part_for(rank, table.pieces(0, stored))
    except (LocalStateLost, ValueError):
        # Missing rows read as zeros, which are no header.
        return None
