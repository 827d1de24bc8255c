"""Tensors whose values are elsewhere: a weight on the cluster, its gradient, and their views.

Every PyTorch operation on them goes through `operate`. Attributes and views need no values, and an indexing
operation needs only its rows. The default for all other operations is to read the rows that the operands
span, run PyTorch's own function on them, and write back those that it changed. pieces.py does that for a
table above the limit. Code that bypasses ``__torch_function__`` reaches ``__torch_dispatch__``, which raises.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from evershard._evershard import Lookups
from evershard._torch.compat import private
from evershard._torch.compat.private import eager
from evershard._torch.device import repeatable
from evershard.errors import TooLarge
from evershard.timing import OPERATIONS, timed

MAX_PULL_BYTES = 256 << 20
REMEDY = (
    "use .clone() for a local copy of the values or evershard.torch.materialize(model) for one of the model, "
    "or keep the module local with convert(exclude=...)"
)


def names(text: str) -> frozenset[str]:
    """A set of operation names."""
    return frozenset(text.split())


_OF_SHAPE = names("shape size dim ndim ndimension numel nelement __len__ stride storage_offset is_contiguous")
_OF_TYPE = names(
    "new new_empty new_full new_ones new_tensor new_zeros element_size get_device is_complex is_conj is_neg "
    "is_floating_point is_inference is_pinned is_shared is_signed result_type"
)
_CASTS = names("to type type_as cpu cuda float double half bfloat16")
_VIEWS = names(
    "T mT t transpose permute view reshape flatten squeeze unsqueeze expand narrow select split chunk unbind "
    "contiguous __getitem__"
)
#: Attributes that depend on the values or the shape. All others are those of the object itself.
_COMPUTED = names("shape ndim nbytes data T mT H mH real imag __cuda_array_interface__")
_REFUSED = names(
    "data_ptr const_data_ptr storage untyped_storage _typed_storage __dlpack__ set_ resize_ resize_as_ as_strided "
    "as_strided_ t_ transpose_ squeeze_ unsqueeze_ swapaxes_ swapdims_ register_hook retain_grad"
)
_ASSIGNMENTS = names("__setitem__ __iadd__ __isub__ __imul__ __idiv__ __itruediv__ __ipow__")
_BY_INDEX = names("index_select index_add_ index_copy_ index_fill_")
_ONLY_READING = names("__getitem__ index_select")
_RANDOM = names("normal_ uniform_ kaiming_uniform_")
_ARRAYS = (torch.Tensor, np.ndarray)
#: Distinct ids, and the position among them of each id of an operation.
_Index = tuple[np.ndarray, np.ndarray]


class Source:
    """The values behind remote tensors, as `rows` rows of `width` values."""

    name: str
    shape: tuple[int, ...]
    #: An empty tensor with the dtype and device that users see.
    like: torch.Tensor
    #: False if the values are one row, whatever their shape.
    is_table = True
    #: False if every 64-bit id is valid, so that `shape` is only nominal.
    is_bounded = True
    max_bytes = MAX_PULL_BYTES
    #: To an operation that exceeds that.
    alternatives = "table.scan(), weight_decay= for a penalty, or a larger convert(max_pull_bytes=...)"

    @property
    def width(self) -> int:
        return self.shape[1] if self.is_table else math.prod(self.shape)

    @property
    def fits(self) -> bool:
        """Whether all values may be read at once."""
        return not self.is_table or (self.is_bounded and 4 * math.prod(self.shape) <= self.max_bytes)

    def span(self, start: int, stop: int) -> np.ndarray:
        """The ids of a range of rows, if it is within the limit."""
        size = 4 * (stop - start) * self.width
        if not self.is_bounded:
            problem, remedy = "it has no num_embeddings", "table.scan()"
        elif self.is_table and size > self.max_bytes:
            problem = f"that takes {size} bytes, and the limit is {self.max_bytes}"
            remedy = self.alternatives
        else:
            return np.arange(start, stop, dtype=np.uint64)
        raise TooLarge(f"cannot use {self.name} whole, because {problem}: index it with ids, or use {remedy}")

    def read(self, ids: np.ndarray, is_tracked: bool) -> torch.Tensor:
        """A new tensor of these distinct rows. If tracked, its gradient goes to the weight."""
        raise NotImplementedError

    def select(self, ids: np.ndarray, inverse: np.ndarray, is_tracked: bool) -> torch.Tensor:
        """As `read`, for an operation that indexes by ``ids[inverse]``."""
        return self.read(ids, is_tracked)

    def write(self, ids: np.ndarray, rows: torch.Tensor) -> None:
        """Replaces these distinct rows."""
        raise NotImplementedError

    def write_random(self, ids: np.ndarray, rows: torch.Tensor) -> None:
        """As `write`, for values that an initializer has drawn."""
        self.write(ids, rows)

    def write_nothing(self) -> None:
        """In place of `write`, for an operation in place that has changed no value. On another rank it may have."""

    def in_pieces(self, func: Callable[..., object], name: str, args: tuple, kwargs: dict, in_place: bool) -> object:
        """For a source that does not fit: the result of an operation, if it needs only some rows at a time."""
        return NotImplemented


class _Complex(Source):
    """The values of another source, as pairs of a real and an imaginary part."""

    def __init__(self, real: Source):
        self.real, self.name, self.is_table, self.max_bytes = real, real.name, real.is_table, real.max_bytes
        self.shape = (real.shape[0], real.width // 2) if real.is_table else (real.width // 2,)
        self.like = torch.view_as_complex(real.like.new_empty(0, 2))

    def span(self, start: int, stop: int) -> np.ndarray:
        return self.real.span(start, stop)

    def read(self, ids: np.ndarray, is_tracked: bool) -> torch.Tensor:
        return torch.view_as_complex(self.real.read(ids, is_tracked).view(len(ids), self.width, 2))

    def write(self, ids: np.ndarray, rows: torch.Tensor) -> None:
        self.real.write(ids, torch.view_as_real(rows).flatten(1))

    def write_nothing(self) -> None:
        self.real.write_nothing()


class Remote:
    """The part of a tensor subclass that stands for values of `source`."""

    source: Source
    #: The size, stride and offset in the source's values; None for all of them.
    geometry: tuple | None = None

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = name_of(func)
        if name is None:
            return unchanged(func, args, kwargs)
        return _operate(cls, func, name, args, kwargs or {})

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        raise RuntimeError(f"{func} was called from native code on a weight that is on the cluster: {REMEDY}")

    @classmethod
    def operate(cls, func: Any, name: str, args: tuple, kwargs: dict) -> Any:
        """Runs a PyTorch function that has remote operands."""
        first: Any = args[0] if args and isinstance(args[0], Remote) else None
        if name in _OF_TYPE or name in _CASTS:
            result = _without_values(func, name, args, kwargs)
            if result is not NotImplemented:
                return result
        if first is None:
            return _with_values(func, name, args, kwargs)
        if name in _OF_SHAPE:
            return func(_meta(first), *args[1:], **kwargs)
        if name in ("data", "detach"):
            return view_of(first.source, first.geometry, None)
        if name == "share_memory_":
            return first
        if name in _REFUSED:
            raise RuntimeError(f"{name}() is not supported for {first.source.name}: {REMEDY}")
        if name in ("__getitem__", "__setitem__") and _is_one_id(args[1]):
            args = (first, int(args[1]), *args[2:])
        if name == "__setitem__" and first.source.is_bounded and not find(args[1], (*_ARRAYS, list, bool)):
            return _with_values(func, name, (first[args[1]], ..., args[2]), kwargs)
        arrays = (*_ARRAYS, list) if name == "__getitem__" else _ARRAYS
        if name in _VIEWS and first.source.is_bounded and not find((args[1:], kwargs), arrays):
            meta = _meta(first)
            result = func(meta, *args[1:], **kwargs)
            parts = result if isinstance(result, tuple) else (result,)
            base = private.base_of(meta)
            if all(part is meta or (private.base_of(part) is base and part.dtype == meta.dtype) for part in parts):
                return replace(result, lambda part: first if part is meta else _view_like(first, part), torch.Tensor)
        return _with_values(func, name, args, kwargs)


@eager
@timed(OPERATIONS)
def _operate(cls: Any, func: Any, name: str, args: tuple, kwargs: dict) -> Any:
    return cls.operate(func, name, tuple(args), kwargs)


class View(Remote, torch.Tensor):  # type: ignore[misc]
    """Part or all of a source. As in PyTorch, it shows later changes, and writes go through it."""

    @staticmethod
    def __new__(cls: Any, source: Source, geometry: tuple | None = None) -> Any:
        shape, like = source.shape if geometry is None else geometry[0], source.like
        # Native code that reads the memory directly gets NaN, not a null pointer.
        with torch.inference_mode(False):
            view = private.make_subclass(cls, _filler(like.dtype, like.device).expand(shape))
        view.source, view.geometry = source, geometry
        return view

    @classmethod
    def operate(cls, func: Any, name: str, args: tuple, kwargs: dict) -> Any:
        if name in ("requires_grad_", "requires_grad="):
            if (*args[1:], kwargs.get("requires_grad", True))[0] != args[0].requires_grad:
                raise RuntimeError(f"a view of {args[0].source.name} cannot change requires_grad: {REMEDY}")
            return args[0]
        if func in (torch.autograd.grad, torch.autograd.backward) and find((args[1:], kwargs.get("inputs")), View):
            raise RuntimeError("cannot differentiate by a view of a weight on the cluster: pass the weight itself")
        if name == "data=":
            if args[1] is args[0]:
                return None
            raise RuntimeError(f"a view of {args[0].source.name} cannot be rebound: write to it with copy_()")
        return super().operate(func, name, args, kwargs)

    def __deepcopy__(self, memo: Any) -> torch.Tensor:
        return self.detach().clone()

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.detach().clone().__reduce_ex__(protocol)


@functools.cache
def _filler(dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Made on the device, because a copy would wait for it."""
    return torch.full((), math.nan if dtype.is_floating_point or dtype.is_complex else 1, dtype=dtype, device=device)


