"""``run.keep(iterator)``: data that outlives an epoch. Its state is the number of items that it has yielded."""

from __future__ import annotations

import random
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch


class ItemCount:
    """Counts as a random generator, so a run records it at the start of each epoch and loop, and at each commit."""

    def __init__(self) -> None:
        #: How many items this process has read, and after how many the next one must come.
        self.read = self.wanted = 0
        self.iterator: Callable[[], KeptIterator | None] = lambda: None


class KeptIterator:
    """Skips the items of earlier starts when the script next reads one."""

    def __init__(self, iterator: Iterator[Any], count: ItemCount, beat: Callable[[], None]):
        self._items, self._count, self._beat = iterator, count, beat
        count.iterator = weakref.ref(self)

    def __iter__(self) -> KeptIterator:
        return self

    def __next__(self) -> Any:
        count = self._count
        if count.read < count.wanted:
            self._skip()
        item = next(self._items)
        count.read = count.wanted = count.read + 1
        return item

    def _skip(self) -> None:
        """The generators have the state that follows these items already."""
        count, states = self._count, (torch.get_rng_state(), np.random.get_state(), random.getstate())
        try:
            while count.read < count.wanted:
                self._beat()
                next(self._items)
                count.read += 1
        finally:
            torch.set_rng_state(states[0])
            np.random.set_state(states[1])
            random.setstate(states[2])
