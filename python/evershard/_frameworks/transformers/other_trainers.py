"""Refuses the ``Trainer`` of transformers for the model of a run, unless `run_trainer` drives it.

By itself, that trainer restores its counters and its place in the data only from its own checkpoint files. Inside a run
it would continue at another step than the tables.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from evershard._torch.compat import patches
from evershard._torch.layers import find_members

_REFUSAL = (
    "the Trainer of transformers cannot continue a Run after a restart: remove the Run, and give the trainer to "
    "evershard.torch.run_trainer(). Or use convert() and include_tables(), and resume from the trainer's checkpoints"
)
#: The ids of the trainers that `run_trainer` drives.
_driven: set[int] = set()


def watch() -> None:
    """Does nothing until the script has used that class, which transformers imports late."""
    patches.wrap("trainer batches", _refuse)


@contextlib.contextmanager
def allowing(trainer: object) -> Iterator[None]:
    _driven.add(id(trainer))
    try:
        yield
    finally:
        _driven.remove(id(trainer))


def _refuse(original: Any, trainer: Any, *args: Any, **kwargs: Any) -> Any:
    if id(trainer) not in _driven:
        runs: list[Any] = [member.effective_run() for member in find_members(trainer.model)]
        if any(run is not None and not run.is_over for run in runs):
            raise TypeError(_REFUSAL)
    return original(trainer, *args, **kwargs)
