"""Reduces one number over the ranks, for a caller that cannot know whether the other ranks make the same call.

A collective that one rank calls alone hangs, or corrupts the next one. This goes through the key-value store of
``torch.distributed`` instead, and raises at a deadline.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable
from typing import Any

from evershard._torch.compat import private

#: Seconds. The longer deadline applies to a reduction that all ranks have asked for before.
FIRST_DEADLINE, DEADLINE = 10.0, 30.0


class Poll:
    """One rank's side of the reductions."""

    def __init__(self, rank: int, size: int):
        self._rank, self._size = rank, size
        self._answered: set[tuple] = set()
        #: Equal on all ranks, and unique to this group and backward pass.
        self._prefix = ""
        self._asked: set[str] = set()

    def restart(self, token: int) -> None:
        """Deletes the keys so far. No rank may still wait in `reduce`."""
        for key in self._asked:
            # Some stores cannot delete.
            with contextlib.suppress(RuntimeError):
                for suffix in (self._rank, *(("count", "total") if self._rank == 0 else ())):
                    private.default_store().delete_key(f"{key}/{suffix}")
        self._prefix, self._asked = f"evershard/{token}/", set()

    def reduce(self, subject: str, version: str, kind: Any, part: Any, combine: Callable[[list[Any]], float]) -> float:
        """Combines the parts of all ranks, in rank order. `version` identifies the values that they come from."""
        store, key = private.default_store(), f"{self._prefix}{version}/{kind}"
        if key not in self._asked:
            self._asked.add(key)
            store.set(f"{key}/{self._rank}", json.dumps(part))
            if store.add(f"{key}/count", 1) == self._size:
                parts = [json.loads(store.get(f"{key}/{rank}")) for rank in range(self._size)]
                store.set(f"{key}/total", repr(combine(parts)))
                store.add(f"{key}/count", 1)
        seconds, start = DEADLINE if (subject, kind) in self._answered else FIRST_DEADLINE, time.monotonic()
        # In older versions of PyTorch, a wait() that times out breaks the connection to the store.
        while store.add(f"{key}/count", 0) <= self._size:
            waited = time.monotonic() - start
            if waited > seconds:
                raise RuntimeError(
                    f"this reduction of {subject} needs all ranks under distributed='sharded', and not all asked for "
                    f"it within {seconds:g} s: run the same operations on .grad on every rank"
                )
            time.sleep(min(max(waited / 4, 1e-4), 0.1))
        self._answered.add((subject, kind))
        return float(store.get(f"{key}/total"))
