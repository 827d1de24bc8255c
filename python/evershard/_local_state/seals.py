"""The checksum of a host's copy, which is a stored format, and the thread that computes it.

zlib's CRC32 takes four times as long as the copy. So each block is first folded into one row by adding its rows.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Sequence
from concurrent import futures
from typing import Any

import numpy as np

from evershard._step.threads import Lane
from evershard.errors import AlreadyClosed

SEAL_BYTES = 8
#: Damage within this length always changes the sums. It is a prime number of words, so that misplaced pages do too.
_ROW_BYTES = 8 * 4093
BLOCK_BYTES = 127 * _ROW_BYTES
_POLL_SECONDS = 0.5
_CALLS_MAX = 1024


def blocks_of(size: int) -> list[slice]:
    return [slice(start, min(start + BLOCK_BYTES, size)) for start in range(0, size, BLOCK_BYTES)]


def sum_of(block: np.ndarray) -> int:
    # An even number of equal words can add up to 0.
    end = max((len(block) // _ROW_BYTES - 1) | 1, 0) * _ROW_BYTES
    if end <= _ROW_BYTES:
        return zlib.crc32(block.data)
    folded = zlib.crc32(block[:end].reshape(-1, _ROW_BYTES).view("<u8").sum(0).data)
    return zlib.crc32(block[end:].data, folded)


def seal_of(header: bytes, sums: Sequence[int]) -> bytes:
    return b"crc:" + zlib.crc32(header + struct.pack(f"<{len(sums)}I", *sums)).to_bytes(4, "little")


class Sealer:
    """Finishes copies in the background."""

    def __init__(self) -> None:
        # It may wait for a device that hangs.
        self._lane = Lane("evershard-copies", _CALLS_MAX, may_stay=lambda: True)
        self._is_halted = False

    def offer(self, function: Callable[..., None], *arguments: Any) -> None:
        """For work that the caller does itself if the thread is late."""
        if not self._lane.closed.is_set():
            self._lane.submit(function, *arguments)

    def start(self, finish: Callable[[], object]) -> Callable[[], None] | None:
        """`finish` makes a copy valid. The returned function waits for it, and raises if `halt` came before its end."""
        if self._lane.closed.is_set():
            # An exit handler may still tick.
            finish()
            return None

        def run() -> None:
            finish()
            self.require_running()

        def wait() -> None:
            while not futures.wait([task], _POLL_SECONDS).done:
                self.require_running()
            task.result()

        task = self._lane.submit(run)
        return wait

    def halt(self) -> None:
        """Precedes the last upload, which misses an unfinished copy. The tick of such a copy is never sent."""
        self._is_halted = True

    def close(self) -> None:
        """Lets the thread finish its copy first."""
        self._lane.close()
        if not self._is_halted:
            self._lane.thread.finish()
        self.halt()

    def require_running(self) -> None:
        if self._is_halted:
            raise AlreadyClosed("the worker has stopped before its last step was committed: start it again")
