"""The ``.grad`` of a table under ``distributed="sharded"``, where each rank holds only the rows that it owns.

Elementwise operations run on those rows. The backward pass reduces the common norms and the extremes over all ranks,
and scaling keeps them current, so one rank alone can read them. Other reductions need all ranks (poll.py). Any
other use of the values raises.
"""

from __future__ import annotations

import copy
import functools
import math
import zlib
from typing import Any, NoReturn

import numpy as np
import torch

from evershard._evershard import Records
from evershard._torch.compat.private import FOREACH_NORM, UNSCALE
from evershard._torch.grad.gradient import (
    ELEMENTWISE,
    IN_PLACE,
    NORMS,
    Gradient,
    PendingRows,
    PendingSums,
    SparseRows,
    has_scalar_operands,
    with_host_operands,
)
from evershard._torch.grad.remote import Source, find, names, replace
from evershard._torch.grad.row_sum import RowSum

#: Operations without their underscores and ``foreach`` prefix.
_SCALINGS = names(f"mul rmul imul div idiv truediv itruediv true_divide neg {UNSCALE.strip('_')}")
_CLAMPS = names("clamp clamp_max clamp_min clip")
_COPIES = names("clone float double")
_REDUCTIONS = NORMS | names("all any max min sum mean count_nonzero")
_SUPPORTED = IN_PLACE | ELEMENTWISE | _REDUCTIONS
_EXTREMES = {"max": np.max, "any": np.max, math.inf: np.max, "min": np.min, "all": np.min, -math.inf: np.min}
#: An id's owner adds a rank's later gradients to the mean one by one, which gives the bits of the default mode. Other
#: ranks lack that mean, so they must keep their gradients apart. Above this size they add them, which rounds otherwise.
LATER_BYTES = 1 << 30

#: Results of reductions over the whole gradient, by name or by the order of the norm.
Known = dict[Any, float]


def owners(ids: np.ndarray, ranks: int) -> np.ndarray:
    """The rank that owns each id."""
    return Records.owners(ids, ranks)


