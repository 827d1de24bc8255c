"""Warns of an optimizer that edits gradients instead of updating weights, because it has lost the tables."""

from __future__ import annotations

import contextlib
import warnings
from typing import Any

import torch
from torch import nn

from evershard._torch.compat import private
from evershard._torch.grad.handle import Handle
from evershard.errors import OptimizerWarning

#: The steps in which an optimizer may show its kind, and the values of each tensor that are compared.
STEPS_MAX, VALUES_MAX = 64, 1024
#: An update with a smaller rate may change no weight.
RATE_MIN = 1e-5


def watch(optimizer: Any) -> None:
    """Checks the first steps of an optimizer that is not PyTorch's."""
    if not type(optimizer).__module__.startswith("torch."):
        check = _Check()
        # PyTorch 1.13 has no hooks, and neither has a wrapper that skips the constructor of its base class.
        with contextlib.suppress(AttributeError):
            optimizer.register_step_pre_hook(check.before)
            optimizer.register_step_post_hook(check.after)


class _Check:
    def __init__(self) -> None:
        self._steps_left = STEPS_MAX
        #: Each local parameter, with samples of its values and its gradient.
        self._before: list[tuple] = []

    @private.eager
    def before(self, optimizer: Any, *_: Any) -> None:
        if self._steps_left:
            local = (one for group in optimizer.param_groups for one in group["params"] if type(one) is nn.Parameter)
            self._before = [(one, _sample(one), _sample(one.grad)) for one in local]

    @private.eager
    def after(self, optimizer: Any, *_: Any) -> None:
        if not self._steps_left:
            return
        before, self._before = self._before, []
        self._steps_left -= 1
        if any(_differs(_sample(one), values) for one, values, _ in before):
            self._steps_left = 0
            return
        rates = [group["lr"] for group in optimizer.param_groups if group.get("lr") is not None]
        grads = ((_sample(one.grad), grad) for one, _, grad in before)
        # An optimizer that accumulates gradients for a later update may clear them.
        has_edited = any(new is not None and new.any() and _differs(new, old) for new, old in grads)
        is_empty = not (rates or any(group["params"] for group in optimizer.param_groups))
        if (is_empty or (has_edited and all(rate >= RATE_MIN for rate in rates))) and (lost := _lost(optimizer)):
            self._steps_left = 0
            warnings.warn(
                f"the {type(optimizer).__name__} edits gradients, but not those of the tables {lost}, which every "
                "optimizer but evershard.torch.Optimizer drops: if it updates no weights, append each embedding's "
                "weight to its param_groups[0]['params']",
                OptimizerWarning,
                stacklevel=4,
            )


def _lost(optimizer: Any) -> list[str]:
    """The trained tables that it was given, and no longer has."""
    present = {id(one) for group in optimizer.param_groups for one in group["params"]}
    groups = getattr(optimizer, "_plain_groups", {}).values()
    given = (one for group in groups for one in group if isinstance(one, Handle))
    return sorted({one.source.table.name for one in given if one.is_trained and id(one) not in present})


def _sample(tensor: torch.Tensor | None) -> torch.Tensor | None:
    if tensor is None or tensor.layout not in (torch.strided, torch.sparse_coo):
        return None
    values = private.stored_values(tensor.detach()).flatten()
    return values[:: len(values) // VALUES_MAX + 1].clone()


def _differs(new: torch.Tensor | None, old: torch.Tensor | None) -> bool:
    if new is None or old is None:
        return new is not old
    return new.dtype != old.dtype or not torch.equal(new, old)
