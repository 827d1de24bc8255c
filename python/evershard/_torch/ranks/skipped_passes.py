"""Lets a rank find out whether the others also end a step without a backward pass.

If they do not, they are waiting for it in a collective, so a second collective cannot ask them. Each rank that skips a
pass posts the step in the store of ``torch.distributed`` instead, under its one key.
"""

from __future__ import annotations

import time

import torch.distributed as dist

from evershard._torch.compat import private

#: How long a rank waits for the others to end the step.
WAIT_SECONDS = 60.0


class SkippedPasses:
    """One rank's side, for one loop. A collective must follow its creation, so that no rank reads an earlier post."""

    def __init__(self, group: dist.ProcessGroup, job: str):
        self._rank = dist.get_rank(group)
        self._size = dist.get_world_size(group)
        # This backend has no store.
        has_store = dist.get_backend(group) != "mpi"
        self._store = dist.PrefixStore(f"evershard/skipped/{job}", private.default_store()) if has_store else None
        self.post(-1)
        if self._store is not None:
            # Unlike a write, this waits for the store.
            self._store.get(str(self._rank))

    def post(self, clock: int) -> None:
        """Precedes the tick of a step without a backward pass."""
        if self._store is not None:
            self._store.set(str(self._rank), str(clock))

    def have_all_skipped(self, clock: int) -> bool:
        """Waits until all ranks have posted this step. Returns False at the deadline."""
        if self._store is None:
            return False
        began = time.monotonic()
        for rank in range(self._size):
            while int(self._store.get(str(rank))) < clock:
                waited = time.monotonic() - began
                if waited > WAIT_SECONDS:
                    return False
                time.sleep(min(max(waited / 4, 1e-4), 0.1))
        return True
