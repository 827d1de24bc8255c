"""Keeps the tasks of a plain ``srun`` from training one run, each as its rank 0.

Slurm's variables alone do not show that mistake, because the tasks of a sweep train a run each. So a task records
itself in the run's table, and is refused if another task of its step has done the same.
"""

from __future__ import annotations

import contextlib
import os
import time

from evershard._resume.table import Note, StateTable
from evershard.errors import InvalidArgument, UnknownTable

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


def record(table: StateTable) -> None:
    table.write(Note.TASK, _own())


def require_only_task(table: StateTable, name: str) -> None:
    own = _own()
    with contextlib.suppress(UnknownTable):
        found = table.read(Note.TASK)
        if found == own:
            return
        if found.get("step") != own["step"] and _stays_alone(table, own):
            return
        table.write(Note.TASK, {"step": own["step"]})
    raise InvalidArgument(f"several tasks of this srun have opened run {name!r}, each as rank 0 of 1. {REMEDY}")


def _stays_alone(table: StateTable, own: dict[str, object]) -> bool:
    record(table)
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
        found = table.read(Note.TASK)
        # A refused task drops the table of a new run.
        if found != own and (not found or found.get("step") == own["step"]):
            return False
    return True


def _own() -> dict[str, object]:
    step = [os.environ.get(f"SLURM_{name}") for name in ("CLUSTER_NAME", "JOB_ID", "RESTART_COUNT", "STEP_ID")]
    return {"step": step, "task": os.environ.get("SLURM_PROCID")}
