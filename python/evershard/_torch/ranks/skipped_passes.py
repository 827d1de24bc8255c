"""Lets a rank find out whether the others also end a step without a backward pass.

If they do not, they are waiting for it in a collective, so a second collective cannot ask them. Each rank posts how far
it has come in the store of ``torch.distributed`` instead, under its one key.
"""

from __future__ import annotations

import time
from typing import NamedTuple

import torch.distributed as dist

from evershard._data.open_step import Pass
from evershard._torch.compat import private

#: How long a rank waits for another one that has neither ended the step nor begun a pass.
WAIT_SECONDS = 60.0


class _Post(NamedTuple):
    #: Counted from the start of the loop.
    step: int
    #: The furthest `Pass` that the rank has begun in that step.
    begun: int
    #: 1 if the rank ends the step without a backward pass, otherwise 0.
    has_ended: int


class SkippedPasses:
    """One rank's side, for one loop. A collective must follow its creation, so that no rank reads an earlier post."""

    def __init__(self, group: dist.ProcessGroup, job: str):
        self._rank = dist.get_rank(group)
        self._size = dist.get_world_size(group)
        # This backend has no store.
        has_store = dist.get_backend(group) != "mpi"
        self._store = dist.PrefixStore(f"evershard/skipped/{job}", private.default_store()) if has_store else None
        self._post(_Post(-1, Pass.NONE, 0))
        if self._store is not None:
            # Unlike a write, this waits for the store.
            self._read(self._rank)

    def begin(self, step: int, begun: Pass) -> None:
        """Precedes a pass in which this rank may wait for the others."""
        if (step, begun) > self._own[:2]:
            self._post(_Post(step, begun, 0))

    def skip(self, step: int) -> None:
        """Precedes the tick of a step without a backward pass."""
        self._post(_Post(step, self._own.begun if self._own.step == step else Pass.NONE, 1))

    def have_all_skipped(self) -> bool:
        """Follows `skip`. False once another rank has begun a pass that this one has not, or at the deadline."""
        if self._store is None:
            return False
        own = self._own
        began = time.monotonic()
        awaited = list(range(self._size))
        while True:
            posts = {rank: self._read(rank) for rank in awaited}
            if any(post.step == own.step and post.begun > own.begun for post in posts.values()):
                return False
            awaited = [rank for rank, post in posts.items() if (post.step, post.has_ended) < (own.step, 1)]
            waited = time.monotonic() - began
            if not awaited or waited > WAIT_SECONDS:
                return not awaited
            time.sleep(min(max(waited / 4, 1e-4), 0.1))

    def _post(self, post: _Post) -> None:
        self._own = post
        if self._store is not None:
            self._store.set(str(self._rank), " ".join(str(int(field)) for field in post))

    def _read(self, rank: int) -> _Post:
        assert self._store is not None
        return _Post(*map(int, self._store.get(str(rank)).split()))