class _Link(torch.autograd.Function):
    """Gives a view its ``grad_fn``. Operations use the rows instead, so only a custom Function gets here."""

    @staticmethod
    def forward(ctx: Any, parent: torch.Tensor, source: Source, geometry: tuple | None) -> torch.Tensor:
        return View(source, geometry)

    @staticmethod
    def backward(ctx: Any, grad: torch.Tensor) -> None:
        raise RuntimeError(f"a custom autograd function was given a view of a weight on the cluster: {REMEDY}")


def name_of(func: Any) -> str | None:
    """The name of a function or attribute, with ``=`` for an assignment; None if it needs no values."""
    name = getattr(func, "__name__", "")
    if name == "__get__":
        name = getattr(func.__self__, "__name__", "")
        return name if name in _COMPUTED else None
    if name == "__set__":
        name = func.__self__.__name__
        return f"{name}=" if name in ("data", "requires_grad", "real") else None
    return None if name in ("__hash__", "__dir__", *private.WITHOUT_VALUES) else name


def unchanged(func: Any, args: Any, kwargs: Any = None) -> Any:
    """Runs the function on the objects themselves."""
    return private.call_plainly(func, (), tuple(args), kwargs or {})


def replace(value: Any, function: Callable[[Any], Any], kind: Any = Remote) -> Any:
    """Applies the function to each instance of `kind` in nested lists, tuples and dicts."""
    if isinstance(value, kind):
        return function(value)
    if type(value) in (list, tuple):
        return type(value)([replace(part, function, kind) for part in value])
    if type(value) is dict:
        return {key: replace(part, function, kind) for key, part in value.items()}
    return value