class Share(SparseRows):
    """One rank's rows of a gradient. The other attributes are equal on all ranks that ran the same operations.

    Args:
        ranks: the `ShardedRanks` that made it.
        origin: identifies the backward pass and the table.
    """

    def __init__(self, of: Source, ids: np.ndarray, values: torch.Tensor, ranks: Any, origin: int, known: Known):
        super().__init__(of, ids, values)
        self.ranks, self.known = ranks, known
        #: A checksum of the operations since `origin` other than scaling, and the product of the factors.
        self.history, self.scale = origin, 1.0
        #: This rank's gradients of later backward passes, which the ranks have not summed yet.
        self.later = RowSum(LATER_BYTES)

    @property
    def is_zero(self) -> bool:
        """Whether the rows of all ranks are known to be zero."""
        return self.known.get(math.inf) == 0

    def as_tensor(self) -> Gradient:
        return SharedGradient(self)

    def owned(self) -> tuple[np.ndarray, np.ndarray]:
        """This rank's part of what `stored` returns without sharding."""
        values = self.values.float().numpy()
        if not values[-1].any():
            return self.ids, values[:-1]
        ids = self.span(0, self.shape[0])
        ids = ids[owners(ids, self.ranks.size) == self.ranks.rank]
        return ids, self.values[self._places(ids)].float().numpy()

    def add(self, ids: np.ndarray, rows: np.ndarray) -> SparseRows:
        if self.is_zero and not self.later.parts:
            return SparseRows.of(self, ids, rows)
        self.later.add(ids, np.array(rows, np.float32))
        return self

    def add_pending(self, ids: np.ndarray, sums: PendingSums, at: int) -> SparseRows:
        if self.is_zero and not self.later.parts:
            return PendingRows(self._weight, ids, sums, at)
        self.later.add(ids, functools.partial(sums.own_rows, at))
        return self

    def replaced_by(self, tensor: torch.Tensor) -> SparseRows:
        new = SparseRows.from_tensor(self, tensor, self.ids)
        if isinstance(new, Share):
            return new
        ids, rows = new.stored()
        used, is_own = rows.any(1), owners(ids, self.ranks.size) == self.ranks.rank
        history = zlib.crc32(ids[used].tobytes() + rows[used].tobytes(), self.history)
        values = SparseRows.of(self, ids[is_own], rows[is_own]).values
        return Share(self, ids[is_own], values, self.ranks, history, {} if used.any() else _zeros())

    def refuse(self, *_: Any, **__: Any) -> NoReturn:
        """Raises for a use that needs the rows of other ranks."""
        raise RuntimeError(
            f"{self.name} is divided among the ranks, so it supports only norms, other reductions to one number, and "
            "elementwise operations with scalars, and only the Optimizer that made it can push it: "
            "use distributed=True instead of 'sharded' for anything else"
        )

    stored = read = write = refuse

    def reduce(self, kind: Any) -> float:
        """A reduction by its name, or the norm of that order."""
        if kind == "any" and math.inf in self.known:
            return self.known[math.inf] != 0
        if kind not in self.known:
            total = self._poll(kind)
            if isinstance(kind, float) and 0 < abs(kind) < math.inf:
                total = float(torch.tensor(total, dtype=torch.float64, device="cpu") ** (1 / kind))
            self.known = {**self.known, kind: total}
        return self.known[kind]

    def _poll(self, kind: Any) -> float:
        values = self.values.double()
        if kind in ("any", "all", 0):
            values = (values != 0).double()
        elif isinstance(kind, float):
            values = values.abs() ** (1 if math.isinf(kind) else kind)
            if 0 < kind < math.inf and kind not in (1, 2):
                self.ranks.wanted_order = kind
        function: Any = _EXTREMES.get(kind, np.sum)
        own, rest = values[:-1].numpy(), float(function(values[-1].numpy()))
        if function is np.sum and not self.is_bounded and 0 < abs(rest) < math.inf:
            self.span(0, self.shape[0])

        def combine(parts: list[Any]) -> float:
            unused = self.shape[0] - sum(count for count, _ in parts)
            others = [rest * unused if function is np.sum else rest] if unused else []
            return float(function([*(part for count, part in parts if count), *others]))

        with np.errstate(all="ignore"):
            part = [len(own), float(function(own)) if len(own) else 0]
            return float(self.ranks.poll.reduce(self.name, f"{self.history}/{self.scale!r}", kind, part, combine))

    def probe(self) -> torch.Tensor:
        """The extremes and 1. What an operation makes of them shows its effect on the whole gradient."""
        return self.values.new_tensor([self.known.get("min", 0), self.known.get("max", 0), 1])

    def record(self, name: str, operands: tuple, probe: torch.Tensor | None) -> None:
        """Follows an elementwise operation, given its result for `probe` if it scales or clamps."""
        low, high, factor = (math.nan,) * 3 if probe is None else probe.tolist()
        known, peak = self.known, self.known.get(math.inf)
        ends = _ends(low, high) if "min" in known and "max" in known else {}
        if name in _COPIES or (name == "nan_to_num" and peak is not None and math.isfinite(peak)):
            return
        if name in _SCALINGS and probe is not None:
            self.scale *= factor
            overflows = math.isinf(factor) or (ends.get(math.inf) == math.inf and peak != math.inf)
            norms = {p: norm * abs(factor) for p, norm in known.items() if isinstance(p, float) and p > 0}
            self.known = {**norms, **ends} if ends and not overflows else {}
        elif not (name in _CLAMPS and ends and (low, high) == (known["min"], known["max"])):
            scalars = replace(operands, lambda one: one.item(), torch.Tensor)
            self.history = zlib.crc32(f"{name}{scalars}{self.scale:.3g}".encode(), self.history)
            self.known = ends if name in _CLAMPS else _known_after(name, scalars[0], known)


