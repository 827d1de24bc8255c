"""Runs an operation on a table above ``max_pull_bytes`` a few rows at a time, so that the limit applies to its result.

* An operation that treats each row by itself joins the results of the pieces. Above the limit, it returns a view of a
  `Computed`, whose rows are computed when a later operation reads them, as in ``weight.abs().max()``.
* A reduction across the rows merges the results of the pieces.
* An operation in place writes each piece.
* The servers compute sums, norms and extremes of a table's own rows, and tell whether all are finite.

No result takes a gradient, because that would have a row for every id.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, NoReturn

import numpy as np
import torch

from evershard._torch.grad import row_operations, row_reductions, row_summaries
from evershard._torch.grad.remote import Remote, Source, find, replace, rows_spanned, view_of
from evershard._torch.grad.row_operations import Operation
from evershard._torch.grad.row_summaries import Summary, Values
from evershard.errors import TooLarge

#: A piece of a table fits into a processor's cache. Its scores against many queries may be larger.
_TABLE_VALUES, _RESULT_VALUES = 1 << 20, 1 << 24
#: How many ids one call lets the servers reduce.
_SUMMARY_IDS = 1 << 17
_TESTS_OF_FINITENESS = ("isfinite", "isinf", "isnan", "isneginf", "isposinf")
#: A table, and the rows of it from which a tensor's are computed: the first id, and the distance between ids.
Origin = tuple["InPieces", int, int]


class InPieces(Source):
    """A source whose operations may run in pieces."""

    #: Whether it has `summarize`.
    has_summaries = False

    def summarize(self, ids: np.ndarray, summary: Summary) -> Values | None:
        """As ``summary.of_piece`` of these rows, possibly with more rows to merge. None if they must be read."""
        raise NotImplementedError

    def version(self) -> object:
        """Changes when this process changes the rows."""
        raise NotImplementedError

    def origins(self) -> list[Origin]:
        return [(self, 0, 1)]

    @property
    def widest(self) -> int:
        """The most values that one row takes while it is read."""
        return self.width

    def require_current(self) -> None:
        """Precedes `read_piece`."""

    def read_piece(self, ids: np.ndarray) -> torch.Tensor:
        return self.read(ids, False)

    def in_pieces(self, func: Callable[..., object], name: str, args: tuple, kwargs: dict, in_place: bool) -> object:
        return _operate(func, name, args, kwargs, in_place)


class _Rows(NamedTuple):
    """A remote operand, each of whose slices along `axis` lies in one row of its source."""

    source: InPieces
    axis: int
    first: int
    distance: int
    size: Sequence[int]
    stride: Sequence[int]
    #: Within a row.
    offset: int
    #: Whether the operation gives the same for zeros, so that nothing must be read.
    is_blank: bool = False

    @classmethod
    def of(cls, remote: Remote) -> _Rows | None:
        source, width = remote.source, remote.source.width
        size, stride, offset = remote.geometry or (source.shape, (width, 1), 0)
        extents = [(count - 1) * step for count, step in zip(size, stride)]
        axis = max(range(-len(size), 0), key=extents.__getitem__)
        is_by_rows = stride[axis] % width == 0 and offset % width + sum(extents) - extents[axis] < width
        if not (is_by_rows and isinstance(source, InPieces)):
            return None
        return cls(source, axis, offset // width, stride[axis] // width, size, stride, offset % width)

    @property
    def has_summaries(self) -> bool:
        """Whether it is a matrix of whole rows, with the values that the servers have."""
        source, across = self.source, -3 - self.axis
        is_whole = len(self.size) == 2 and (self.size[across], self.stride[across]) == (source.width, 1)
        return is_whole and source.has_summaries and source.like.dtype == torch.float32

    def ids_at(self, places: np.ndarray) -> np.ndarray:
        return (self.first + self.distance * places).astype(np.uint64)

    def read(self, places: np.ndarray) -> torch.Tensor:
        size, stride = list(self.size), list(self.stride)
        size[self.axis], stride[self.axis] = len(places), self.source.width
        if self.is_blank:
            return self.source.like.new_zeros(size)
        rows = self.source.read_piece(self.ids_at(places)).to(self.source.like).contiguous()
        return rows.as_strided(size, stride, rows.storage_offset() + self.offset)

    def summaries(self, summary: Summary) -> Iterator[Values | None]:
        """Those of the servers, for `_SUMMARY_IDS` rows each."""
        ids = range(self.first, self.first + self.distance * self.size[self.axis], self.distance)
        for start in range(0, len(ids), _SUMMARY_IDS):
            some = ids[start : start + _SUMMARY_IDS]
            yield self.source.summarize(np.arange(some.start, some.stop, some.step).view(np.uint64), summary)

    def origins(self) -> list[Origin]:
        found = self.source.origins()
        return [(table, first + self.first * distance, distance * self.distance) for table, first, distance in found]


class _Call:
    """An operation, with its `large` operands by their ``id()``. It reads any other remote one at once."""

    def __init__(self, func: Callable[..., object], operands: tuple, operation: Operation, large: dict[int, _Rows]):
        self.func, self.operation, self.large = func, operation, large
        #: The arguments and the keywords.
        self._operands = operands
        self.lead = next(iter(large.values()))
        self.count = self.lead.size[self.lead.axis]
        self.max_bytes = min(one.source.max_bytes for one in large.values())
        self.widest = max(one.source.widest for one in large.values())
        #: What takes the place of an operand, by its ``id()``.
        self._copies = {id(one): one.detach().clone() for one in find(operands) if id(one) not in large}

    @property
    def parents(self) -> list[torch.Tensor]:
        return [one for one in find(self._operands, torch.Tensor) if one.requires_grad and torch.is_grad_enabled()]

    def copy_operands(self) -> None:
        """The script may change them before the call runs."""
        for one in find(self._operands, torch.Tensor):
            if not isinstance(one, Remote):
                self._copies[id(one)] = one.detach().clone()

    def pieces(self, result_width: int = 0, rows_min: int = 16, first: int = 0) -> Iterator[np.ndarray]:
        table_width = max(table.width for one in self.large.values() for table, _, _ in one.origins())
        values = min(self.max_bytes // 4, _RESULT_VALUES)
        step = max(min(_TABLE_VALUES // table_width, values // max(self.widest, result_width)), rows_min)
        return (np.arange(start, min(start + step, self.count)) for start in range(first, self.count, step))

    @torch.no_grad()
    def run(self, places: np.ndarray, first: torch.Tensor | None = None) -> object:
        """On these ascending places along the rows. `first` replaces the first argument."""
        made: dict[int, torch.Tensor] = {}

        def piece_of(operand: torch.Tensor) -> torch.Tensor:
            if id(operand) not in made:
                made[id(operand)] = self._piece_of(operand, places)
            return made[id(operand)]

        args, kwargs = self._operands
        own = () if first is None else (first,)
        rest, kwargs = replace((args[len(own) :], kwargs), piece_of, torch.Tensor)
        return self.func(*own, *rest, **kwargs)

    def _piece_of(self, operand: torch.Tensor, places: np.ndarray) -> torch.Tensor:
        if (rows := self.large.get(id(operand))) is not None:
            return rows.read(places)
        local, axis = self._copies.get(id(operand), operand), self.operation.axes.get(id(operand))
        return local if axis is None else local.index_select(axis, torch.from_numpy(places).to(local.device))


class Computed(InPieces):
    """A result above the limit. A row has the values that belong to one row of the operands."""

    alternatives = "a reduction of it, such as sum() or topk(), or a larger convert(max_pull_bytes=...)"

    def __init__(self, call: _Call, axis: int, like: torch.Tensor, width: int):
        self._call, self._axis, self._parents = call, axis, call.parents
        self.shape, self.like, self.max_bytes = (call.count, width), like, call.max_bytes
        self.name = f"a result of {self.origins()[0][0].name}"
        self._version = self.version()
        call.copy_operands()

    @property
    def fits(self) -> bool:
        return False

    @property
    def widest(self) -> int:
        return max(self.width, self._call.widest)

    def version(self) -> object:
        return [table.version() for table, _, _ in self.origins()]

    def origins(self) -> list[Origin]:
        return [origin for one in self._call.large.values() for origin in one.origins()]

    def require_current(self) -> None:
        if self.version() != self._version:
            raise TooLarge(
                f"{self.name} exceeds max_pull_bytes, so it was not stored, and that weight has changed since: reduce "
                "it before the next step or write, or use a larger convert(max_pull_bytes=...)"
            )

    def read_piece(self, ids: np.ndarray) -> torch.Tensor:
        result = self._call.run(ids.astype(np.int64))
        assert isinstance(result, torch.Tensor)
        return result.movedim(self._axis, 0).reshape(len(ids), self.width)

    def read(self, ids: np.ndarray, is_tracked: bool) -> torch.Tensor:
        self.require_current()
        rows = self.read_piece(ids).contiguous()
        return _without_gradient(rows, self._parents) if is_tracked else rows

    def write(self, ids: np.ndarray, rows: torch.Tensor) -> NoReturn:
        raise TooLarge(
            f"{self.name} exceeds max_pull_bytes, so it is not stored, and cannot be changed in place: use an "
            "operation that returns a new tensor, such as masked_fill(), or compute fewer values at once"
        )


class _NoGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx: object, result: torch.Tensor, *parents: torch.Tensor) -> torch.Tensor:
        return result.detach()

    @staticmethod
    def backward(ctx: object, grad: torch.Tensor) -> NoReturn:
        raise TooLarge(
            "backward() has reached an operation on a whole table above max_pull_bytes: index the weight with ids, as "
            "in a sampled softmax, or use weight_decay= for a penalty, or a larger convert(max_pull_bytes=...)"
        )


def _without_gradient(result: torch.Tensor, parents: Sequence[torch.Tensor]) -> torch.Tensor:
    return _NoGradient.apply(result, *parents) if parents and result.is_floating_point() else result


def _is_large(remote: Remote) -> bool:
    source = remote.source
    if source.fits or not source.is_bounded:
        return False
    start, stop = rows_spanned([remote])
    return 4 * (stop - start) * source.width > source.max_bytes and stop - start > 1


def _operate(func: Callable[..., object], name: str, args: tuple, kwargs: dict, in_place: bool) -> object:
    """NotImplemented unless an operand is too large, and the operation can run in pieces."""
    remotes = [one for one in find((args, kwargs)) if _is_large(one)]
    large = {id(one): rows for one in remotes if (rows := _Rows.of(one)) is not None}
    if not remotes or any(id(one) not in large for one in remotes):
        return NotImplemented
    lead = large[id(remotes[0])]
    operation = row_operations.classify(name, args, kwargs, remotes[0], lead.axis)
    if operation is None or any(operation.axes.get(key) != rows.axis for key, rows in large.items()):
        return NotImplemented
    for one in find((args, kwargs), torch.Tensor):
        if (axis := operation.axes.get(id(one))) is not None and one.shape[axis] != lead.size[lead.axis]:
            raise RuntimeError(f"{name}() cannot broadcast the shapes {list(remotes[0].shape)} and {list(one.shape)}")
    for rows in large.values():
        rows.source.require_current()
    call = _Call(func, (args, kwargs), operation, large)
    if lead.has_summaries and remotes[0] is args[0] and not in_place:
        if (summary := row_summaries.summary_of(name, operation, lead.axis)) is not None:
            if not summary.by_row or 4 * call.count <= call.max_bytes:
                return _summarize(call, summary)
        elif name in _TESTS_OF_FINITENESS and _is_finite(call):
            large[id(args[0])] = lead._replace(is_blank=True)
    if lead.axis in operation.dims:
        return NotImplemented if in_place or remotes[0] is not args[0] else _reduce(call, name)
    return _write(call, args[0]) if in_place else _map(call, name)


def _summarize(call: _Call, summary: Summary) -> object:
    rows = call.lead
    sample = call.run(np.arange(2))
    assert isinstance(sample, torch.Tensor)

    def parts() -> Iterator[Values]:
        done = 0
        for part in rows.summaries(summary):
            if part is None:
                break
            yield part
            done += _SUMMARY_IDS
        for places in call.pieces(first=done):
            yield summary.of_piece(rows.source.read_piece(rows.ids_at(places)).numpy())

    shape = list(sample.shape)
    if summary.by_row:
        shape[call.operation.result_axis(rows.axis, sample.dim() < call.operation.rank)] = call.count
    result = torch.from_numpy(summary.result(parts(), call.count, rows.source.width))
    return _like(sample, [result.reshape(shape).to(sample)], call)


def _is_finite(call: _Call) -> bool:
    """Whether the servers say that all values are. Finite values of float32 have a finite sum in float64."""
    # It refuses a read at the wrong moment.
    call.run(np.arange(2))
    return all(part is not None and np.isfinite(part).all() for part in call.lead.summaries(Summary("sum")))


def _map(call: _Call, name: str) -> object:
    sample = call.run(np.arange(min(call.count, 2)))
    parts = _parts_of(sample)
    axis = call.operation.result_axis(call.lead.axis, parts[0].dim() < call.operation.rank)
    shape = list(parts[0].shape)
    width, shape[axis] = math.prod(shape) // shape[axis], call.count
    if sum(math.prod(shape) * one.element_size() for one in parts) > call.max_bytes:
        # A copy must not change with the table.
        return NotImplemented if len(parts) > 1 or name == "clone" else _computed(call, parts[0], shape, axis)
    results = [one.new_empty(shape) for one in parts]
    for places in call.pieces(width):
        for result, part in zip(results, _parts_of(call.run(places))):
            result.narrow(axis, int(places[0]), len(places)).copy_(part)
    return _like(sample, results, call)


def _computed(call: _Call, sample: torch.Tensor, shape: list[int], axis: int) -> torch.Tensor:
    rest = [count for at, count in enumerate(shape) if at != axis % len(shape)]
    source = Computed(call, axis, sample.new_empty(0), math.prod(rest))
    layout = torch.empty(call.count, *rest, device="meta").movedim(0, axis)
    geometry = None if (len(shape), axis) == (2, -2) else (layout.shape, layout.stride(), 0)
    return view_of(source, geometry, _without_gradient(sample.new_empty(0), call.parents))


def _reduce(call: _Call, name: str) -> object:
    axis, k = call.lead.axis, call.operation.options.get("k", 1)
    reduce = row_reductions.reduction(name, call.operation, axis)
    if reduce is None or not isinstance(k, int):
        return NotImplemented
    # It checks the arguments, and has the result's shape and type.
    sample = call.run(np.arange(min(call.count, max(k, 2))))
    with torch.no_grad():
        results = reduce(call.lead.read(places) for places in call.pieces())
    return _like(sample, [one.reshape(like.shape).to(like) for one, like in zip(results, _parts_of(sample))], call)


def _write(call: _Call, target: object) -> object:
    rows = call.large.get(id(target))
    if rows is None or isinstance(rows.source, Computed) or not isinstance(target, torch.Tensor):
        return NotImplemented
    # A piece must not read rows that an earlier one has changed.
    origins = [origin for one in call.large.values() for origin in one.origins() if origin[0] is rows.source]
    if len({origin[1:] for origin in origins}) > 1:
        return NotImplemented
    with torch.no_grad():
        for places in call.pieces(rows.source.width * rows.distance, rows_min=1):
            call.run(places, target.narrow(rows.axis, int(places[0]), len(places)))
    return target


def _parts_of(result: object) -> list[torch.Tensor]:
    return list(result) if isinstance(result, tuple) else [result]


def _like(sample: object, results: list[torch.Tensor], call: _Call) -> object:
    parts = [_without_gradient(one, call.parents) for one in results]
    return type(sample)(parts) if isinstance(sample, tuple) else parts[0]
