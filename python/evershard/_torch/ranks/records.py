"""Splits the gradients of many tables by the rank that owns each row, and sums what a rank receives.

The work is done in Rust, in one call for all tables of a dim, so the work in Python does not grow with the ranks.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from evershard._evershard import Records
from evershard._torch.tables import Counts

#: A table's position among those of its dim, ids, and their rows.
Part = tuple[int, np.ndarray, np.ndarray]
#: The distinct ids of a table, and their rows followed by a row of zeros, as `SparseRows` needs.
Mean = tuple[np.ndarray, np.ndarray]
#: A record is a row of 32-bit words: two for the id, one for the table, then the gradient.
HEAD = 3
#: The columns of a table's statistics. The last is the sum of another power of the absolute values.
COUNT, MIN, MAX, ABSOLUTE, SQUARES, POWERS = range(6)


def split(groups: Sequence[tuple[int, Sequence[Part]]], tails: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The message to all ranks, and the number of records for each rank (a row) and group (a column).

    A rank gets the records that it owns of each group, which is a dim and its parts, and then its row of `tails`.
    """
    message, counts = Records.split([(dim, _flat(parts)) for dim, parts in groups], tails)
    return message, counts.astype(np.int64).reshape(len(tails), -1)


def average(
    received: np.ndarray, spans: np.ndarray, held: Sequence[Part], shape: tuple[int, int], order: float
) -> tuple[list[Mean], np.ndarray]:
    """The mean of the ranks' gradients for each table, and the tables' statistics, one after another.

    The arithmetic is that of `Ranks.average`: a rank's gradients are added to the earlier mean, the result is divided
    by the number of ranks, and these quotients are summed in rank order.

    Args:
        received: the messages of all ranks.
        spans: where each rank's records of this dim start and end in it.
        held: the earlier mean.
        shape: the number of tables, and their dim.
        order: the exponent of `POWERS`, or 0 for none.
    """
    means, statistics = Records.average(received, spans.tolist(), _flat(held), shape, order)
    return [(ids, rows.reshape(-1, shape[1])) for ids, rows in means], statistics


def count_parts(counts: Sequence[Counts]) -> list[Part]:
    """The counts of each table as rows of dim 1, whose value has the bits of an integer."""
    parts = [(at, pairs) for at, one in enumerate(counts) for pairs in one]
    return [(at, pairs[:, 0], pairs[:, 1].astype(np.uint32).view(np.float32)) for at, pairs in parts]


def unpack_counts(received: np.ndarray, spans: np.ndarray) -> dict[int, Counts]:
    """The inverse of `count_parts` for the records of all ranks, by table."""
    pieces = [received[start:end] for start, end in spans.tolist() if end > start]
    if not pieces:
        return {}
    words = np.concatenate(pieces).view(np.uint32).reshape(-1, HEAD + 1)
    words = words[np.argsort(words[:, 2], kind="stable")]
    tables, starts = np.unique(words[:, 2], return_index=True)
    pairs = np.stack([words.view(np.uint64)[:, 0], words[:, HEAD]], 1)
    return {table: (part,) for table, part in zip(tables.tolist(), np.split(pairs, starts[1:]))}


def _flat(parts: Sequence[Part]) -> list[Part]:
    return [(at, ids.ravel(), rows.astype(np.float32, copy=False).ravel()) for at, ids, rows in parts]
