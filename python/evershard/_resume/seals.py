"""The checksums of a host's copies. A thread computes those of large copies, so a step never waits for one."""

from __future__ import annotations

import threading
import zlib
from typing import Any

import numpy as np

from evershard._step.threads import Lane

#: Takes the place of the seal until it is computed.
PENDING = b"unsealed"
#: A checksum of this much costs less than waking a thread.
_INLINE_BYTES_MAX = 128 << 10
_LOCK_SECONDS = 1.0


def place_after(end: int) -> slice:
    """Aligned, so that a kill cannot leave half a seal."""
    start = end + -end % len(PENDING)
    return slice(start, start + len(PENDING))


def seal_of(*parts: Any) -> bytes:
    total = 0
    for part in parts:
        total = zlib.crc32(part, total)
    return b"crc:" + total.to_bytes(4, "little")


class Sealer:
    """Writes a seal after the first bytes of mapped files."""

    def __init__(self) -> None:
        self._due: dict[int, tuple[np.ndarray, int]] = {}
        self._lock = threading.Lock()
        self._lane = Lane("evershard-checksum")
        self._is_queued = False

    def add(self, mapped: np.ndarray, end: int) -> None:
        if end <= _INLINE_BYTES_MAX:
            mapped.data[place_after(end)] = seal_of(mapped.data[:end])
            return
        self._due[id(mapped)] = mapped, end
        if not self._is_queued:
            self._is_queued = True
            self._lane.submit(self._take_turn)

    def cancel(self, mapped: np.ndarray) -> None:
        """Precedes a write to the file."""
        with self._lock:
            self._due.pop(id(mapped), None)

    def finish(self) -> None:
        """Seals what is due in the calling thread, the newest first."""
        for key, due in reversed(self._due.copy().items()):
            mapped, end = due
            seal = seal_of(mapped.data[:end]) if self._due.get(key) is due else None
            # A signal may have stopped the main thread inside `cancel`.
            if seal is not None and self._lock.acquire(timeout=_LOCK_SECONDS):
                try:
                    if self._due.get(key) is due:
                        mapped.data[place_after(end)] = seal
                        del self._due[key]
                finally:
                    self._lock.release()

    def close(self) -> None:
        self._lane.close()
        self._lane.thread.finish()

    def _take_turn(self) -> None:
        self._is_queued = False
        self.finish()
