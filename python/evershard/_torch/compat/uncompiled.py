"""Keeps ``torch.compile`` out of functions, without loading the compiler into a process that does not use it.

``torch._disable_dynamo`` imports the compiler at the first call, which takes a second and 70 MB. A wrapper of the
package's own that avoided this would itself be traced. So PyTorch's wrapper stays, and gets its target from `_Target`.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import TypeVar, cast

import torch

Function = TypeVar("Function", bound=Callable[..., object])
#: The attribute in which PyTorch's wrapper caches what it calls. With another name, it would only import the compiler.
_CACHE = "__dynamo_disable"


class _Target(functools.partial):
    """Calls the disabled function. The compiler skips `__getattr__`, whose frame has no tensors."""

    __wrapped__: Callable[..., object]

    def __getattr__(self, name: str) -> Callable[..., object]:
        if name != _CACHE:
            raise AttributeError(name)
        if "torch._dynamo" not in sys.modules:
            return self.__wrapped__
        setattr(self, name, self.func)
        return self.func


def _disabled(function: Function, is_recursive: bool) -> Function:
    target = functools.update_wrapper(_Target(torch._disable_dynamo(function, is_recursive)), function)
    return cast(Function, functools.update_wrapper(torch._disable_dynamo(target), function))


def eager(function: Function) -> Function:
    """Decorates code that ``torch.compile`` must run as it is."""
    return _disabled(function, True)


def untraced(function: Function) -> Function:
    """As `eager`, but ``torch.compile`` still watches the calls that the function makes."""
    return _disabled(function, False)
