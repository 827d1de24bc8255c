"""The parameter that represents a table or dense tensor in ``model.parameters()``.

Autograd and DDP see an empty parameter. Python code sees the weight's shape and values (remote.py), and its
gradient (gradient.py).
"""

from __future__ import annotations

import contextlib
import contextvars
import multiprocessing.context
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from evershard._torch.compat import patches, private
from evershard._torch.device import Placed, download, upload
from evershard._torch.grad.gradient import Gradient, PendingRows, SparseRows
from evershard._torch.grad.remote import MAX_PULL_BYTES, REMEDY, Remote, find, unchanged
from evershard._torch.grad.row_sum import Part, merged
from evershard._torch.tables import Census, Counts, Occurrences, combined

#: While `materialize` copies a model: makes the ordinary parameter that replaces a handle.
materializing: contextvars.ContextVar[Any] = contextvars.ContextVar("materializing", default=None)
_requires_grad = torch.Tensor.requires_grad.__get__  # type: ignore[attr-defined]


class Handle(Remote, nn.Parameter):  # type: ignore[misc]
    """Carries the ``requires_grad``, dtype, device, hooks and gradient of weights on the cluster."""

    source: Any
    #: Whether an optimizer step has used `grad` since it was last added to.
    is_applied = False
    #: Whether it belongs to a model that a spawned process has received, or that release 0.9.0 or older has pickled.
    is_copy = False
    #: The optimizer steps in which it had a gradient.
    steps = 0
    max_bytes = MAX_PULL_BYTES
    #: During ``torch.autograd.grad``: the ids and gradients that would otherwise be delivered.
    captured: list | None = None
    #: That of a dense tensor stays on the host until the script reads `grad`.
    stored_gradient: Any = None
    is_blank = False
    #: The accelerator on which a run trains the table's rows.
    rows_device: torch.device | None = None
    #: Once the script has drawn ids from the table.
    census: Census | None = None
    _grad_view: Gradient | None = None

    def __init__(self, data: torch.Tensor, requires_grad: bool = True):
        patches.first_weight.install()
        #: A plain empty tensor of the same dtype and device.
        self.like = _empty_like(data)
        self.hooks: OrderedDict = OrderedDict()
        self.post_hooks: OrderedDict = OrderedDict()

    @classmethod
    def take_over(cls, weight: nn.Parameter) -> Handle:
        """Turns a parameter into a handle in place, so that references to it stay valid. Its hooks stay too."""
        handle = cls(_empty_like(weight), weight.requires_grad)
        handle.hooks, post_hooks = private.take_hooks(weight)
        handle.post_hooks, weight.grad = post_hooks, None
        if type(weight) is not nn.Parameter:
            return handle
        handle.__dict__ = {**vars(weight), **vars(handle)}
        # This needs a parameter that no graph refers to.
        with contextlib.suppress(RuntimeError):
            torch.utils.swap_tensors(weight, handle)
            return weight
        if weight.is_meta:
            return handle
        handle.post_hooks = post_hooks.copy()
        post_hooks.clear()
        weight.data = handle.like
        weight.__class__ = cls
        vars(weight).update(vars(handle))
        return weight

    @property
    def grad(self) -> torch.Tensor | None:
        """The gradient, in float32 and with the weight's shape."""
        if not isinstance(self.stored_gradient, SparseRows):
            if self.stored_gradient is not None and self.stored_gradient.is_cpu and not self.like.is_cpu:
                self.stored_gradient = _dense(self.stored_gradient.detach().float().numpy(), self.like.device)
            return self.stored_gradient
        if self._grad_view is None:
            self._grad_view = self.stored_gradient.as_tensor()
        return self._grad_view

    @grad.setter
    def grad(self, value: torch.Tensor | None) -> None:
        if value is not None and value is self.grad:
            return
        # A step of only assigned zeros is not pushed: PyTorch's checkpointing creates optimizer state with one.
        self.is_applied = False
        self.is_blank = value is not None and not value.is_sparse and self.stored_gradient is None and not value.any()
        gradient: Any = value
        if value is not None and isinstance(self.stored_gradient, SparseRows):
            gradient = self.stored_gradient.replaced_by(value)
            gradient.occurrences = self.occurrences if any(self.occurrences) else gradient.occurrences
        elif value is not None and self.source.is_table:
            gradient = SparseRows.from_tensor(self.source, value, None)
        self.stored_gradient, self._grad_view = gradient, None

    @grad.deleter
    def grad(self) -> None:
        self.grad = None

    @property
    def is_trained(self) -> bool:
        """``requires_grad``, without the cost of ``__torch_function__``."""
        return private.call_plainly(_requires_grad, (), (self,))

    @property
    def has_shown_gradient(self) -> bool:
        """Whether the `grad` of a table has been read."""
        return self._grad_view is not None

    @property
    def ids(self) -> np.ndarray | None:
        """The distinct ids that have a gradient; None for a dense tensor."""
        return self.stored_gradient.stored()[0] if isinstance(self.stored_gradient, SparseRows) else None

    @property
    def occurrences(self) -> Occurrences:
        """How often the ids of the gradient were looked up. They are discarded with it."""
        return self.stored_gradient.occurrences if isinstance(self.stored_gradient, SparseRows) else Occurrences()

    @occurrences.setter
    def occurrences(self, value: Occurrences) -> None:
        if isinstance(self.stored_gradient, SparseRows):
            self.stored_gradient.occurrences = value

    def add_counts(self, counts: Counts) -> None:
        """Follows `accumulate`, for the gradient of a lookup."""
        if counts:
            local, agreed = self.occurrences
            self.occurrences = Occurrences(combined(local, counts), agreed)

    def set_gradient(self, rows: SparseRows | None) -> None:
        """Replaces `grad` without the checks of an assignment."""
        self.is_applied = self.is_blank = False
        self.stored_gradient, self._grad_view = rows, None

    def fill_missing_gradient(self) -> None:
        """As in PyTorch, a lookup of only padding or of empty bags gives zeros."""
        if self.stored_gradient is None:
            self.set_gradient(SparseRows.zeros(self.source))
            self.is_blank = True

    def set_sum(self, parts: Sequence[Part]) -> None:
        """Replaces `grad` with the sum of one or more gradients. It has all their ids, even if it is zero."""
        self.set_gradient(SparseRows(self.source, *merged(parts)))

    def accumulate(self, ids: np.ndarray | None, rows: Any) -> None:
        """Adds a gradient: an array, or `PendingSums` and a position in them. A `grad` of zeros loses its ids.

        A `Placed` gradient has `carried_part` in it already.
        """
        if isinstance(rows, Placed):
            self.is_applied = self.is_blank = False
            if self.stored_gradient is None:
                return self.set_gradient(SparseRows.on_device(self.source, rows))
            return self.stored_gradient.take(rows)
        self.is_applied = self.is_blank = False
        if isinstance(rows, tuple):
            sums, at = rows
            if ids is not None and self.stored_gradient is None:
                self.stored_gradient = PendingRows(self.source, ids, sums, at)
                return
            if ids is not None:
                self._keep(self.stored_gradient.add_pending(ids, sums, at))
                return
            rows = sums.rows()[at]
        if ids is None:
            earlier = self.stored_gradient
            values = _dense(rows, torch.device("cpu") if earlier is None else earlier.device)
            self.stored_gradient = values if earlier is None else earlier + values
        elif self.stored_gradient is None:
            self.stored_gradient = SparseRows.of(self.source, ids, rows)
        else:
            self._keep(self.stored_gradient.add(ids, rows))

    def carried_part(self) -> SparseRows | None:
        """The gradient that the next backward pass on an accelerator adds to. Only an applied one costs a wait."""
        gradient = self.stored_gradient
        if gradient is None or (gradient.any() if self.is_applied else gradient.may_have_values()):
            return gradient
        gradient.occurrences = Occurrences()
        return None

    def _keep(self, total: SparseRows) -> None:
        if total is not self.stored_gradient:
            self.set_gradient(total)

    def pending(self) -> tuple[np.ndarray | None, np.ndarray] | None:
        """The ids and the gradient that the next step pushes, if any."""
        if self.stored_gradient is None:
            return None
        if isinstance(self.stored_gradient, SparseRows):
            ids, rows = self.stored_gradient.stored()
            return (ids, rows) if len(ids) and (not self.is_applied or rows.any()) else None
        rows = self.stored_gradient.detach().float().cpu().numpy()
        return None if self.is_blank and not rows.any() else (None, rows)

    def pending_placed(self) -> tuple[np.ndarray | None, np.ndarray | Placed] | None:
        """As `pending`, but a gradient that was summed on an accelerator stays there."""
        gradient = self.stored_gradient
        if not isinstance(gradient, SparseRows) or gradient.home is None:
            return self.pending()
        is_pending = len(gradient.ids) and (not self.is_applied or gradient.any())
        placed = gradient.placed(gradient.home) if is_pending else None
        return None if placed is None else (placed.ids, placed)

    def pending_later(self) -> tuple[np.ndarray | None, Any] | None:
        """As `pending`, but rows that may still be being summed are a function that waits for them."""
        gradient = self.stored_gradient
        if isinstance(gradient, PendingRows) and not self.is_applied and gradient.may_push_later():
            return gradient.ids, gradient.sums
        return self.pending()

    def register_hook(self, hook: Callable) -> RemovableHandle:
        """As in PyTorch. The hook runs at the end of the backward pass."""
        return self._register(self.hooks, hook)

    def register_post_accumulate_grad_hook(self, hook: Callable) -> RemovableHandle:
        """As in PyTorch. The hook runs at the end of the backward pass."""
        return self._register(self.post_hooks, hook)

    def _register(self, hooks: OrderedDict, hook: Callable) -> RemovableHandle:
        if not self.requires_grad:
            raise RuntimeError("cannot register a hook on a tensor that doesn't require gradient")
        removable = RemovableHandle(hooks)
        hooks[removable.id] = hook
        return removable

    def run_hooks(self, ids: np.ndarray | None, rows: np.ndarray) -> tuple[np.ndarray | None, np.ndarray]:
        """Passes the gradient of one backward pass through the hooks."""
        if ids is None:
            return None, self._hooked(_dense(rows, self.like.device)).float().cpu().numpy()
        grad = self._hooked(Gradient(SparseRows.of(self.source, ids, rows)))
        return SparseRows.from_tensor(self.source, grad, ids).stored()

    def _hooked(self, grad: torch.Tensor) -> torch.Tensor:
        for hook in list(self.hooks.values()):
            result = hook(grad)
            grad = grad if result is None else result
        return grad

    def follow(self, convert: Any) -> None:
        """Applies the conversion of ``Module.to()``. The handle stays off the meta device."""
        like = _empty_like(convert(self.like))
        if (like.dtype, like.device) != (self.like.dtype, self.like.device):
            self.like, self._grad_view = like, None
            with private.no_dispatch():
                unchanged(torch.Tensor.data.__set__, (self, like))
                # The hidden gradient must have the parameter's dtype.
                unchanged(torch.Tensor.grad.__set__, (self, None))

    @classmethod
    def operate(cls, func: Any, name: str, args: tuple, kwargs: dict) -> Any:
        if func is torch.autograd.grad:
            return _autograd_grad(args, kwargs)
        if name == "backward" and not find(args[:1]):
            return unchanged(func, args, kwargs)
        first = args[0] if args else None
        if isinstance(first, Handle):
            if name in ("requires_grad_", "requires_grad="):
                return unchanged(func, args, kwargs)
            if name == "detach_":
                return first.requires_grad_(False)
            if name == "data=":
                return first._assign(args[1])
            if name == "zeros_like" and not first.source.fits:
                return Gradient(SparseRows.zeros(first.source))
        return super().operate(func, name, args, kwargs)

    def _assign(self, values: torch.Tensor) -> None:
        if isinstance(values, Remote) and values.source is self.source and values.geometry is None:
            return
        if values.shape != self.shape:
            raise RuntimeError(f"the shape of {self.source.name} cannot change: {REMEDY}")
        self.follow(lambda _: values)
        self.detach().copy_(values.detach())

    def __repr__(self) -> str:
        return f"Parameter of shape {self.source.shape}: {self.source.name}"

    def __deepcopy__(self, memo: dict) -> Any:
        self.source.member.before_whole_read(memo)
        make = materializing.get()
        return nn.Parameter(self.source.copy_values(), self.requires_grad) if make is None else make(self)

    def __reduce_ex__(self, protocol: Any) -> Any:
        if is_spawning():
            return _copy, (self.like, self.requires_grad, self.max_bytes)
        return self.__deepcopy__({}).__reduce_ex__(protocol)


