"""Keeps the gradients of an empty batch finite.

The mean loss of no samples is NaN. Most gradients are sums over no samples and so are zero, but whatever scales the
mean gets NaN, which DDP would spread to all ranks. Autograd has no hook at the start of a pass, so
``torch.autograd.backward`` is wrapped once a process iterates over leased data.
"""

from __future__ import annotations

import weakref
from collections import Counter
from typing import Any

import torch

from evershard._data.open_step import OpenStep, Pass
from evershard._step.threads import Local
from evershard._torch.compat import patches
from evershard._torch.grad.backward import announce

_thread = Local(steps=weakref.WeakSet, counts=Counter)


def guard(step: OpenStep) -> None:
    """Guards the backward passes in which this thread trains the worker's empty batches."""
    _thread.steps.add(step)
    patches.wrap("backward", _backward)


def passes() -> int:
    """Grows with each backward pass of this thread."""
    return int(_thread.counts["passes"])


def begin_pass(begun: Pass) -> None:
    """Tells the workers that this thread trains."""
    for step in _thread.steps:
        step.begin_pass(begun)


def _backward(original: Any, tensors: Any, *args: Any, **kwargs: Any) -> Any:
    announce()
    _thread.counts["passes"] += 1
    begin_pass(Pass.BACKWARD)
    padded = [step.current for step in _thread.steps if step.current is not None and step.current.is_padded]
    if not padded:
        return original(tensors, *args, **kwargs)
    tensors = [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
    roots = [root for root in tensors if isinstance(root, torch.Tensor)]
    # In a step that also has samples, an overflow of a finite loss must still reach GradScaler.
    if padded[0].samples:
        roots = [root for root in roots if not root.isfinite().all()]
    hooks = [node.register_hook(_finite) for node in _nodes(roots) if node.next_functions]
    try:
        return original(tensors, *args, **kwargs)
    finally:
        for hook in hooks:
            hook.remove()


def _nodes(roots: list[torch.Tensor]) -> set[Any]:
    found: set[Any] = set()
    rest = [root.grad_fn for root in roots]
    while rest:
        node = rest.pop()
        if node is not None and node not in found:
            found.add(node)
            rest += [following for following, _ in node.next_functions]
    return found


def _finite(grads: tuple, _: Any) -> tuple:
    def is_plain(grad: Any) -> bool:
        return type(grad) is torch.Tensor and grad.layout == torch.strided and grad.is_floating_point()

    return tuple(grad.nan_to_num(0, 0, 0) if is_plain(grad) else grad for grad in grads)
