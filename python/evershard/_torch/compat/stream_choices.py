"""Wraps the functions by which a script selects a stream, because PyTorch cannot list the streams in use."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import ModuleType

import torch
from torch.compiler import is_compiling

_wrapped: set[tuple[object, str]] = set()


def report(module: ModuleType, note: Callable[[], None]) -> None:
    """Calls `note` after each selection. `module` is such as ``torch.cuda``, whose ``stream()`` calls ``set_stream``.

    It cannot see ``with torch.Stream():``, because that class is native.
    """
    # Another library may destroy its stream at any time.
    foreign = getattr(module, "ExternalStream", ())

    def noting(original: Callable[[torch.Stream], object]) -> Callable[[torch.Stream], object]:
        @functools.wraps(original)
        def select(stream: torch.Stream) -> object:
            result = original(stream)
            if not is_compiling() and not isinstance(stream, foreign):
                note()
            return result

        return select

    for owner, name in ((module, "set_stream"), (module.Stream, "__enter__"), (torch.accelerator, "set_stream")):
        if (owner, name) not in _wrapped and owner is not torch.Stream and hasattr(owner, name):
            _wrapped.add((owner, name))
            setattr(owner, name, noting(getattr(owner, name)))
