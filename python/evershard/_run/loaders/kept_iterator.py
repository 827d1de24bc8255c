"""``run.keep(iterator)``: data that outlives an epoch. Its state is the number of items that it has yielded."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from time import monotonic
from typing import Any

from evershard._run.loaders.replays import Replays, restoring_generators


class ItemCount:
    """Counts as a random generator, so a run records it at the start of each epoch and loop, and at each commit."""

    def __init__(self) -> None:
        #: How many items this process has read, and after how many the next one must come.
        self.read = self.wanted = 0
        self.iterator: Callable[[], KeptIterator | None] = lambda: None


class KeptIterator:
    """Skips the items of earlier starts when the script next reads one."""

    def __init__(self, iterator: Iterator[Any], count: ItemCount, replays: Replays):
        self.source, self._count, self._replays = iterator, count, replays
        self._seconds = 0.0
        count.iterator = weakref.ref(self)

    def __iter__(self) -> KeptIterator:
        return self

    def __next__(self) -> Any:
        count, began = self._count, monotonic()
        if count.read < count.wanted:
            self._skip()
        item = next(self.source)
        count.read = count.wanted = count.read + 1
        self._seconds += monotonic() - began
        self._replays.foresee(self._seconds, "replace the kept iterator by leased data (es.Partitions)")
        return item

    def _skip(self) -> None:
        """The generators have the state that follows these items already."""
        count, first = self._count, self._count.read
        advance = self._replays.begin(count.wanted - first, "items of a kept iterator")
        with restoring_generators():
            while count.read < count.wanted:
                next(self.source)
                count.read += 1
                advance(count.read - first)
