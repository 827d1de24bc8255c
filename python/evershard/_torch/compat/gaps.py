"""Watches once what a script runs between two calls, for code that takes a tensor without PyTorch's dispatch."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection
from types import CodeType, FrameType

from evershard._torch.compat import private

#: The compiler reads memory directly, and the others keep tensors or their graphs for later.
_OPAQUE_MODULES = ("torch._dynamo.", "torch._inductor.", "torch.autograd.function", "torch.utils.checkpoint")
#: These wrap the methods of a model. Any other code of this package may read or write rows.
_WRAPPERS = ("evershard._torch.pull.methods", "evershard._step.threads")
_OPAQUE_FUNCTIONS = frozenset(("_to_dlpack", "_make_subclass", "as_subclass"))
#: A stream that waits in a gap would miss work that is queued later.
_STREAM_ORDERS = frozenset(("wait_stream", "wait_event", "record_event", "record"))
_KNOWN_LIBRARIES = frozenset((*sys.stdlib_module_names, "numpy", "torch"))


class Gap:
    """From this thread's next return from one of the `ends` until its next call of one. It uses the profiler's hook."""

    def __init__(self, ends: Collection[CodeType]):
        self._ends = ends
        self._has_begun = False
        #: Whether it has reached its end, and all of its code shows each use of a tensor to that tensor's class.
        self.is_transparent = False
        self._hook: Callable[[FrameType, str, object], None] | None = None
        if sys.getprofile() is None:
            self._hook = self._see
            sys.setprofile(self._hook)

    def close(self) -> None:
        if self._hook is not None and sys.getprofile() is self._hook:
            sys.setprofile(None)
        self._hook = None

    @private.untraced
    def _see(self, frame: FrameType, event: str, function: object) -> None:
        if private.is_under_compile():
            sys.setprofile(None)
        elif not self._has_begun:
            self._has_begun = event == "return" and frame.f_code in self._ends
        elif event == "call" and frame.f_code in self._ends:
            self.is_transparent = True
            self.close()
        elif (event == "call" and _is_opaque_code(frame)) or (event == "c_call" and _is_opaque_function(function)):
            self.close()


def _is_opaque_code(frame: FrameType) -> bool:
    module = str(frame.f_globals.get("__name__"))
    if module.startswith(_OPAQUE_MODULES) or (module.startswith("evershard.") and module not in _WRAPPERS):
        return True
    # This also finds the orders in a branch that was not taken.
    return any(one is not None and not _STREAM_ORDERS.isdisjoint(one.f_code.co_names) for one in (frame, frame.f_back))


def _is_opaque_function(function: object) -> bool:
    name = getattr(function, "__name__", "")
    module = getattr(function, "__module__", None)
    if module is None:
        owner = getattr(function, "__self__", None)
        classes = (*(owner.__mro__ if isinstance(owner, type) else ()), *type(owner).__mro__)
        module = next((one.__module__ for one in reversed(classes) if name in vars(one)), "")
    return name in _OPAQUE_FUNCTIONS or module.partition(".")[0] not in _KNOWN_LIBRARIES