def find(value: Any, kind: Any = Remote) -> list[Any]:
    """The instances of `kind` in nested lists, tuples and dicts."""
    found: list[Any] = []
    replace(value, found.append, kind)
    return found


def _without_values(func: Any, name: str, args: tuple, kwargs: dict) -> Any:
    """The result of an operation that needs only a dtype and device, or of a cast that changes nothing."""
    if name in ("new", "new_tensor") and find((args[1:], kwargs)):
        return NotImplemented
    likes, options = replace((args, kwargs), lambda remote: remote.source.like)
    result = func(*likes, **options)
    if name in _OF_TYPE or not isinstance(args[0], Remote) or isinstance(result, str):
        return result
    return args[0] if result is likes[0] else NotImplemented


def _meta(remote: Any) -> torch.Tensor:
    with torch.inference_mode(False):
        whole = torch.empty(remote.source.shape, dtype=remote.source.like.dtype, device="meta")
        return whole.as_strided(*(remote.geometry or (whole.shape, whole.stride(), 0)))


def _is_one_id(index: Any) -> bool:
    return type(index) is torch.Tensor and not index.dim() and index.dtype in (torch.int32, torch.int64)


def view_of(source: Source, geometry: tuple | None, parent: Any) -> Any:
    """It requires a gradient if `parent` does."""
    if parent is not None and parent.requires_grad and torch.is_grad_enabled():
        return _Link.apply(parent, source, geometry)
    return View(source, geometry)


