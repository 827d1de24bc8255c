"""What a launcher with ``--rdzv-backend evershard`` tells its ranks, and how that fences their connections."""

from __future__ import annotations

import json
import os
from typing import NamedTuple

from evershard._evershard import Connection

#: A server that the script starts would refuse the usual prefix.
_VARIABLE = "_EST_SEAT"


class Seat(NamedTuple):
    """The round of a launch for which this process was started."""

    cluster_id: str
    namespace: str
    name: str
    number: int
    round: int
    #: In seconds. A new run has it too, so that ranks which handle SIGTERM themselves notice a lost host as soon.
    lease: float
    #: The default of ``launch_id=``.
    launch_id: str
    #: Whether an earlier launch of this name had finished, and nothing tells its late hosts from those of a new job.
    is_reused: bool
    #: Whether an earlier launch of this name was unfinished, and had another command.
    is_changed: bool = False
    #: Tells apart the commands of one submission, which share a `launch_id`.
    command: str = ""

    def is_known_to(self, connection: Connection, namespace: str) -> bool:
        """A script may also use other clusters and namespaces than its launcher."""
        return self.namespace == namespace and self.cluster_id == connection.routing()["cluster_id"]

    def export(self) -> None:
        """For the processes that this one starts from now on."""
        os.environ[_VARIABLE] = json.dumps(self._asdict())


def current() -> Seat | None:
    """None under any other launcher."""
    if _VARIABLE not in os.environ:
        return None
    fields = json.loads(os.environ[_VARIABLE])
    # The launcher may be of another release.
    return Seat(**{name: fields[name] for name in Seat._fields if name in fields})


def forget() -> None:
    os.environ.pop(_VARIABLE, None)


def fence(connection: Connection, namespace: str) -> None:
    """Once the round has ended, `connection` can neither join a job, nor remove one or a table."""
    seat = current()
    if seat is not None and seat.is_known_to(connection, namespace):
        connection.set_seat(seat.name, seat.number, seat.round)
