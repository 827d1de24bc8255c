"""Tensors that stand for results which are computed together, when the first of them is needed.

A `Promise` has no memory, so nothing can read a wrong value from it. It turns into its result in place. If native code
refers to it by then, it stays, and passes each operator on to the result.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence

import torch
from torch.autograd.function import FunctionCtx
from torch.overrides import enable_reentrant_dispatch

from evershard._torch.compat import private


class _Outcome:
    def __init__(self, settle: Callable[[], None], source: torch.Tensor, like: torch.Tensor):
        self.settle = settle
        self.source = source
        self.like = like
        self.result: torch.Tensor | None = None
        #: The autograd nodes of `_Link` that still exist.
        self.links: weakref.WeakSet[FunctionCtx] = weakref.WeakSet()

    def linked(self, tensor: torch.Tensor) -> torch.Tensor:
        return _Link.apply([tensor], self, self.source)


class Promise(torch.Tensor):
    _outcome: _Outcome

    @staticmethod
    def of(shape: Sequence[int], like: torch.Tensor, source: torch.Tensor, settle: Callable[[], None]) -> Promise:
        """`settle` calls `keep` or raises. The result has the dtype and device of `like`, and depends on `source`."""
        promise = private.without_memory(Promise, shape, like)
        promise._outcome = _Outcome(settle, source, like)
        return promise._outcome.linked(promise)

    def keep(self, result: torch.Tensor) -> None:
        """Nothing else may use `result` afterwards."""
        outcome = self._outcome
        outcome.result = result
        if private.is_held_natively(self) or private.is_held_natively(result):
            return
        with torch.inference_mode(False):
            private.call_plainly(_drop_node, (), (self,))
        # An ``autograd.Function`` has taken the promise. A pass that reached the result itself would free its graph.
        if outcome.links:
            with torch.enable_grad():
                result = outcome.linked(result.detach())
        else:
            outcome.result = None
        del self._outcome
        private.exchange(self, result)

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        leaves = private.tree_leaves((args, kwargs))
        for one in leaves:
            if type(one) is Promise:
                _result_of(one)
        if Promise not in map(type, leaves):
            return func(*args, **(kwargs or {}))
        if getattr(func, "__name__", "") in _ACCESSES and isinstance(args[0], Promise):
            return func(_result_of(args[0]).detach(), *args[1:], **(kwargs or {}))
        return private.call_plainly(func, (), tuple(args), kwargs or {})

    @classmethod
    def __torch_dispatch__(
        cls,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        if torch.Tag.inplace_view in getattr(func, "tags", ()):
            raise RuntimeError(f"{func} cannot change the shape of this lookup's output: clone it first")
        with enable_reentrant_dispatch():
            args, kwargs = private.tree_map_only(Promise, lambda one: _result_of(one).detach(), (args, kwargs or {}))
        return func(*args, **kwargs)


#: These use the memory without an operator.
_ACCESSES = frozenset(("data_ptr", "untyped_storage", "tolist", "__dlpack__", "__repr__"))


def _drop_node(promise: Promise) -> None:
    if promise.requires_grad:
        promise.detach_()


def _result_of(promise: Promise) -> torch.Tensor:
    outcome = promise._outcome
    if outcome.result is None:
        outcome.settle()
    return outcome.result if type(promise) is Promise else promise


class _Link(torch.autograd.Function):
    """Stands for the node of a result that comes later. A nested pass takes the gradient there."""

    @staticmethod
    def forward(ctx: FunctionCtx, tensor: list[torch.Tensor], outcome: _Outcome, source: torch.Tensor) -> torch.Tensor:
        ctx.outcome = outcome
        outcome.links.add(ctx)
        return tensor.pop()

    @staticmethod
    def backward(ctx: FunctionCtx, grad: torch.Tensor) -> tuple[None, None, torch.Tensor]:
        if ctx.outcome.result.requires_grad:
            torch.autograd.backward(ctx.outcome.result, grad, retain_graph=True, create_graph=torch.is_grad_enabled())
        return None, None, ctx.outcome.like