def _view_like(parent: Any, meta: torch.Tensor) -> Any:
    return view_of(parent.source, (meta.shape, meta.stride(), meta.storage_offset()), parent)


def _address(tensor: torch.Tensor) -> int:
    return (tensor.untyped_storage() if hasattr(tensor, "untyped_storage") else tensor.storage()).data_ptr()


def rows_spanned(remotes: list[Any]) -> tuple[int, int]:
    """The range of rows in which these views of one table lie."""
    source = remotes[0].source
    if any(remote.geometry is None for remote in remotes):
        return 0, source.shape[0]
    ends = [
        end // source.width
        for size, stride, offset in (remote.geometry for remote in remotes)
        if all(size)
        for end in (offset, offset + sum((count - 1) * step for count, step in zip(size, stride)))
    ]
    return min(ends, default=0), max(ends, default=-1) + 1


class _Pull:
    """The rows of one source during one operation."""

    def __init__(self, remotes: list[Any], index: _Index | None, may_change: bool):
        self.source: Source = remotes[0].source
        self.is_range = index is None
        self.ids = self._span(remotes) if index is None else index[0]
        self.offset = int(self.ids[0]) * self.source.width if index is None and len(self.ids) else 0
        self.parent = next((one for one in remotes if one.requires_grad), None)
        source, is_tracked = self.source, self.parent is not None
        self.stored = source.read(self.ids, is_tracked) if index is None else source.select(*index, is_tracked)
        self.values = self.stored.to(self.source.like)
        self.before = self.values.detach().clone() if may_change else None

    def _span(self, remotes: list[Any]) -> np.ndarray:
        if not self.source.is_table:
            return self.source.span(0, 1)
        return self.source.span(*rows_spanned(remotes))

    def operand(self, remote: Any) -> torch.Tensor:
        values = self.values if remote.requires_grad else self.values.detach()
        if remote.geometry is None:
            return values if self.source.is_table else values.view(self.source.shape)
        size, stride, offset = remote.geometry
        return values.as_strided(size, stride, offset - self.offset if all(size) else 0)

    def write_back(self, is_random: bool, is_target: bool) -> None:
        if self.before is None:
            return
        values = self.values.detach()
        # An id without a row may read as zeros, and still get a row of zeros.
        writes_all = is_target and not self.source.is_bounded
        changed = np.full(len(self.ids), writes_all)
        if writes_all or not torch.equal(values, self.before):
            differs = _differences(values, self.before)
            changed |= differs.numpy().any(1) if differs.is_cpu else differs.any(1).cpu().numpy()
            if values.dtype != self.stored.dtype:
                # Values that did not change keep the precision that a narrow dtype hides.
                values = torch.where(differs.to(self.stored.device), values.to(self.stored), self.stored.detach())
        if changed.any():
            rows = values.to(self.stored)
            write = self.source.write_random if is_random else self.source.write
            write(self.ids[changed], rows if changed.all() else rows[torch.from_numpy(changed)])
        elif is_target:
            self.source.write_nothing()

    def as_view(self, result: torch.Tensor) -> torch.Tensor:
        """Turns a result that shares memory with the rows into a view of the source."""
        if isinstance(result, Remote) or result.layout != torch.strided or not (self.is_range and result.numel()):
            return result
        if _address(result) != _address(self.values):
            return result
        if result.is_conj():
            return result.resolve_conj()
        source, offset = self.source, self.offset
        if isinstance(source, _Complex) and not result.is_complex():
            source, offset = source.real, 2 * offset
        elif result.is_complex() and not self.values.is_complex() and source.width % 2 == 0:
            source, offset = _Complex(source), offset // 2
        if result.dtype != source.like.dtype:
            raise RuntimeError(f"{self.source.name} cannot be viewed as another dtype: {REMEDY}")
        geometry = (result.shape, result.stride(), result.storage_offset() + offset)
        return view_of(source, geometry, self.parent if result.requires_grad else None)


def _differences(values: torch.Tensor, before: torch.Tensor) -> torch.Tensor:
    """A NaN that stays is none. NumPy compares several times faster than PyTorch."""
    if not (values.is_cpu and values.dtype is torch.float32):
        return (values != before) & ~(values.isnan() & before.isnan())
    new = values.numpy()
    old = before.numpy()
    return torch.from_numpy((new != old) & ~(np.isnan(new) & np.isnan(old)))


