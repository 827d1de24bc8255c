"""Warns of an optimizer that is given the tables of a run that has ended, because nothing trains them any more."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Iterable

import torch

from evershard._torch.compat import private
from evershard._torch.grad.handle import Handle
from evershard.errors import OptimizerWarning


def watch(optimizer: torch.optim.Optimizer, handles: Iterable[Handle]) -> None:
    """The check waits for a step, because a new run or `Optimizer` may take the tables over until then."""

    @private.eager
    def check(*_: object) -> None:
        if lost := sorted({one.source.table.name for one in watched if one.is_trained and _has_ended(one)}):
            warnings.warn(
                f"this {type(optimizer).__name__} trains only the layers, because the tables {lost} belong to a run "
                "that has ended: train in a new stage= of that run, or train evershard.torch.materialize(model)",
                OptimizerWarning,
                stacklevel=4,
            )
        watched.clear()

    if watched := [one for one in handles if _has_ended(one)]:
        # PyTorch 1.13 has no hooks, and neither has a wrapper that skips the constructor of its base class.
        with contextlib.suppress(AttributeError):
            optimizer.register_step_pre_hook(check)


def _has_ended(handle: Handle) -> bool:
    member = getattr(getattr(handle, "source", None), "member", None)
    run = None if member is None else member.effective_run()
    return run is not None and run.is_over
