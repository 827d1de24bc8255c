"""Finds the file objects of a process, whose buffers a fork would duplicate."""

from __future__ import annotations

import contextlib
import io
import sys
import weakref

from evershard._launch.heap import Heap

_KINDS = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


def find(heap: Heap) -> weakref.WeakSet[io.IOBase]:
    """Those that buffer what they write."""
    return weakref.WeakSet(one for kind in _KINDS for one in heap.of(kind) if type(one) is kind)


def flush(files: weakref.WeakSet[io.IOBase]) -> None:
    """Also flushes the standard streams, whatever they are."""
    for one in (*files, sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):
            one.flush()
