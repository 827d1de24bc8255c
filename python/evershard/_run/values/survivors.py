"""A script that retries in the same process still has its logs and generators. A restart leaves those as they are."""

from __future__ import annotations

import contextlib
import os
import weakref
from collections.abc import Callable

#: How many objects this process remembers.
_LEFT_MAX = 64
#: By the process, the run and the object's id: the object, and its stamp before the first start has changed it.
_left: dict[tuple[int, str, int], tuple[Callable[[], object], object]] = {}


class Survivors:
    """Those of one run."""

    def __init__(self, run: str):
        self._run = run

    def has(self, value: object, stamp: object) -> bool:
        """False if the script has reset the object."""
        found = _left.get((os.getpid(), self._run, id(value)))
        return found is not None and found[0]() is value and found[1] != stamp

    def add(self, value: object, first_stamp: object) -> None:
        key = (os.getpid(), self._run, id(value))
        if key in _left and _left[key][0]() is value:
            return
        _left[key] = (lambda: value, first_stamp)
        with contextlib.suppress(TypeError):
            _left[key] = (weakref.ref(value), first_stamp)
        if len(_left) > _LEFT_MAX:
            del _left[next(iter(_left))]
