"""The ``.grad`` of a table: it has the table's shape, and stores only the rows that were used.

Clipping, ``GradScaler`` and ``zero_grad()`` run on the stored rows, so their cost does not grow with the table.
If a run trains on an accelerator, they are there, and any operation other than scaling, clamping and norms brings them
to the host. Otherwise they are on the host. The gradient reports the model's device, and so do its operations' results.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any

import numpy as np
import torch

from evershard._step.threads import Task
from evershard._torch.compat.contexts import setting
from evershard._torch.compat.private import FOREACH_NORM, UNSCALE, is_dtensor
from evershard._torch.device import Placed, download, matrices
from evershard._torch.grad import row_masks
from evershard._torch.grad.remote import Remote, Source, View, find, names, replace
from evershard._torch.grad.row_sum import Part, RowSum, merged
from evershard._torch.tables import Occurrences
from evershard.timing import OPERATIONS, timed

#: The nominal row count of the gradient of a table that takes any id.
_ANY_ID = 1 << 40
ELEMENTWISE = names(
    "abs add clamp clamp_max clamp_min clip clone div double float isfinite isinf isnan logical_not mul nan_to_num "
    "neg pow sign sqrt square sub true_divide __mul__ __rmul__ __truediv__ __pow__ __invert__"
)
IN_PLACE = names(
    "clamp_ clamp_max_ clamp_min_ clip_ div_ mul_ nan_to_num_ neg_ sign_ true_divide_ zero_ __imul__ __idiv__ "
    "__itruediv__ _foreach_clamp_max_ _foreach_clamp_min_ _foreach_div_ _foreach_mul_ _foreach_zero_ "
    "_amp_foreach_non_finite_check_and_unscale_"
)
NORMS = names("norm linalg_vector_norm _foreach_norm")
#: Those of `IN_PLACE` that keep zeros at zero, and those that do so if their bounds allow it.
_SCALING = names(
    "div_ mul_ neg_ true_divide_ zero_ __imul__ __idiv__ __itruediv__ _foreach_div_ _foreach_mul_ _foreach_zero_ "
    "_amp_foreach_non_finite_check_and_unscale_"
)
_CLAMPING = names("clamp_ clamp_max_ clamp_min_ clip_ _foreach_clamp_max_ _foreach_clamp_min_")
_EXTREMES = names("all any max min")


class SparseRows(Source):
    """Rows by id. `values` has them on the host, with one more row at the end, which stands for all other ids."""

    occurrences = Occurrences()
    #: The accelerator on which they were summed. They return to it for the operations that it can do.
    home: torch.device | None = None
    alternatives = "grad[rows] = 0 or grad * mask[:, None] to mask rows, or a larger convert(max_pull_bytes=...)"

    def __init__(self, of: Source, ids: np.ndarray, values: torch.Tensor):
        self._weight: Source = of._weight if isinstance(of, SparseRows) else of
        #: The ids and values, or the parts that their next use merges.
        self._content: tuple[np.ndarray, torch.Tensor] | RowSum | Placed = (ids, values)

    @property
    def ids(self) -> np.ndarray:
        return self._content.ids if isinstance(self._content, Placed) else self._merged()[0]

    @property
    def values(self) -> torch.Tensor:
        return self._merged()[1]

    @values.setter
    def values(self, values: torch.Tensor) -> None:
        self._content = (self.ids, values)

    def _merged(self) -> tuple[np.ndarray, torch.Tensor]:
        content = self._content
        if isinstance(content, RowSum):
            content = self._content = merged(content.parts)
        elif isinstance(content, Placed):
            content = self._content = merged([(content.ids, content.on_host())])
        return content

    @classmethod
    def on_device(cls, source: Source, rows: Placed) -> SparseRows:
        gradient = cls(source, rows.ids, rows.block.values)
        gradient.take(rows)
        return gradient

    def take(self, rows: Placed) -> None:
        """Replaces the rows."""
        self._content = rows
        self.home = rows.block.values.device

    def placed(self, device: torch.device) -> Placed:
        """Moves the rows there, unless they are on an accelerator."""
        if not isinstance(self._content, Placed):
            self.take(Placed.of(*self.stored(), device))
        assert isinstance(self._content, Placed)
        return self._content

    def may_have_values(self) -> bool:
        """As `any`, without a wait for the device."""
        return not self._content.is_cleared if isinstance(self._content, Placed) else self.any()

    @property
    def name(self) -> str:  # type: ignore[override]
        return f"the gradient of {self._weight.name}"

    @property
    def shape(self) -> tuple[int, ...]:  # type: ignore[override]
        return self._weight.shape if self.is_bounded else (_ANY_ID, self._weight.width)

    @property
    def is_bounded(self) -> bool:  # type: ignore[override]
        return self._weight.is_bounded

    @property
    def max_bytes(self) -> int:  # type: ignore[override]
        return self._weight.max_bytes

    @classmethod
    def of(cls, source: Source, ids: np.ndarray, rows: np.ndarray) -> SparseRows:
        """These rows, and zeros for all other ids."""
        values = np.concatenate([rows, np.zeros((1, rows.shape[1]), np.float32)])
        return cls(source, ids, torch.from_numpy(values))

    @classmethod
    def zeros(cls, source: Source) -> SparseRows:
        """No rows."""
        return cls.of(source, np.empty(0, np.uint64), np.empty((0, source.width), np.float32))

    @classmethod
    def from_tensor(cls, source: Source, tensor: torch.Tensor, keep: np.ndarray | None) -> SparseRows:
        """The rows of a full-size gradient that are not zero, and those in `keep`."""
        if isinstance(tensor, Gradient) and tensor.source.shape == cls.zeros(source).shape:
            return tensor.source
        if tuple(tensor.shape) != source.shape:
            raise RuntimeError(f"the gradient of {source.name} needs the shape {source.shape}, not {tensor.shape}")
        if tensor.is_sparse:
            tensor = tensor.detach().coalesce().cpu()
            if tensor.sparse_dim() == 1:
                return cls.of(source, tensor.indices()[0].numpy().view(np.uint64), tensor.values().float().numpy())
            tensor = tensor.to_dense()
        rows = tensor.detach().to("cpu", torch.float32, copy=isinstance(tensor, Remote)).numpy()
        used = rows.any(1)
        if keep is not None:
            used[keep] = True
        return cls.of(source, np.flatnonzero(used).view(np.uint64), rows[used])

    @property
    def like(self) -> torch.Tensor:  # type: ignore[override]
        dtype = torch.float32 if isinstance(self._content, (RowSum, Placed)) else self.values.dtype
        like = self._weight.like
        return like if like.dtype is dtype else like.new_empty(0, dtype=dtype)

    def stored(self) -> tuple[np.ndarray, np.ndarray]:
        """The distinct ids and their rows, which include every row that is not zero."""
        values = self.values.float().numpy()
        if np.count_nonzero(values[-1]) and len(self.ids) < self.shape[0]:
            ids = self.span(0, self.shape[0])
            return ids, self.read(ids, False).float().numpy()
        return self.ids, values[:-1]

    @property
    def is_sparse(self) -> bool:
        """Whether the rows of all other ids are known to be zero."""
        if isinstance(self._content, Placed):
            return True
        return self.values.dtype is torch.float32 and not np.count_nonzero(self.values.numpy()[-1])

    @property
    def is_on_device(self) -> bool:
        return not self._weight.like.is_cpu

    def any(self) -> bool:
        """Whether a stored value is not zero. This seldom merges the parts, so each backward pass may ask."""
        if isinstance(self._content, RowSum):
            return not self._content.is_zero()
        if isinstance(self._content, Placed):
            return not self._content.is_cleared and bool(self._content.values().any())
        return bool(self.values[0].any() or self.values.any())

    def reported(self, number: torch.Tensor) -> torch.Tensor:
        """The result of a reduction, on the model's device. Filling a tensor there needs no copy."""
        if not self.is_on_device:
            return number
        return torch.full(number.shape, number.item(), dtype=number.dtype, device=self._weight.like.device)

    @timed(OPERATIONS)
    def as_tensor(self) -> Gradient:
        """What ``.grad`` returns."""
        return Gradient(self)

    def with_values(self, values: torch.Tensor) -> Gradient:
        """A new gradient of the same ids."""
        return Gradient(SparseRows(self, self.ids, values))

    def emptied(self) -> Gradient:
        """A new gradient without rows."""
        return Gradient(SparseRows.zeros(self))

    def replaced_by(self, tensor: torch.Tensor) -> SparseRows:
        """The gradient after an assignment to ``.grad``. The present ids stay in the step."""
        return SparseRows.from_tensor(self, tensor, self.ids)

    def add(self, ids: np.ndarray, rows: np.ndarray) -> SparseRows:
        """Accumulates a gradient, and returns the object that holds the sum."""
        # The rows may be autograd's memory, or a small part of a large buffer.
        self._open_sum().add(ids, np.array(rows, np.float32))
        return self

    def add_pending(self, ids: np.ndarray, sums: PendingSums, at: int) -> SparseRows:
        """As `add`, for one of `sums`. Only the next use of the gradient waits for it."""
        self._open_sum().add(ids, functools.partial(sums.own_rows, at))
        return self

    def _open_sum(self) -> RowSum:
        total = self._content
        if not isinstance(total, RowSum):
            total = _sum_of(self.stored())
        # zero_grad(set_to_none=False) leaves rows of zeros, which must not join the next step.
        if total.is_zero():
            total, self.occurrences = RowSum(), Occurrences()
        self._content = total
        return total

    def read(self, ids: np.ndarray, is_tracked: bool) -> torch.Tensor:
        return self.values[self._places(ids)]

    def write(self, ids: np.ndarray, rows: torch.Tensor) -> None:
        union = np.union1d(self.ids, ids)
        self._content = (union, torch.cat([self.read(union, False), self.values[-1:]]))
        self.values[self._places(ids)] = rows

    def _places(self, ids: np.ndarray) -> torch.Tensor:
        places = np.full(len(ids), len(self.ids))
        _, wanted, found = np.intersect1d(ids, self.ids, assume_unique=True, return_indices=True)
        places[wanted] = found
        return torch.from_numpy(places)


