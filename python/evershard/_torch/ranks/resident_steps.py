"""The meeting in which all ranks apply one step to their resident rows. It takes the place of `Ranks.once`.

The ranks first compare their gradients. The first rank then puts the options into effect and opens the step, and tells
the others its hold and its rates. Until it has opened the step, it can still commit for a rank that is late.
"""

from __future__ import annotations

import pickle
import zlib
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch

from evershard._step.first_rank import FirstRank
from evershard._step.follower import Follower
from evershard._torch.device import Placed, download, matrices
from evershard._torch.ranks.distributed import Ranks
from evershard.arrays import CountedIds
from evershard.table import Table

_LEAD_NUMBERS = 5


class StepGradient(NamedTuple):
    table: Table
    ids: np.ndarray
    rows: np.ndarray | Placed


def step_on_all(
    ranks: Ranks,
    resident: FirstRank | Follower,
    gradients: list[StepGradient],
    publish: Callable[[], None],
    push: Callable[[list[StepGradient]], None],
) -> None:
    """Only the first rank calls `publish`. All then call `push`, with its gradients."""
    names = [weight.table.name for weight in ranks.weights]

    def lead() -> list[int]:
        assert isinstance(resident, FirstRank)
        publish()
        resident.include(pushed)
        rates = resident.rates
        return [*(resident.lead() or [0] * _LEAD_NUMBERS), *(_bits_of(rates.get(name, 0.0)) for name in names)]

    with resident.stepping():
        gradients = _of_first(ranks, gradients)
        pushed = [one.table._in(one.table.cluster, one.table.cluster._unsettled()) for one in gradients]
        numbers = ranks.from_first(lead, _LEAD_NUMBERS + len(names))
        grant = None
        if (hold := numbers[0]) and hold != resident.granted:
            grant = ranks.bytes_of_first(resident.grant() if isinstance(resident, FirstRank) else b"")
            resident.granted = hold
        if isinstance(resident, Follower):
            resident.include(pushed)
            rates = {name: _float_of(bits) for name, bits in zip(names, numbers[_LEAD_NUMBERS:]) if bits}
            resident.follow(numbers[:_LEAD_NUMBERS], grant, rates)
        push(gradients)


def _of_first(ranks: Ranks, gradients: list[StepGradient]) -> list[StepGradient]:
    """The script may have changed the averaged gradients on some ranks. As in a stepwise run, the first one's count."""
    tables = {weight.table.name: weight.table for weight in ranks.weights}
    settings = zlib.crc32(repr([(one.handle.is_trained, one.table.encoding) for one in ranks.weights]).encode())
    sums = [(one.name, _sum_of(ids), 0 if isinstance(rows, Placed) else _sum_of(rows)) for one, ids, rows in gradients]
    placed = matrices(one.rows for one in gradients if isinstance(one.rows, Placed))
    on_device = [int(one) for one in download([matrix.view(torch.int32).sum() for matrix in placed])] if placed else []
    if ranks.are_equal(zlib.crc32(repr((sums, on_device)).encode(), settings)):
        return gradients
    if not ranks.are_equal(settings):
        raise RuntimeError(
            "the ranks train different tables, or differ in a table's encoding, so their resident rows would differ: "
            "set those alike on all ranks, or pass resident=False"
        )
    own = [(table.name, np.asarray(ids), getattr(ids, "times", None), _on_host(rows)) for table, ids, rows in gradients]
    first = pickle.loads(ranks.bytes_of_first(pickle.dumps(own) if ranks.is_first else b""))
    return [StepGradient(tables[name], _counted(ids, times), rows) for name, ids, times, rows in first]


def _on_host(rows: np.ndarray | Placed) -> np.ndarray:
    return rows.on_host() if isinstance(rows, Placed) else rows


def _counted(ids: np.ndarray, times: np.ndarray | None) -> np.ndarray:
    if times is None:
        return ids
    counted = ids.view(CountedIds)
    counted.times = times
    return counted


def _sum_of(array: np.ndarray) -> int:
    """Of its words, which takes a small part of the time of a hash."""
    words = np.asarray(array).ravel().view(np.uint32)
    end = len(words) & ~1
    return int(words[:end].view(np.uint64).sum()) + sum(words[end:].tolist())


def _bits_of(rate: float) -> int:
    return int(np.float64(rate).view(np.int64))


def _float_of(bits: int) -> float:
    return float(np.int64(bits).view(np.float64))
