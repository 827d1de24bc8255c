"""Wraps a model's methods during a pipeline, so that the lookups of one call can share a round trip."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any

from torch import nn

from evershard._step.threads import Local
from evershard._torch.compat.private import is_compiling

#: The running calls of wrapped methods, outermost first.
_thread = Local(calls=list)


class Methods:
    """Until `close`, the modules have a wrapper of each method as an attribute. Their classes do not change."""

    def __init__(self, modules: Sequence[nn.Module]):
        self._modules = {id(module): module for module in modules}
        #: The calls that run the loop itself.
        self._enclosing = {id(call): call for call in _thread.calls}
        self._added: list[tuple[dict, str, MethodType]] = []
        for module in modules:
            for name, function in _wrappers_of(type(module)).items():  # type: ignore[arg-type]
                if name not in vars(module):
                    vars(module)[name] = MethodType(function, module)
                    self._added.append((vars(module), name, vars(module)[name]))

    def running_call(self) -> object | None:
        """Identifies this thread's outermost call inside the loop."""
        own = (call for call in _thread.calls if id(call.module) in self._modules)
        return next((call for call in own if id(call) not in self._enclosing), None)

    def close(self) -> None:
        for attributes, name, method in self._added:
            if attributes.get(name) is method:
                del attributes[name]


# With new functions for each loop, torch.compile would compile their callers again.
@functools.lru_cache(256)
def _wrappers_of(kind: type) -> dict[str, Any]:
    """By name, for all methods except special ones and those of PyTorch and this package."""
    wrappers: dict[str, Any] = {}
    for name, base in {key: one for one in reversed(kind.__mro__) for key in vars(one)}.items():
        is_own = base.__module__.partition(".")[0] not in ("torch", "evershard") and not name.startswith("__")
        if is_own and isinstance(vars(base)[name], FunctionType):
            wrappers[name] = functools.wraps(vars(base)[name])(_wrapper(name))
    return wrappers and {**wrappers, "__getstate__": _state_without_wrappers}


def _wrapper(name: str) -> Any:
    def call(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if is_compiling():
            return getattr(type(module), name)(module, *args, **kwargs)
        _thread.calls.append(SimpleNamespace(module=module))
        try:
            return getattr(type(module), name)(module, *args, **kwargs)
        finally:
            _thread.calls.pop()

    # The compiler keeps a limited number of graphs for each piece of code.
    call.__code__ = call.__code__.replace(co_name=name)
    return call


def _state_without_wrappers(module: Any) -> Any:
    """Keeps them out of copies and pickles."""
    state, wrappers = getattr(type(module), "__getstate__", vars)(module), _wrappers_of(module.__class__)
    if not isinstance(state, dict):
        return state
    return {key: one for key, one in state.items() if type(one) is not MethodType or one.__func__ != wrappers.get(key)}
