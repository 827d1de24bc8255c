"""What a child of `restart_here` and its parent know of each other. In any other process, nothing happens here."""

from __future__ import annotations

import os
from typing import NamedTuple

from evershard._run.stored.channel import Channel

#: The lease of a new run. A restart that a short lease causes in vain is cheap here.
LEASE_SECONDS = 4.0


class Attempt(NamedTuple):
    channel: Channel
    #: Whether an earlier attempt may have joined the job. If not, ``fresh=True`` has yet to discard the old run.
    is_restart: bool


current: Attempt | None = None


def tell_parent(**fields: object) -> None:
    if current is not None:
        current.channel.say(**fields)


def _forget() -> None:
    global current
    current = None


os.register_at_fork(after_in_child=_forget)
