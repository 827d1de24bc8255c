"""Tells whether a Mersenne Twister has changed, in a fraction of the time that reading its state takes.

Those of Python and NumPy keep their state inside their objects, whose memory is therefore a stand-in for it.
"""

from __future__ import annotations

import _random
import array
import ctypes
import functools
import platform
import random

import numpy as np

_HEADER = object.__basicsize__


def stamp_of(generator: object) -> tuple[bytes, object] | None:
    """Equal stamps mean equal states. For a ``random.Random`` and the modules `random` and ``np.random``, else None."""
    if not _is_reliable():
        return None
    if generator is np.random:
        return _of_numpy(getattr(np.random.get_state, "__self__", None), np.random.get_bit_generator())
    return _of_python(getattr(random.getstate, "__self__", None) if generator is random else generator)


def _of_python(generator: object) -> tuple[bytes, object] | None:
    if type(generator) is not random.Random:
        return None
    return _memory(generator, _random.Random), vars(generator).get("gauss_next")


def _of_numpy(generator: object, source: object) -> tuple[bytes, object] | None:
    if type(generator) is not np.random.RandomState or type(source) is not np.random.MT19937:
        return None
    return _memory(source, np.random.MT19937), _memory(generator, np.random.RandomState)


def _memory(value: object, kind: type) -> bytes:
    return ctypes.string_at(id(value) + _HEADER, kind.__basicsize__ - _HEADER)


@functools.cache
def _is_reliable() -> bool:
    """Whether a stamp has the words, the position and the spare normal value in these versions."""
    if platform.python_implementation() != "CPython" or not hasattr(np.random, "get_bit_generator"):
        return False
    source = np.random.MT19937(0)
    own, other = random.Random(0), np.random.RandomState(source)
    stamps = []
    for _ in range(3):
        own.gauss(0, 1)
        other.standard_normal()
        stamps += [_of_python(own) or (b"", None), _of_numpy(other, source) or (b"", None)]
    words = (array.array("I", own.getstate()[1][:-1]).tobytes(), source.state["state"]["key"].tobytes())
    has_words = all(part in memory for part, (memory, _) in zip(words, stamps[-2:]))
    # The second draw of each only takes the spare value.
    return has_words and len(set(stamps)) == 6 and len({memory for memory, _ in stamps}) == 4
