"""Recognizes a running call of one of a model's methods. Unlike ``forward``, such a method is not wrapped."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterator
from types import CodeType, FrameType

from torch import nn


def methods_of(model: nn.Module) -> set[CodeType]:
    """Those of the model and its submodules, except for PyTorch's and this package's own."""
    kinds = {kind for module in {type(module) for module in model.modules()} for kind in module.__mro__}
    own = (kind for kind in kinds if kind.__module__.partition(".")[0] not in ("torch", "evershard"))
    return {inspect.unwrap(one).__code__ for kind in own for one in vars(kind).values() if _is_method(one)}


def _is_method(value: object) -> bool:
    return inspect.isfunction(value) and inspect.isfunction(inspect.unwrap(value))


def running(methods: Collection[CodeType]) -> Iterator[FrameType]:
    """This thread's calls of these methods, innermost first."""
    frame = inspect.currentframe() if methods else None
    while frame is not None:
        if frame.f_code in methods:
            yield frame
        frame = frame.f_back
