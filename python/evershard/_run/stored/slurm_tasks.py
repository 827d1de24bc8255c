"""Keeps the tasks of a plain ``srun`` from training one run, each as its rank 0.

Slurm's variables alone do not show that mistake, because the tasks of a sweep train a run each. So a task records
itself in the run's table, and is refused while another task of its step has the run open.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from typing import Any

from evershard._local_state.table import Note, StateTable
from evershard.errors import EvershardError, InvalidArgument, UnknownTable

#: How long a task waits for a second one, so that neither trains. A later one is still refused.
WAIT_SECONDS = 5.0
_POLL_SECONDS = 0.05
REMEDY = (
    "To train together, call est.init_process_group() first, or start the script with torchrun. To train apart, give "
    "each task its own run name"
)


def is_unranked_task() -> bool:
    """Whether ``srun`` has started several tasks, and nothing has given this one a rank."""
    return "RANK" not in os.environ and os.environ.get("SLURM_STEP_NUM_TASKS", "1") != "1"


def record(table: StateTable, epoch: int | None = None) -> None:
    """`epoch` is that of the task's worker, once it has joined."""
    table.write(Note.TASK, {**_own(), "epoch": epoch})


def release(table: StateTable) -> None:
    """Lets another task continue the run. If this fails, the end of the worker's lease does that."""
    with contextlib.suppress(EvershardError):
        if _is_own(table.read(Note.TASK)):
            table.write(Note.TASK, {**_own(), "is_closed": True})


def require_only_task(table: StateTable, name: str, workers: Callable[[], list[dict[str, Any]]]) -> None:
    with contextlib.suppress(UnknownTable):
        found = table.read(Note.TASK)
        if _is_own(found):
            return record(table)
        if not (_is_of_this_step(found) and _is_open(found, workers)):
            if _stays_alone(table):
                return
            found = {}
        # This tells a task that still waits, and refuses later ones while the run is open. Another refused task may
        # have dropped the table of a new run, and would not drop it a second time.
        table.overwrite(Note.TASK, {"step": _own()["step"], "epoch": found.get("epoch")})
    raise InvalidArgument(f"several tasks of this srun have opened run {name!r}, each as rank 0 of 1. {REMEDY}")


def _is_open(note: dict[str, Any], workers: Callable[[], list[dict[str, Any]]]) -> bool:
    """A task that was killed has not closed the run, but its worker has ended."""
    if note.get("epoch") is None:
        return not note.get("is_closed")
    return any(one["state"] == "live" and one["epoch"] == note["epoch"] for one in workers())


def _stays_alone(table: StateTable) -> bool:
    record(table)
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
        found = table.read(Note.TASK)
        # A refused task drops the table of a new run.
        if not found or (_is_of_this_step(found) and not _is_own(found)):
            return False
    return True


def _is_of_this_step(note: dict[str, Any]) -> bool:
    return note.get("step") == _own()["step"]


def _is_own(note: dict[str, Any]) -> bool:
    return all(note.get(key) == value for key, value in _own().items())


def _own() -> dict[str, object]:
    step = [os.environ.get(f"SLURM_{name}") for name in ("CLUSTER_NAME", "JOB_ID", "RESTART_COUNT", "STEP_ID")]
    return {"step": step, "task": os.environ.get("SLURM_PROCID")}
