"""Lets ranks wait for a slow one outside a collective, whose timeout would abort them. NCCL's is 10 minutes."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

import torch.distributed as dist

from evershard._step.threads import Thread
from evershard._torch.compat import private

_BEAT_SECONDS = 0.5
#: After this long without a sign of life, or this long in all, the ranks go on to their next collective. That fails
#: if the other rank has died, and otherwise waits for its own timeout.
SILENCE_SECONDS, _WAIT_SECONDS_MAX = 10.0, 24 * 3600.0


@contextlib.contextmanager
def waiting_for_all(token: object, size: int) -> Iterator[None]:
    """The block has no collective. A rank waits at its end until all `size` ranks have left it, unless it raises.

    `token` is equal on these ranks, and new for each block. A collective must follow, because the store may end with
    the first rank's process.
    """
    # This backend has no store.
    if dist.get_backend() == "mpi":
        yield
        return
    store, stopped = dist.PrefixStore(f"evershard/waiting/{token}", private.default_store()), threading.Event()

    def beat() -> None:
        with contextlib.suppress(RuntimeError):
            while not stopped.wait(_BEAT_SECONDS):
                store.add("beats", 1)

    thread = Thread("evershard-beat", beat, stopped.set)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.finish()
        ended = store.add("ended", 1)
    began = heard = time.monotonic()
    beats = 0
    while ended < size and (now := time.monotonic()) - heard < SILENCE_SECONDS and now - began < _WAIT_SECONDS_MAX:
        time.sleep(min(max((now - began) / 4, 1e-3), _BEAT_SECONDS))
        if (count := store.add("beats", 0)) != beats:
            beats, heard = count, now
        ended = store.add("ended", 0)