def _sum_of(part: Part) -> RowSum:
    total = RowSum()
    total.add(*part)
    return total


class PendingSums:
    """The gradients of one backward pass, while another thread sums them.

    Args:
        sums: None if `rest` has all of them.
        check: whether they are finite; None if their push does not start in the background.
        rest: computes the sums that follow those of the task, in the thread that would otherwise wait.
        are_own: whether each is a new array, and no view of a buffer.
    """

    def __init__(
        self, sums: Task | None, check: Task | None, rest: Callable[[], list[np.ndarray]] = list, are_own: bool = False
    ):
        self._sums, self._check, self._rest = sums, check, rest
        self._are_own = are_own
        self._rows: list[np.ndarray] | None = None

    def rows(self) -> list[np.ndarray]:
        if self._rows is None:
            rest = self._rest()
            self._rows, self._rest = ([] if self._sums is None else self._sums.result()) + rest, list
        return self._rows

    def own_rows(self, at: int) -> np.ndarray:
        """One of `rows`, in memory that holds nothing else."""
        rows = self.rows()[at]
        return rows if self._are_own else np.array(rows, np.float32)

    def passes_check(self) -> bool:
        if self._check is not None and self._check.result():
            self._check = None
        return self._check is None


class PendingRows(SparseRows):
    """One of `PendingSums`. Only a use of its values waits for the sums, and works on a copy."""

    def __init__(self, weight: Source, ids: np.ndarray, of: PendingSums, at: int):
        self._weight, self._ids, self._of, self._at = weight, ids, of, at

    def sums(self) -> np.ndarray:
        return self._of.rows()[self._at]

    @property
    def ids(self) -> np.ndarray:
        return super().ids if "_content" in self.__dict__ else self._ids

    @functools.cached_property
    def _content(self) -> RowSum:  # type: ignore[override]
        return _sum_of((self._ids, self.sums()))

    def may_push_later(self) -> bool:
        """Whether `sums` is still the gradient, and no error of its push is expected."""
        return "_content" not in self.__dict__ and self._of.passes_check()


