"""Lets a tick *borrow* the large tensors in host memory, instead of copying them.

They rarely change before the next ``optimizer.step()``, so until then a commit can still copy them. The kernel says
whether anything has written to them meanwhile (pages.py). Where it cannot, nothing is borrowed.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch

from evershard._local_state import pages

#: The address and size of a tensor's bytes.
Place = tuple[int, int]


class Loans:
    """Those of the last tick. Any thread may call `are_intact`."""

    def __init__(self) -> None:
        #: Counts the calls of `take` and `end`.
        self.number = 0
        #: The tensors keep the guarded memory allocated.
        self._lent: dict[Place, tuple[torch.Tensor, pages.Guard]] = {}
        #: These have no guard, or the script has written to them before a step, as a forward pass does to buffers.
        self._refused: set[Place] = set()
        self._is_open = False

    def take(self, tensors: Mapping[Place, torch.Tensor]) -> set[Place]:
        """Watches as many of these tensors as it can, from now on, and returns their places."""
        self.end()
        self.number += 1
        if not (tensors or self._lent) or (kernel := pages.of_process()) is None:
            return set()
        self._refused &= tensors.keys()
        lent = {}
        for place, (_, guard) in self._lent.items():
            if place in tensors and place not in self._refused and kernel.renew(guard):
                lent[place] = (tensors[place], guard)
            else:
                kernel.release(guard)
        new = [place for place in tensors.keys() - lent.keys() - self._refused if pages.may_guard(tensors[place])]
        ranges = [range(start, start + size) for start, size in new]
        for addresses in ranges:
            pages.use_huge_pages(addresses)
        for place, found in zip(new, kernel.protect(ranges)):
            if found is None:
                self._refused.add(place)
            else:
                lent[place] = (tensors[place], found)
        self._lent = lent
        self._is_open = bool(lent)
        return set(lent)

    def are_intact(self, number: int) -> bool:
        """Whether nothing has written to the tensors since the `take` of this number."""
        return not self._written() and number == self.number

    def end(self) -> None:
        """The optimizer is about to write to all of them."""
        if not self._is_open or (kernel := pages.of_process()) is None:
            return
        self._is_open = False
        self.number += 1
        self._refused |= self._written()
        for _, guard in self._lent.values():
            kernel.suspend(guard)

    def close(self) -> None:
        self.take({})

    def _written(self) -> set[Place]:
        lent = self._lent
        if not lent or (kernel := pages.of_process()) is None:
            return set()
        intact = kernel.intact(guard for _, guard in lent.values())
        return {place for place, (_, guard) in lent.items() if guard not in intact}
