"""Makes Lightning's fine-tuning callbacks add their groups to the local optimizer.

Given an `Optimizer`, they would derive the new rate from the tables' group, and pull whole tables to compare them.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

from evershard._frameworks.lightning import private as lightning
from evershard._torch.grad import Handle
from evershard._torch.optim import Optimizer

_METHOD = "unfreeze_and_add_param_group"


@contextlib.contextmanager
def adapting(trainer: Any, package: Any) -> Iterator[None]:
    """Leaves a callback alone that overrides the method."""
    with contextlib.ExitStack() as stack:
        for one in trainer.callbacks:
            if getattr(one, _METHOD, None) is getattr(package.callbacks.BaseFinetuning, _METHOD):
                stack.enter_context(lightning.wrapping(one, _METHOD, functools.partial(_unfreeze, one)))
        yield


def _unfreeze(
    callback: Any,
    original: Callable[..., None],
    modules: Any,
    optimizer: Any,
    lr: float | None = None,
    initial_denom_lr: float = 10.0,
    train_bn: bool = True,
) -> None:
    local = optimizer.local_optimizer if isinstance(optimizer, Optimizer) else None
    if local is None:
        original(modules, optimizer, lr, initial_denom_lr, train_bn)
        return
    callback.make_trainable(modules)
    layers = [one for one in callback.filter_params(modules, train_bn) if not isinstance(one, Handle)]
    if new := callback.filter_on_optimizer(local, layers):
        rate = local.param_groups[0]["lr"] / initial_denom_lr if lr is None else float(lr)
        optimizer.add_param_group({"params": new, "lr": rate})
