"""Tells which ids were forgotten since some rows were read, so that no write of those rows brings one back.

The cluster has a list of records for each table. A *mark* names the beginning of that list which the table obeyed when
the rows were read. Rows without a mark obey no record.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from evershard._evershard import Connection

#: In place of a table's name: the records of all tables.
ANY_TABLE = ""
_MARK_BITS = 53


class Client(Protocol):
    """What this module needs of a `Cluster`."""

    def _unsettled(self) -> Connection: ...


def mark(cluster: Client, table: str) -> int:
    """Precedes a read of the table's rows. 0 if no id was forgotten."""
    records = cluster._unsettled().forgettings(table, 0)
    return _marks(number for number, _, _ in itertools.takewhile(lambda record: record[1], records))[-1]


def since(cluster: Client, table: str, known: object = 0) -> NDArray[np.uint64]:
    """The distinct ids that rows with the mark `known` must not bring back, in ascending order."""
    native = cluster._unsettled()
    numbers = [number for number, _, _ in native.forgettings(table, 0)]
    obeyed = next((count for count, one in enumerate(_marks(numbers)) if one == known), 0)
    data = b"".join(ids for number in numbers[obeyed:] for _, _, ids in native.forgettings(table, number))
    return np.unique(np.frombuffer(data, "<u8"))


def _marks(numbers: Iterable[int]) -> list[int]:
    """That of each beginning of the list, from the empty one."""
    return [total % (1 << _MARK_BITS) for total in itertools.accumulate(numbers, initial=0)]
