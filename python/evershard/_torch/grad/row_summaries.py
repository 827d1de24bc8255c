"""The reductions of whole rows that follow from a sum, a sum of squares or an extreme, which the servers can compute.

Rows that the servers cannot reduce are pulled and reduced here, also in float64. So the moment of a commit does not
decide the result. The arithmetic is NumPy's, because PyTorch's threads would spin while the servers work.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from evershard._summaries import Statistic
from evershard._torch.grad.row_operations import Operation

_STATISTICS: dict[str, Statistic] = {"sum": "sum", "mean": "sum", "amin": "amin", "amax": "amax"}
_MERGES: dict[Statistic, np.ufunc] = {"amin": np.minimum, "amax": np.maximum}
Values = NDArray[np.float64]


class Summary(NamedTuple):
    """How to compute one operation."""

    statistic: Statistic
    #: Whether the result has a value for each row.
    by_row: bool = False
    #: Whether it has one value for all columns too.
    is_scalar: bool = False
    is_mean: bool = False

    def of_piece(self, rows: NDArray[np.float32]) -> Values:
        """What the servers return for these rows."""
        terms = np.square(rows, dtype=np.float64) if self.statistic == "squares" else rows.astype(np.float64)
        return self._merge(terms, 1) if self.by_row else self._merge(terms, 0)[None]

    def result(self, parts: Iterable[Values], count: int, width: int) -> NDArray[np.float32]:
        """It is flat. `parts` are the summaries of `count` rows, in their order."""
        # PyTorch does not warn of values that are not finite.
        with np.errstate(all="ignore"):
            if self.by_row:
                return np.concatenate([self._finish(part, width) for part in parts])
            kept: list[Values] = []
            for part in parts:
                kept = [self._merge(np.concatenate([*kept, part]), 0)[None]]
            if self.is_scalar:
                return self._finish(self._merge(kept[0], 1), count * width)
            return self._finish(kept[0][0], count)

    def _merge(self, values: Values, axis: int) -> Values:
        return np.asarray(_MERGES.get(self.statistic, np.add).reduce(values, axis))

    def _finish(self, values: Values, terms: int) -> NDArray[np.float32]:
        if self.statistic == "squares":
            values = np.sqrt(values)
        return (values / terms if self.is_mean else values).astype(np.float32)


def summary_of(name: str, operation: Operation, axis: int) -> Summary | None:
    """For an operation on a matrix whose rows lie along `axis`. None if it needs the values themselves."""
    options = operation.options
    statistic = _STATISTICS.get(name)
    if name in ("min", "max") and options.get("dim") is None:
        statistic = _STATISTICS[f"a{name}"]
    elif name in ("norm", "linalg_norm", "linalg_vector_norm"):
        order = options.get("p", options.get("ord"))
        is_of_matrix = name == "linalg_norm" and len(operation.dims) > 1
        statistic = "squares" if order in (None, "fro") or (order == 2 and not is_of_matrix) else None
    if statistic is None or not operation.dims or options.get("dtype") is not None:
        return None
    return Summary(statistic, axis not in operation.dims, len(operation.dims) > 1, name == "mean")
