"""The generators of loaders, which carry their state from loop to loop, and from run to run of one script."""

from __future__ import annotations

import zlib
from typing import Any

from evershard._run.loaders.generators import set_state, state_of

#: How many generators and loaders are remembered from one loop to a later one.
_REMEMBERED_MAX = 8
#: By id, for all runs of this process: a generator, its key, and the state in which a loop has left it.
_left: dict[int, tuple[Any, int, Any]] = {}


def remember(entries: dict[Any, Any], key: Any, value: Any) -> None:
    """Keeps only the latest entries."""
    entries.pop(key, None)
    entries[key] = value
    if len(entries) > _REMEMBERED_MAX:
        del entries[next(iter(entries))]


class OwnGenerators:
    """A generator's *key* is a checksum of the state in which it was first seen.

    `ends` is part of the run's state. It has each key's state after the last loop, or None if the script sets the first
    state again.
    """

    def __init__(self, ends: dict[int, Any]):
        self._ends, self._unclaimed = ends, set(ends)
        self._known: dict[int, Any] = {}

    def adopt(self, generator: Any) -> None:
        """Precedes a loop. After a restart, the generator continues from the end of its last one."""
        state, is_known = state_of(generator), any(generator is one for one in self._known.values())
        key = zlib.crc32(repr(state).encode())
        _, earlier_key, earlier_state = _left.get(id(generator), (None, key, None))
        # A restart skips the earlier run that has advanced it, and so sees it as that run did.
        is_inherited = not is_known and state == earlier_state and key not in self._ends
        key = earlier_key if is_inherited and earlier_key not in self._known else key
        if key in self._unclaimed and key in self._ends:
            self._unclaimed.remove(key)
            if self._ends[key] is not None:
                set_state(generator, self._ends[key])
        elif key in self._ends:
            self._ends[key] = None
        elif is_known:
            return
        else:
            remember(self._ends, key, state)
        remember(self._known, key, generator)

    def after_loop(self) -> None:
        for key, generator in self._known.items():
            if self._ends.get(key) is not None:
                self._ends[key] = state_of(generator)
                remember(_left, id(generator), (generator, key, self._ends[key]))
