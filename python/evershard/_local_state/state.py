"""The bytes of one step's local state, on their way into a copy."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import numpy as np

from evershard._local_state.division import Division

#: NumPy releases the GIL, unlike a memoryview. Beside a pipeline's threads, getting it back outlasts a smaller copy.
_RELEASING_BYTES_MIN = 256 << 10
#: Copying smaller buffers twice costs less than handling each of them.
_JOINED_BYTES_MAX = 4 << 10


class Shards(NamedTuple):
    """The versions of a sharded state, which go from their ranks straight into the hosts' copies."""

    division: Division
    #: This rank's version.
    own: Sequence[np.ndarray]
    #: Where the versions begin in this host's copy.
    start: int


class State:
    """Most `buffers` are views of live tensors, which only the training thread may read, and only during its tick.

    Args:
        late: the positions of the buffers that a device still fills. Any thread may read those after `wait`.
        is_everywhere: whether all ranks have these bytes, and must take part in the copy.
        shards: what follows the buffers. All ranks must take part in the copy.
    """

    def __init__(
        self,
        buffers: Sequence[np.ndarray] = (),
        late: Collection[int] = (),
        wait: Callable[[], None] = lambda: None,
        is_everywhere: bool = False,
        shards: Shards | None = None,
    ):
        self.shards = shards
        #: Any thread calls this with the finished copy, or with None if the rank is not a writer. It returns the
        #: buffers of another state that must replace the copy.
        self.revise: Callable[[np.ndarray | None], Sequence[np.ndarray] | None] | None = None
        self.wait, self.is_everywhere = wait, is_everywhere
        self._buffers: list[np.ndarray] = []
        self.late: set[int] = set()
        apart = [at for at, one in enumerate(buffers) if len(one) >= _JOINED_BYTES_MAX or at in late]
        for before, at in zip([-1, *apart], [*apart, len(buffers)]):
            if at > before + 1:
                self._buffers.append(np.frombuffer(b"".join(buffers[before + 1 : at]), np.uint8))  # type: ignore[arg-type]
            if at in late:
                self.late.add(len(self._buffers))
            self._buffers += buffers[at : at + 1]
        self._starts = [0, *itertools.accumulate(map(len, self._buffers))]
        self.size = self._starts[-1]

    def live_places(self) -> set[tuple[int, int]]:
        """The addresses and sizes of the views of live memory."""
        return {_place_of(self._buffers[at]) for at in self._live()}

    def detach(self, borrowed: Collection[tuple[int, int]]) -> None:
        """Replaces those views by copies, except for the ones that the caller watches."""
        for at in self._live():
            if not borrowed or _place_of(self._buffers[at]) not in borrowed:
                self._buffers[at] = self._buffers[at].copy()

    def copy(self, body: np.ndarray, block: slice, is_late: bool = False) -> None:
        """Copies either the late buffers or the others, as far as they are in `block`."""
        starts, memory = self._starts, body.data
        stop = min(block.stop, self.size)
        for at in range(bisect.bisect_right(starts, block.start) - 1, bisect.bisect_left(starts, stop)):
            if (at in self.late) == is_late:
                start, end, piece = starts[at], starts[at + 1], self._buffers[at]
                if start < block.start or end > block.stop:
                    start, end = max(start, block.start), min(end, block.stop)
                    piece = piece[start - starts[at] : end - starts[at]]
                if end - start < _RELEASING_BYTES_MIN:
                    memory[start:end] = piece.data
                else:
                    body[start:end] = piece

    def _live(self) -> list[int]:
        return [at for at, one in enumerate(self._buffers) if not (at in self.late or isinstance(one.base, bytes))]


def _place_of(buffer: np.ndarray) -> tuple[int, int]:
    return buffer.ctypes.data, len(buffer)
