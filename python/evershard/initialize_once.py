"""Lets one of several processes write the initial values of tables while the others wait.

The lock is a temporary job with one worker. Each contender defines it with a random staleness, so all but
the first get `Conflict`. When the owner's lease expires, the next contender creates the next generation.

One lock covers a range of table numbers, which its name has. Contenders for overlapping ranges list the locks after
their join, so at least one sees the other and withdraws.

Invariants:

* no caller returns while another has unfinished writes, so training never starts on partial values;
* the owner ticks before and after each write, so a dead owner's clock shows whether it wrote anything;
* the writes are fenced: one that a frozen owner was sending is refused once the next owner has joined.
"""

from __future__ import annotations

import contextlib
import re
import secrets
import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from evershard._polling import pause
from evershard.errors import Conflict, DeadlineExceeded, UnknownJob
from evershard.job import fenced_writes, step_of

LEASE_SECONDS = 10.0
#: How long a caller waits for an owner that is alive and makes no progress.
STALL_SECONDS = 300.0
_POLL_SECONDS = 0.05
_NAME = re.compile(r"evershard\.initialize\.(\d+)(?:-(\d+))?\.(\d+)")


class _Lock(NamedTuple):
    first: int
    last: int
    generation: int

    @property
    def name(self) -> str:
        numbers = str(self.first) if self.first == self.last else f"{self.first}-{self.last}"
        return f"evershard.initialize.{numbers}.{self.generation}"


def initialize_once(
    table: Any, is_done: Callable[[], bool], writes: Iterable[Callable[[], None]], count: int = 1
) -> None:
    """Runs `writes` in order under the table's lock, unless `is_done` and no earlier run was interrupted.

    The lock covers `count` tables, whose numbers follow the table's. Only an interrupted run over the same tables
    counts, so with several tables `is_done` must prove that they are complete. `writes` is read under the lock.
    """
    last = table.number + count - 1
    seen: dict[_Lock, dict[str, Any]] = {}
    since = time.monotonic()
    while True:
        # In this order: the lock outlives the writes that make `is_done` true.
        done, locks = not seen and is_done(), _locks(table, last)
        if done and not locks:
            return
        if locks != seen:
            seen, since = locks, time.monotonic()
            if not locks:
                continue
        waited = time.monotonic() - since
        if waited > STALL_SECONDS:
            raise DeadlineExceeded(
                f"another process has been initializing {table.name!r} without progress for "
                f"{STALL_SECONDS:.0f} s: stop that process and try again"
            )
        states = {lock["state"] for lock in locks.values()}
        is_free = "live" not in states and ("absent" not in states or waited > LEASE_SECONDS)
        if is_free and _try_as_owner(table, last, locks, is_done, writes):
            return
        pause(since, _POLL_SECONDS)


def _try_as_owner(
    table: Any,
    last: int,
    before: dict[_Lock, dict[str, Any]],
    is_done: Callable[[], bool],
    writes: Iterable[Callable[[], None]],
) -> bool:
    own = _Lock(table.number, last, max((lock.generation for lock in before), default=0) + 1)
    job = table.cluster.job(own.name, 1, 1 + secrets.randbits(31), lease=LEASE_SECONDS)
    try:
        worker = job.worker(0)
    except (Conflict, UnknownJob):
        return False
    try:
        others = {lock: owner for lock, owner in _locks(table, last).items() if lock != own}
        # The join has ended the writes only of the owners that were dead before it.
        is_owner = all(owner == before.get(lock) for lock, owner in others.items())
        was_interrupted = any(owner["clock"] for lock, owner in others.items() if lock[:2] == own[:2])
        if is_owner and (was_interrupted or not is_done()):
            worker.tick()
            for write in writes:
                with fenced_writes(worker):
                    write()
                worker.tick()
        for lock in (*(others if is_owner else ()), own):
            with contextlib.suppress(UnknownJob):
                table.cluster.remove_job(lock.name)
        return is_owner
    finally:
        step_of(worker).abandon()


def _locks(table: Any, last: int) -> dict[_Lock, dict[str, Any]]:
    """The worker of each lock that covers a number from the table's to `last`."""
    named = ((match, job["workers"][0]) for job in table.cluster.jobs() if (match := _NAME.fullmatch(job["name"])))
    locks = ((_Lock(int(match[1]), int(match[2] or match[1]), int(match[3])), owner) for match, owner in named)
    return {lock: owner for lock, owner in locks if lock.first <= last and table.number <= lock.last}
