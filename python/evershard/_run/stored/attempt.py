"""What a child of `restart_here` and its parent know of each other. In any other process, nothing happens here."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from evershard._run.stored.channel import Channel
from evershard._run.stored.saved import workers_of
from evershard.cluster import Cluster
from evershard.errors import Fenced

#: The lease of a new run. A restart that a short lease causes in vain is cheap here.
LEASE_SECONDS = 4.0


class Place(NamedTuple):
    """A worker of a job, as it was last seen."""

    job: str
    rank: int
    epoch: int

    def after_rewind(self, workers: Sequence[Mapping[str, object]]) -> Place | None:
        """None if there was none. Only a restore gives a worker a new epoch without anyone joining."""
        for worker in workers[self.rank :][:1]:
            epoch = worker["epoch"]
            if worker["state"] == "absent" and isinstance(epoch, int) and epoch not in (0, self.epoch):
                return self._replace(epoch=epoch)
        return None


class Attempt(NamedTuple):
    channel: Channel
    #: Whether an earlier attempt may have joined the job. If not, ``fresh=True`` has yet to discard the old run.
    is_restart: bool
    #: Where an earlier attempt has joined, until this one joins or restores the job.
    joined: Place | None
    #: By name, the streams from which an earlier attempt has taken data, and a number that grows with each read.
    spent_streams: Mapping[str, Callable[[], int]]


current: Attempt | None = None


def tell_parent(**fields: object) -> None:
    if current is not None:
        current.channel.say(**fields)


def note_restore(is_under_way: bool) -> None:
    """The script itself takes its job back to a checkpoint."""
    _take_joined()
    tell_parent(has_restored=is_under_way)


def require_no_rewind(cluster: Cluster, job: str) -> None:
    """Precedes a join. The parent has looked for a rewind before the fork, and would miss a later one."""
    joined = _take_joined()
    if joined is not None and joined.job == job and joined.after_rewind(workers_of(cluster, job)):
        raise Fenced(f"run {job!r} was rewound during its restart: start it again")


def begin_replay() -> Callable[[bool], None]:
    """Precedes the skipping of trained batches. Call the result afterwards, with whether the data has ended early."""
    streams = {} if current is None else current.spent_streams
    before = {name: count() for name, count in streams.items()}

    def check(has_ended_early: bool) -> None:
        if names := [name for name, count in streams.items() if has_ended_early or count() != before[name]]:
            raise RuntimeError(
                f"the run cannot return to its position in the data, because an earlier attempt has read from "
                f"{names[0]}: start the job again, and open the data after restart_here()"
            )

    return check


def _take_joined() -> Place | None:
    global current
    if current is None:
        return None
    joined = current.joined
    current = current._replace(joined=None)
    return joined


def _forget() -> None:
    global current
    current = None


os.register_at_fork(after_in_child=_forget)
