"""Wraps a model's methods during a pipeline, so that the lookups of one call can share a round trip."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Sequence
from types import FunctionType, MethodType
from typing import Any

from torch import nn
from torch.compiler import is_compiling

from evershard._step.threads import Local

#: The running calls of wrapped methods, outermost first: the id of the module, and a token.
_thread = Local(calls=list)


class Methods:
    """Until `close`, the modules have a wrapper of each method as an attribute. Their classes do not change."""

    def __init__(self, modules: Sequence[nn.Module]):
        # A discarded model that holds its own pipeline must still end it.
        self._modules = weakref.WeakValueDictionary({id(module): module for module in modules})
        #: The calls that run the loop itself.
        self._enclosing = list(_thread.calls)
        self._added = {id(one): _wrappers_of(one.__class__).keys() - vars(one).keys() for one in modules}
        for one in modules:
            vars(one).update({key: MethodType(_wrappers_of(one.__class__)[key], one) for key in self._added[id(one)]})

    def running_call(self) -> object | None:
        """Identifies this thread's outermost call inside the loop."""
        return next((call for call in _thread.calls if call[0] in self._modules and call not in self._enclosing), None)

    def close(self) -> None:
        for key, module in self._modules.items():
            for name in self._added[key]:
                if _is_wrapper(vars(module).get(name)):
                    del vars(module)[name]


# With new functions for each loop, torch.compile would compile their callers again.
@functools.lru_cache(256)
def _wrappers_of(kind: type) -> dict[str, Any]:
    """By name, for all methods except special ones and those of PyTorch and this package."""
    wrappers: dict[str, Any] = {}
    for name, base in {key: one for one in reversed(kind.__mro__) for key in vars(one)}.items():
        is_own = base.__module__.partition(".")[0] not in ("torch", "evershard") and not name.startswith("__")
        if is_own and isinstance(vars(base)[name], FunctionType):
            wrappers[name] = functools.wraps(vars(base)[name])(_wrapper(name))
    wrappers.update({"__getstate__": state_without_wrappers} if wrappers else {})
    for name, wrapper in wrappers.items():
        # A custom `__reduce__` may still pickle one, which stores this name.
        wrapper.__name__ = name
    return wrappers


def _wrapper(name: str) -> Any:
    def call(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if is_compiling():
            return getattr(type(module), name)(module, *args, **kwargs)
        _thread.calls.append((id(module), object()))
        try:
            return getattr(type(module), name)(module, *args, **kwargs)
        finally:
            _thread.calls.pop()

    # The compiler keeps a limited number of graphs for each piece of code.
    call.__code__ = call.__code__.replace(co_name=name)
    return call


def _is_wrapper(value: Any) -> bool:
    return type(value) is MethodType and getattr(value.__func__, "__globals__", None) is globals()


def state_without_wrappers(module: nn.Module) -> Any:
    """Keeps the wrappers out of copies and pickles."""
    state = getattr(type(module), "__getstate__", vars)(module)
    return {key: one for key, one in state.items() if not _is_wrapper(one)} if isinstance(state, dict) else state
