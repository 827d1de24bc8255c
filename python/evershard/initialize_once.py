"""Lets one of several processes write a table's initial values while the others wait.

The lock is a temporary job with one worker. Each contender defines it with a random staleness, so all but
the first get `Conflict`. When the owner's lease expires, the next contender creates the next generation.

Invariants:

* no caller returns while another has unfinished writes, so training never starts on partial values;
* the owner ticks before and after each write, so a dead owner's clock shows whether it wrote anything;
* the writes are fenced: one that a frozen owner was sending is refused once the next owner has joined.
"""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Callable, Sequence
from typing import Any

from evershard.errors import Conflict, DeadlineExceeded, UnknownJob
from evershard.job import fenced_writes, step_of

LEASE_SECONDS = 10.0
#: How long a caller waits for an owner that is alive and makes no progress.
STALL_SECONDS = 300.0


def initialize_once(table: Any, is_done: Callable[[], bool], writes: Sequence[Callable[[], None]]) -> None:
    """Runs `writes` in order under the table's lock, unless `is_done` and no earlier run was interrupted."""
    seen, since = None, time.monotonic()
    while True:
        # In this order: the lock outlives the writes that make `is_done` true.
        done, locks = is_done(), _locks(table)
        if done and not locks:
            return
        if locks != seen:
            seen, since = locks, time.monotonic()
        waited = time.monotonic() - since
        if waited > STALL_SECONDS:
            raise DeadlineExceeded(
                f"another process has been initializing {table.name!r} without progress for "
                f"{STALL_SECONDS:.0f} s: stop that process and try again"
            )
        states = {lock["state"] for lock in locks.values()}
        is_free = "live" not in states and ("absent" not in states or waited > LEASE_SECONDS)
        if is_free and _try_as_owner(table, locks, is_done, writes):
            return
        time.sleep(0.05)


def _try_as_owner(
    table: Any, before: dict[int, dict[str, Any]], is_done: Callable[[], bool], writes: Sequence[Callable[[], None]]
) -> bool:
    generation = max(before, default=0) + 1
    job = table.cluster.job(f"{_prefix(table)}{generation}", 1, 1 + secrets.randbits(31), lease=LEASE_SECONDS)
    try:
        worker = job.worker(0)
    except (Conflict, UnknownJob):
        return False
    try:
        others = {number: lock for number, lock in _locks(table).items() if number != generation}
        # The join has ended the writes only of the owners that were dead before it.
        is_owner = all(lock == before.get(number) for number, lock in others.items())
        if is_owner and (any(lock["clock"] for lock in others.values()) or not is_done()):
            worker.tick()
            for write in writes:
                with fenced_writes(worker):
                    write()
                worker.tick()
        for number in (*(others if is_owner else ()), generation):
            with contextlib.suppress(UnknownJob):
                table.cluster.remove_job(f"{_prefix(table)}{number}")
        return is_owner
    finally:
        step_of(worker).abandon()


def _prefix(table: Any) -> str:
    return f"evershard.initialize.{table.number}."


def _locks(table: Any) -> dict[int, dict[str, Any]]:
    prefix = _prefix(table)
    jobs = (job for job in table.cluster.jobs() if job["name"].startswith(prefix))
    return {int(job["name"][len(prefix) :]): job["workers"][0] for job in jobs}