def is_spawning() -> bool:
    """Whether ``multiprocessing`` is pickling the arguments of a new process."""
    return multiprocessing.context.get_spawning_popen() is not None


@contextlib.contextmanager
def gradients_on_host(handles: Iterable[Handle]) -> Iterator[None]:
    """Brings the dense gradients that the script has read back from the device with one wait, for `Handle.pending`."""
    found = [(one, one.stored_gradient) for one in handles]
    found = [(one, gradient) for one, gradient in found if type(gradient) is torch.Tensor and not gradient.is_cpu]
    try:
        for (handle, _), copied in zip(found, download([gradient for _, gradient in found])):
            handle.stored_gradient = copied
        yield
    finally:
        for handle, gradient in found:
            handle.stored_gradient = gradient


def _dense(gradient: np.ndarray, device: torch.device) -> torch.Tensor:
    return upload([np.asarray(gradient)], device)[0].clone()


def _empty_like(tensor: torch.Tensor) -> torch.Tensor:
    with torch.inference_mode(False):
        return torch.empty(0, dtype=tensor.dtype, device="cpu" if tensor.is_meta else tensor.device)


def _copy(like: torch.Tensor, requires_grad: bool, max_bytes: int) -> Handle:
    handle = Handle(like, requires_grad)
    handle.is_copy, handle.max_bytes = True, max_bytes
    return handle


def _autograd_grad(args: tuple, kwargs: dict) -> tuple:
    inputs = args[1] if isinstance(args[1], (list, tuple)) else [args[1]]
    handles = find(list(inputs), Handle)
    for handle in handles:
        handle.captured = []
    try:
        results = unchanged(torch.autograd.grad, args, kwargs)
        return tuple(_total(one) if isinstance(one, Handle) else result for one, result in zip(inputs, results))
    finally:
        for handle in handles:
            handle.captured = None


def _total(handle: Handle) -> torch.Tensor | None:
    source, parts = handle.source, handle.captured
    if not parts:
        return None
    if not source.is_table:
        return handle._hooked(torch.stack([grad for _, grad in parts]).sum(0).to(handle.like))
    if not source.fits and not any(grad.requires_grad for _, grad in parts):
        sums = SparseRows.zeros(source)
        for ids, grad in parts:
            sums.add(ids, grad.numpy())
        return handle._hooked(Gradient(sums))
    total = torch.zeros(len(source.span(0, source.shape[0])), source.width, device="cpu")
    for ids, grad in parts:
        total = total.index_add(0, torch.from_numpy(ids.view(np.int64)), grad)
    return handle._hooked(total.to(handle.like))
