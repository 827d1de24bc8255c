"""Stable 64-bit ids for strings."""

from __future__ import annotations

import hashlib
from typing import Any

import numpy as np

__all__ = ["hash_ids"]


def hash_ids(strings: Any) -> np.ndarray:
    """Maps ``str`` or ``bytes`` values of any shape to ``int64`` ids of the same shape.

    An id is the unkeyed BLAKE2b hash of the UTF-8 bytes, with a digest size of 8 bytes, read as a
    little-endian signed integer. It is the same in every process and release. Text is not normalized.

    Raises:
        TypeError: a value is neither ``str`` nor ``bytes``.
    """
    values = np.asarray(strings, dtype=object)
    digests = bytearray()
    for value in values.flat:
        if not isinstance(value, (str, bytes)):
            raise TypeError(f"hash_ids takes str or bytes, not {value!r}: convert it with str() first")
        digests += hashlib.blake2b(
            value.encode() if isinstance(value, str) else value, digest_size=8
        ).digest()
    return np.frombuffer(digests, "<i8").reshape(values.shape)
