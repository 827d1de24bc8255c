"""Refuses the ``Trainer`` of transformers for the model of a run.

That trainer restores its counters and its place in the data only from its own checkpoint files. Inside a run it would
continue at another step than the tables.
"""

from __future__ import annotations

from typing import Any

from evershard._torch.compat import patches
from evershard._torch.layers import find_members

REFUSAL = (
    "the Trainer of transformers cannot continue a Run after a restart: remove the Run, call "
    "evershard.torch.convert(..., if_exists='resume') and include_tables(), and use "
    "trainer.train(resume_from_checkpoint=True)"
)


def watch() -> None:
    """Does nothing until the script has used that class, which transformers imports late."""
    patches.wrap("trainer batches", _refuse)


def _refuse(original: Any, trainer: Any, *args: Any, **kwargs: Any) -> Any:
    runs: list[Any] = [member.effective_run() for member in find_members(trainer.model)]
    if any(run is not None and not run.is_over for run in runs):
        raise TypeError(REFUSAL)
    return original(trainer, *args, **kwargs)