class Gradient(View):
    """All of a `SparseRows`."""

    source: SparseRows

    @classmethod
    def operate(cls, func: Any, name: str, args: tuple, kwargs: dict) -> Any:
        if name in row_masks.NAMES and not kwargs and (result := _masked(func, name, args)) is not NotImplemented:
            return result
        gradients = find(args[:1]) if name in IN_PLACE or name == FOREACH_NORM else []
        if not (gradients and all(isinstance(one, Gradient) for one in gradients) and _is_mixed(gradients, args)):
            return cls.compute(func, name, args, kwargs)
        if name == FOREACH_NORM:
            return tuple(torch.linalg.vector_norm(one, *args[1:2], **kwargs) for one in args[0])
        if not has_scalar_operands(args, kwargs):
            return cls.compute(func, name, args, kwargs)
        if "foreach" in name:
            # Other tensors stay where they are.
            kinds = [isinstance(one, Gradient) for one in args[0]]
            if not all(kinds):
                func(*_selected(args, kinds, False), **kwargs)
            args = _selected(args, kinds, True)
        if (placed := placed_rows(find(args[:1]))) is not None and _keeps_zeros(name, args, kwargs):
            return _change_on_device(func, name, args, kwargs, placed)
        if name != UNSCALE:
            return cls.compute(func, name, *with_host_operands(args, kwargs))
        # The operation only ever sets its flag, so the flag need not be read.
        has_overflow = torch.zeros(1, device="cpu")
        cls.compute(func, name, *with_host_operands((args[0], has_overflow, *args[2:]), kwargs))
        if has_overflow:
            args[1].fill_(1)
        return None

    @classmethod
    def compute(cls, func: Any, name: str, args: tuple, kwargs: dict) -> Any:
        """As `operate`. An operation in place with scalar operands has only operands on the host."""
        if name in ("data", "detach", "detach_"):
            return args[0]
        if name == "data=" and args[1] is not args[0] and args[1].shape == args[0].shape:
            args[0].copy_(args[1].detach())
            return None
        gradients = find(args[:1])
        if not gradients or not all(isinstance(one, Gradient) for one in gradients):
            return super().operate(func, name, args, kwargs)
        source = gradients[0].source
        if has_scalar_operands(args, kwargs):
            if name in IN_PLACE:
                for one in gradients if name.endswith("zero_") else ():
                    one.source.occurrences = Occurrences()
                func(*replace(args, lambda one: one.source.values), **kwargs)
                return None if "foreach" in name else args[0]
            if name in ELEMENTWISE and not source.fits:
                args, kwargs = with_host_operands(args, kwargs)
                values = func(source.values, *args[1:], **kwargs)
                return args[0] if values is source.values else source.with_values(values)
            if name in _EXTREMES and len(args) == 1 and not kwargs:
                return source.reported(func(source.values[: source.shape[0]]))
            placed = placed_rows(gradients) if _ignores_zeros(name, args, kwargs) and name != FOREACH_NORM else None
            if placed and len(placed[0].ids):
                return func(placed[0].values(), *args[1:], **kwargs)
            if _ignores_zeros(name, args, kwargs) and not any(one.source.values[-1].any() for one in gradients):
                return source.reported(func(*replace(args, lambda one: one.source.values), **kwargs))
        return super().operate(func, name, args, kwargs)