class SharedGradient(Gradient):
    """All of a gradient of which this rank has a `Share`."""

    source: Share

    @classmethod
    def compute(cls, func: Any, name: str, args: tuple, kwargs: dict) -> Any:
        shares = [one.source for one in find(args[:1], SharedGradient)]
        operation = name.removeprefix("_foreach").strip("_")
        if not (shares and name in _SUPPORTED and has_scalar_operands(args, kwargs)):
            return super().compute(func, name, args, kwargs)
        for share in shares:
            if operation == "zero":
                share.later = RowSum(LATER_BYTES)
            elif share.later.parts:
                raise RuntimeError(f"{share.name} is incomplete under no_sync(): use it after a pass outside no_sync()")
        if name in _REDUCTIONS:
            return _reduce(func, name, args, kwargs)
        if name == UNSCALE:
            for share in shares:
                share.reduce("min")
                share.reduce("max")
        if name in ELEMENTWISE:
            args, kwargs = with_host_operands(args, kwargs)
            values = func(shares[0].values, *args[1:], **kwargs)
            if values is shares[0].values:
                return args[0]
            shares = [copy.copy(shares[0])]
            shares[0].values, shares[0].later = values, RowSum(LATER_BYTES)
            result = shares[0].as_tensor()
        else:
            result = super().compute(func, name, args, kwargs)
        probes: list[Any] = [None] * len(shares)
        if operation in _SCALINGS | _CLAMPS and not kwargs.get("rounding_mode"):
            probes = _probed(func, args, kwargs)
        for share, probe in zip(shares, probes):
            share.record(operation, (args[1:], kwargs), probe)
        return result


def _probed(func: Any, args: tuple, kwargs: dict) -> list[torch.Tensor]:
    """Applies an operation to each share's probe. For ``GradScaler`` this also reports other ranks' overflows."""
    if isinstance(args[0], SharedGradient):
        return [func(args[0].source.probe(), *args[1:], **kwargs)]
    probes = [one.source.probe() if isinstance(one, SharedGradient) else one.new_zeros(3) for one in args[0]]
    func(probes, *args[1:], **kwargs)
    return [probe for probe, one in zip(probes, args[0]) if isinstance(one, SharedGradient)]


def _reduce(func: Any, name: str, args: tuple, kwargs: dict) -> Any:
    if name == FOREACH_NORM:
        return tuple(torch.linalg.vector_norm(one, *args[1:2], **kwargs) for one in args[0])
    share, kind = args[0].source, {"mean": "sum", "count_nonzero": 0.0}.get(name, name)
    options = {key for key, value in kwargs.items() if value is not None} - {"p", "ord", "keepdim", "dtype"}
    if options or len(args) > 1 + (name in NORMS) or not (kwargs.get("dtype") or torch.float32).is_floating_point:
        share.refuse()
    if name in NORMS:
        order = (*args[1:], kwargs.get("p", kwargs.get("ord", 2)))[0]
        if order == "nuc":
            share.refuse()
        kind = 2.0 if order in (None, "fro") else float(order)
    if name == "mean" and not share.is_bounded:
        share.span(0, share.shape[0])
    total = share.reduce(kind) / (math.prod(share.shape) if name == "mean" else 1)
    # PyTorch's own result has the right dtype, device and shape.
    like = func(share.values[-1:], *args[1:], **kwargs)
    return share.reported(like.copy_(torch.tensor(total, dtype=torch.float64, device="cpu")))


def _ends(one: float, other: float) -> Known:
    if math.isnan(one) or math.isnan(other):
        return dict.fromkeys(("min", "max", math.inf), math.nan)
    return {"min": min(one, other), "max": max(one, other), math.inf: max(abs(one), abs(other))}


def _zeros() -> Known:
    return dict.fromkeys(("min", "max", "sum", 1.0, 2.0, math.inf), 0.0)


def _known_after(name: str, scalars: tuple, known: Known) -> Known:
    """What follows from `known` for the usual ways to write a norm or an overflow check."""
    peak = known.get(math.inf)
    if name == "zero":
        return _zeros()
    if name == "abs":
        norms = {p: norm for p, norm in known.items() if isinstance(p, float)}
        return {**norms, **{kind: known[p] for kind, p in (("sum", 1.0), ("max", math.inf)) if p in known}}
    if 2.0 in known and (name == "square" or (name == "pow" and scalars == (2,))):
        return {"sum": known[2.0] * known[2.0]}
    if name == "isfinite" and peak is not None:
        return {"all": math.isfinite(peak)}
    if peak is not None and (name == "isnan" or (name == "isinf" and not math.isnan(peak))):
        return {"any": getattr(math, name)(peak)}
    return {}
