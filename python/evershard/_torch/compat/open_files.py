"""Finds the file objects of a process, whose buffers a fork would duplicate."""

from __future__ import annotations

import contextlib
import gc
import io
import sys
import weakref

_KINDS = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


def find() -> weakref.WeakSet[io.IOBase]:
    """Those that buffer what they write."""
    # `isinstance` would ask proxies and lazy modules for their class.
    return weakref.WeakSet(one for one in gc.get_objects() if type(one) in _KINDS)


def flush(files: weakref.WeakSet[io.IOBase]) -> None:
    """Also flushes the standard streams, whatever they are."""
    for one in (*files, sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):
            one.flush()