def placed_rows(gradients: Sequence[Gradient]) -> list[Placed] | None:
    """Their rows on the accelerator. None unless all were summed there, and are zero for all other ids."""
    sources = [one.source for one in gradients]
    if not all(one.home is not None and one.is_sparse for one in sources):
        return None
    return [one.placed(one.home) for one in sources if one.home is not None]


def _keeps_zeros(name: str, args: tuple, kwargs: dict) -> bool:
    """Whether an operation in place treats all gradients alike, and leaves the rows of other ids at zero."""
    operands = [*args[1:], *kwargs.values()]
    if any(isinstance(one, (list, tuple)) for one in operands):
        return False
    if name in _SCALING:
        # Dividing the zeros by 0 gives NaN, and so does dividing any stored row.
        return True
    if name not in _CLAMPING or any(isinstance(one, torch.Tensor) for one in operands):
        return False
    zero = torch.zeros(1, device="cpu")
    getattr(zero, name.removeprefix("_foreach_"))(*args[1:], **kwargs)
    return not zero


def _change_on_device(func: Any, name: str, args: tuple, kwargs: dict, placed: list[Placed]) -> Any:
    whole = {id(one): one.full_tensor() for one in find((args[1:], kwargs), torch.Tensor) if is_dtensor(one)}
    rest, kwargs = replace((args[1:], kwargs), lambda one: whole.get(id(one), one), torch.Tensor)
    is_foreach = "foreach" in name
    if changed := matrices(placed):
        func(changed if is_foreach else changed[0], *rest, **kwargs)
    for gradient, rows in zip(find(args[:1]), placed) if name.endswith("zero_") else ():
        gradient.source.occurrences = Occurrences()
        rows.is_cleared = True
    return None if is_foreach else args[0]