def _with_values(func: Any, name: str, args: tuple, kwargs: dict) -> Any:
    remotes = list({id(remote): remote for remote in find((args, kwargs))}.values())
    if not remotes:
        raise RuntimeError(f"{name}() was given a weight on the cluster inside an unknown container: {REMEDY}")
    in_place = name in _ASSIGNMENTS or (name.endswith("_") and not name.endswith("__"))
    if in_place and torch.is_grad_enabled() and any(target.requires_grad for target in find(args[:1])):
        raise RuntimeError("a leaf Variable that requires grad is being used in an in-place operation")
    table, index, args, kwargs = _narrowed(name, args, kwargs)
    large = next((remote.source for remote in remotes if table is None and not remote.source.fits), None)
    if large is not None and (result := large.in_pieces(func, name, args, kwargs, in_place)) is not NotImplemented:
        return None if name == "__setitem__" else result
    by_source: dict[int, list[Any]] = {}
    for remote in remotes:
        by_source.setdefault(id(remote.source), []).append(remote)
    targets = {id(target.source) for target in find((args[:1] if in_place else (), kwargs.get("out")))}
    may_change = name not in _ONLY_READING or bool(targets)
    pulls = {key: _Pull(group, index if group[0] is table else None, may_change) for key, group in by_source.items()}
    operands = {id(remote): pulls[id(remote.source)].operand(remote) for remote in remotes}
    args, kwargs = replace((args, kwargs), lambda remote: operands[id(remote)])
    result = (func if table is None else repeatable.REPLACEMENTS.get(func, func))(*args, **kwargs)
    for key, pull in pulls.items():
        pull.write_back(name in _RANDOM, key in targets)
    if isinstance(result, np.ndarray):
        # A write to the array would not reach the source.
        result.flags.writeable = result.flags.owndata
    originals = {id(operands[id(remote)]): remote for remote in remotes}
    result = replace(result, lambda tensor: originals.get(id(tensor), tensor), torch.Tensor)
    for pull in pulls.values():
        result = replace(result, pull.as_view, torch.Tensor)
    return result


def _narrowed(name: str, args: tuple, kwargs: dict) -> tuple[Any, _Index | None, tuple, dict]:
    """For an operation that selects rows by id: the table, its index, and arguments for the distinct rows."""
    whole = (None, None, args, kwargs)
    if name in ("__getitem__", "__setitem__"):
        table, at = args[0], 1
    elif name in _BY_INDEX and len(args) > 2 and args[1] in (0, -2):
        table, at = args[0], 2
    elif name in ("embedding", "embedding_bag") and len(args) == 2 and "padding_idx" in kwargs:
        table, at = args[1], 0
    else:
        return whole
    if not isinstance(table, Remote) or table.geometry is not None or not table.source.is_table:
        return whole
    source, given = table.source, args[at]
    index = given[0] if isinstance(given, tuple) and given else given
    if sum(remote.source is source for remote in find((args, kwargs))) > 1 or isinstance(index, Remote):
        return whole
    if not isinstance(index, (torch.Tensor, np.ndarray, list)):
        return whole
    ids = index.cpu().numpy() if isinstance(index, torch.Tensor) else np.asarray(index)
    # One id gives a view, and a nested list may mean a tuple.
    if ids.dtype.kind != "i" or (ids.ndim != 1 and isinstance(index, list)) or (not ids.ndim and at == 1):
        return whole
    ids, count = ids.astype(np.int64), source.shape[0]
    if source.is_bounded:
        ids = np.where(ids < 0, ids + count, ids) if at == 1 else ids
        if ids.size and (ids.min() < 0 or ids.max() >= count):
            raise IndexError(f"index out of range for the {count} rows of {source.name}")
    ((distinct, inverse),) = Lookups.distinct([ids.reshape(-1).view(np.uint64)])
    places = torch.from_numpy(inverse.reshape(ids.shape)).to(source.like.device)
    if isinstance(index, torch.Tensor) and index.dtype == torch.int32:
        places = places.int()
    if kwargs.get("padding_idx") is not None:
        padding = int(kwargs["padding_idx"]) + (count if kwargs["padding_idx"] < 0 else 0)
        kwargs = {**kwargs, "padding_idx": next(iter(np.flatnonzero(distinct == padding).tolist()), None)}
    narrowed = (places, *given[1:]) if isinstance(given, tuple) else places
    return table, (distinct.view(np.uint64), inverse.reshape(-1)), (*args[:at], narrowed, *args[at + 1 :]), kwargs
