"""Digests by which ranks compare their states. They are never stored."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from evershard._local_state import devices
from evershard._local_state.codec import Section
from evershard._step.threads import Lane

DIGEST_BYTES = 16
_PAGE_BYTES = 4096
_WEIGHTS = np.frombuffer(hashlib.shake_128(b"evershard").digest(2 * _PAGE_BYTES), np.uint64)
_FOLDED_BYTES_MIN = 1 << 16
_SAMPLE_BYTES = 128
_LATE_SECONDS_MAX = 1800


def digest_of(buffers: Iterable[Any]) -> bytes:
    """Of a large buffer, BLAKE2b gets only each page's sum of 32-bit words times random 64-bit weights.

    That is a universal hash: however two pages differ, their sums are equal with a probability of at most 2**-33.
    """
    digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
    for buffer in buffers:
        end = len(buffer) - len(buffer) % _PAGE_BYTES if len(buffer) >= _FOLDED_BYTES_MIN else 0
        if end:
            pages = np.frombuffer(buffer, np.uint32, end // 4).reshape(-1, len(_WEIGHTS))
            digest.update(np.einsum("ij,j->i", pages, _WEIGHTS))
        digest.update(buffer[end:])
    return digest.digest()


def digest_later(section: Section) -> Callable[[], bytes]:
    """Hashes a copy of the section's present values in the background. The result waits for that digest."""
    own, staging = Section(), devices.Staging()
    own.parts[:], own.views[:] = section.parts, section.views
    late = set(staging.start(own.parts))
    buffers = [one if at in late else one.copy() for at, one in enumerate(own.buffers())]

    def compute() -> bytes:
        devices.wait(staging)
        return digest_of(buffers)

    lane = Lane("evershard-digest", may_stay=lambda: True)
    task = lane.submit(compute)
    lane.close()
    return functools.partial(task.result, _LATE_SECONDS_MAX)


def sample_of(buffers: Sequence[np.ndarray]) -> bytes:
    """The digest of each buffer's length and some evenly spaced bytes."""
    return digest_of([b"%d:%b" % (len(one), one[:: len(one) // _SAMPLE_BYTES | 1].tobytes()) for one in buffers])


def split(digests: bytes) -> list[bytes]:
    return [digests[at : at + DIGEST_BYTES] for at in range(0, len(digests), DIGEST_BYTES)]