def _masked(func: Any, name: str, args: tuple) -> Any:
    """The result of an operation of row_masks.py on a large gradient, or else NotImplemented."""
    if name == "__setitem__" and row_masks.is_written_back(*args):
        return None
    if name == "where" and len(args) == 3 and len(find(args)) == 2:
        args = (*args[:2], 0.0) if _is_empty(args[2]) else (args[0], 0.0, args[2]) if _is_empty(args[1]) else args
    found = find(args)
    # A rank's share is a subclass.
    if len(found) != 1 or type(found[0]) is not Gradient or _is_scaling(name, args):
        return NotImplemented
    source = found[0].source
    is_large = source.is_bounded and not source.fits
    return row_masks.apply(func, name, args, found[0]) if is_large and source.is_sparse else NotImplemented


def _is_empty(grad: Any) -> bool:
    """As the result of ``zeros_like`` is."""
    return type(grad) is Gradient and not len(grad.source.ids) and grad.source.is_sparse


def _is_scaling(name: str, args: tuple) -> bool:
    return (name in IN_PLACE or name in ELEMENTWISE) and isinstance(args[0], Gradient) and has_scalar_operands(args, {})


#: While clipping runs: the scalars of its last operation, and their values on the host by their ids.
_clipping: ContextVar[dict] = ContextVar("clipping")


def reading_scalars_once() -> contextlib.AbstractContextManager[None]:
    """For a block in which the scalar operands do not change."""
    return setting(_clipping, {})


def _read(scalars: list[torch.Tensor]) -> dict[int, torch.Tensor]:
    last = _clipping.get({})
    if list(last.get("values", ())) != list(map(id, scalars)):
        values = download([one.full_tensor() if is_dtensor(one) else one for one in scalars])
        last.update(scalars=scalars, values=dict(zip(map(id, scalars), values)))
    return last["values"]


def with_host_operands(args: tuple, kwargs: dict) -> tuple[tuple, dict]:
    """The arguments of an operation on gradients, which `has_scalar_operands`."""
    scalars = [one for one in find((args[1:], kwargs), torch.Tensor) if not one.is_cpu or is_dtensor(one)]
    if not scalars:
        return args, kwargs
    read = _read(scalars)
    rest, kwargs = replace((args[1:], kwargs), lambda one: read.get(id(one), one), torch.Tensor)
    return (args[0], *rest), kwargs


def _is_mixed(gradients: list[Gradient], args: tuple) -> bool:
    """Whether the stored rows may be unable to join the other operands in one operation."""
    return any(one.source.is_on_device for one in gradients) or any(map(is_dtensor, find(args, torch.Tensor)))


def _selected(args: tuple, kinds: list[bool], wanted: bool) -> tuple:
    """The arguments of a ``foreach`` operation for its tensors of one kind."""
    return tuple(
        [one for one, kind in zip(value, kinds) if kind == wanted] if isinstance(value, (list, tuple)) else value
        for value in args
    )


def has_scalar_operands(args: tuple, kwargs: dict) -> bool:
    """Whether all operands after the first are scalars."""
    return kwargs.get("out") is None and all(map(_is_scalar, find((args[1:], kwargs), torch.Tensor)))


def _is_scalar(tensor: torch.Tensor) -> bool:
    return not isinstance(tensor, Remote) and tensor.numel() == 1 and tensor.dim() < 2 and not tensor.requires_grad


def _ignores_zeros(name: str, args: tuple, kwargs: dict) -> bool:
    """Whether it reduces the whole tensor to a number that rows of zeros do not change."""
    if kwargs.get("dim", kwargs.get("axis")) is not None:
        return False
    if name in NORMS and len(args) <= 2:
        order = (*args[1:], kwargs.get("p", kwargs.get("ord", 2)))[0]
        return order in (None, "fro") or (not isinstance(order, str) and order >= 0)
    return name in ("sum", "count_nonzero") and len(args) == 1
