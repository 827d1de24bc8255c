"""The meeting in which all ranks apply one step to their resident rows. It takes the place of `Ranks.once`.

The ranks first compare their gradients. The first rank then puts the options into effect and opens the step, and tells
the others its hold and its rates. Until it has opened the step, it can still commit for a rank that is late.
"""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

import numpy as np

from evershard._step.first_rank import FirstRank
from evershard._step.follower import Follower
from evershard._torch.ranks.distributed import Ranks

if TYPE_CHECKING:
    from evershard._evershard import TableHandle

_LEAD_NUMBERS = 5


@contextlib.contextmanager
def resident_step(
    ranks: Ranks,
    resident: FirstRank | Follower,
    pushed: Sequence[TableHandle],
    gradients: Sequence[np.ndarray],
    publish: Callable[[], None],
) -> Iterator[None]:
    """The block pushes the `gradients`. Only the first rank calls `publish`."""
    names = [weight.table.name for weight in ranks.weights]
    is_trained = [weight.handle.is_trained for weight in ranks.weights]

    def lead() -> list[int]:
        assert isinstance(resident, FirstRank)
        publish()
        resident.include(pushed)
        rates = resident.rates
        return [*(resident.lead() or [0] * _LEAD_NUMBERS), *(_bits_of(rates.get(name, 0.0)) for name in names)]

    with resident.stepping():
        if not ranks.are_equal(_checksum(gradients, repr((is_trained, [table.name for table in pushed])))):
            raise RuntimeError(
                "the ranks have different gradients for the tables, so their resident rows would differ: change or "
                "clip those gradients alike on all ranks, or pass resident=False"
            )
        numbers = ranks.from_first(lead, _LEAD_NUMBERS + len(names))
        hold, grant = numbers[0], None
        if hold and hold != resident.granted:
            grant = ranks.bytes_of_first(resident.grant() if isinstance(resident, FirstRank) else b"")
            resident.granted = hold
        if isinstance(resident, Follower):
            resident.include(pushed)
            rates = {name: _float_of(bits) for name, bits in zip(names, numbers[_LEAD_NUMBERS:]) if bits}
            resident.follow(numbers[:_LEAD_NUMBERS], grant, rates)
        yield


def _checksum(arrays: Sequence[np.ndarray], text: str) -> int:
    """Sums of words take a small part of the time of a hash."""
    sums = []
    for array in arrays:
        words = array.ravel().view(np.uint32)
        end = len(words) & ~1
        sums += [int(words[:end].view(np.uint64).sum()), *words[end:].tolist()]
    return zlib.crc32(repr((sums, text)).encode())


def _bits_of(rate: float) -> int:
    return int(np.float64(rate).view(np.int64))


def _float_of(bits: int) -> float:
    return float(np.int64(bits).view(np.float64))
