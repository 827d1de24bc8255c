"""Keeps ``torch.compile`` out of functions, without loading the compiler into a process that does not use it.

``torch._disable_dynamo`` imports the compiler at the first call, which takes a second and 70 MB. A wrapper of the
package's own that avoided this would itself be traced. So PyTorch's wrapper stays, and gets its target from `_Target`.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Generator, Iterator
from types import GeneratorType
from typing import TypeVar, cast

import torch

Function = TypeVar("Function", bound=Callable[..., object])
Item = TypeVar("Item")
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


@eager
def _compiler_switch() -> Callable[[object], object]:
    """It sets what watches this thread's calls. A compiler that traces `iterate` stops here, without a warning."""
    return cast(Callable[[object], object], torch._C._dynamo.eval_frame.set_eval_frame)


@untraced
def is_under_compile() -> bool:
    """Whether ``torch.compile`` watches the calls of this thread. For `untraced` functions."""
    # In PyTorch 2.6, each call of `get_eval_frame_callback` drops a reference to its result, until that is freed.
    set_compiler = torch._C._dynamo.eval_frame.set_eval_frame
    compiler = set_compiler(None)
    set_compiler(compiler)
    return bool(compiler)


def iterate(items: Generator[Item, None, None]) -> Iterator[Item]:
    """As `eager`, for a generator. It adds only a generator's frame to the stack, and keeps no item alive."""
    set_compiler = _compiler_switch()
    waiting: list[Item] = []
    is_closed = False
    while not is_closed:
        compiler = set_compiler(None)
        try:
            waiting.append(next(items))
        except StopIteration:
            return
        finally:
            set_compiler(compiler)
        try:
            yield waiting.pop()
        except GeneratorExit:
            is_closed = True
    compiler = set_compiler(None)
    try:
        items.close()
    finally:
        set_compiler(compiler)


def is_iterating(iterator: object) -> bool:
    """Whether it is a result of `iterate`."""
    return type(iterator) is GeneratorType and iterator.gi_code is iterate.__code__
