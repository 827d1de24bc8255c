"""Splits the gradients of many tables by the rank that owns each row, and sums what a rank receives.

Tables of one dim are handled together, so the work in Python does not grow with tables times ranks.
"""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace

import numpy as np

from evershard._evershard import Lookups
from evershard._torch.occurrences import Counts
from evershard._torch.share import owners

#: A table's position among those of its dim, ids, and their rows.
Part = tuple[int, np.ndarray, np.ndarray]
#: A record is a row of 32-bit words: two for the id, one for the table, then the gradient.
HEAD = 3
#: The columns of `Sums.statistics`. The last is the sum of another power of the absolute values.
COUNT, MIN, MAX, ABSOLUTE, SQUARES, POWERS = range(6)


def pack(parts: Sequence[Part], dim: int) -> np.ndarray:
    """The parts as records, in order."""
    records = np.empty((sum(len(ids) for _, ids, _ in parts), HEAD + dim), np.float32)
    if parts:
        tables, ids, rows = zip(*parts)
        words = records.view(np.uint32)
        words[:, :2] = np.concatenate(ids).view(np.uint32).reshape(-1, 2)
        words[:, 2] = np.repeat(tables, [len(one) for one in ids])
        np.concatenate(rows, out=records[:, HEAD:])
    return records


def pack_counts(counts: Sequence[Counts]) -> np.ndarray:
    """The counts of each table as records of dim 1, whose value has the bits of an integer."""
    parts = [(at, pairs) for at, one in enumerate(counts) for pairs in one]
    return pack([(at, pairs[:, 0], pairs[:, 1:].astype(np.uint32).view(np.float32)) for at, pairs in parts], 1)


def unpack_counts(received: Sequence[np.ndarray]) -> dict[int, Counts]:
    """The inverse of `pack_counts` for the records of all ranks, by table."""
    records = np.concatenate(received).reshape(-1, HEAD + 1)
    if not len(records):
        return {}
    words = records.view(np.uint32)
    order = np.argsort(words[:, 2], kind="stable")
    tables, starts = np.unique(words[order, 2], return_index=True)
    pairs = np.stack([_ids(records)[order], words[order, HEAD]], 1)
    return {table: (part,) for table, part in zip(tables.tolist(), np.split(pairs, starts[1:]))}


def split(records: np.ndarray, ranks: int) -> list[np.ndarray]:
    """The records that each rank owns, in their order."""
    owner = owners(_ids(records), ranks)
    ordered = records.take(np.argsort(owner, kind="stable"), 0)
    ends = np.cumsum(np.bincount(owner, minlength=ranks)).tolist()
    return [ordered[start:end] for start, end in zip([0, *ends], ends)]


class Sums:
    """The mean of the ranks' gradients for the ids that one rank owns.

    The arithmetic is that of `Ranks.average`: a rank's gradients are added to the earlier mean, the result is divided
    by the number of ranks, and these quotients are summed in rank order.

    Args:
        received: the records from each rank.
        held: those of the earlier mean.
    """

    def __init__(self, received: Sequence[np.ndarray], held: np.ndarray, tables: int):
        records = np.concatenate([held, *received])
        table = records.view(np.uint32)[:, 2]
        order = np.argsort(table.astype(np.min_scalar_type(tables)), kind="stable")
        counts = np.bincount(table, minlength=tables)
        ids, ends = _ids(records)[order], np.cumsum(counts).tolist()
        distinct, inverses = zip(*Lookups.distinct([ids[start:end] for start, end in zip([0, *ends], ends)]))
        #: The distinct ids of each table.
        self.ids = [one.view(np.uint64) for one in distinct]
        #: Where each table's rows start in `rows`. A row of zeros follows them, as `SparseRows` needs.
        self.starts = np.cumsum([0, *(len(one) + 1 for one in distinct)])
        places = np.empty(len(records), np.int64)
        places[order] = np.concatenate(inverses) + np.repeat(self.starts[:-1], counts)
        rows, divisor = records[:, HEAD:], np.float32(len(received))
        if not len(held):
            self.rows = self._sum(places, rows / divisor)
            return
        self.rows, start = np.zeros((self.starts[-1], rows.shape[1]), np.float32), len(held)
        for one in received:
            chosen = np.r_[: len(held), start : start + len(one)]
            self.rows += self._sum(places[chosen], rows[chosen]) / divisor
            start += len(one)

    def _sum(self, places: np.ndarray, rows: np.ndarray) -> np.ndarray:
        count, dim = int(self.starts[-1]), rows.shape[1]
        pooling = SimpleNamespace(inverse=places, bounds=None, is_mean=False, skipped=None, dim=dim, rows=count)
        return Lookups.sum_gradients([(pooling, rows)])[0].reshape(count, dim)

    def statistics(self, order: float) -> np.ndarray:
        """One row for each table. `order` is the exponent of `POWERS`, or 0 for none."""
        flat, dim = self.rows.reshape(-1), self.rows.shape[1]
        result = np.zeros((len(self.ids), POWERS + 1))
        result[:, COUNT] = np.diff(self.starts) - 1
        # Every second segment is a row of zeros.
        bounds = np.stack([self.starts[:-1], self.starts[1:] - 1], 1).reshape(-1) * dim
        result[:, MIN] = np.where(result[:, COUNT], np.minimum.reduceat(flat, bounds)[::2], np.inf)
        result[:, MAX] = np.where(result[:, COUNT], np.maximum.reduceat(flat, bounds)[::2], -np.inf)
        sizes = np.abs(flat, dtype=np.float64)
        result[:, ABSOLUTE] = np.add.reduceat(sizes, bounds[::2])
        if order:
            result[:, POWERS] = np.add.reduceat(sizes**order, bounds[::2])
        result[:, SQUARES] = np.add.reduceat(np.square(sizes, out=sizes), bounds[::2])
        return result


def _ids(records: np.ndarray) -> np.ndarray:
    return np.ascontiguousarray(records.view(np.uint32)[:, :2]).view(np.uint64).reshape(-1)
