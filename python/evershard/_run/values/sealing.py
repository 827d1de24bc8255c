"""Encrypts a script's text, because readers and checkpoints get the state. Only the ``train`` role gets the key."""

from __future__ import annotations

import functools
import hashlib
import os
import re
import secrets
from pathlib import Path

from evershard import _evershard
from evershard.cluster import Cluster

#: Names a file from which the proposed key follows. The Slurm tool sets it, because a requeue may form a new cluster.
VARIABLE = "_EST_TEXT_KEY_FILE"
_WORD = r"(?:[a-z]{1,20}|[A-Z][a-z]{0,19}|[A-Z]{1,8})\d{0,4}|\d{1,5}"
_KEY = re.compile(rf"_*(?:(?:{_WORD})(?:[-_./@ ]+|$)){{0,8}}")
_NAMES = "Mon|Tue|Wed|Thu|Fri|Sat|Sun|Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec"
#: A long number by itself may be a PIN.
_NUMBER_OR_TIME = re.compile(rf"(?!\d{{6,}}$)(?:\d{{1,9}}(?!\d)|[-+:/ ,TZ%]|\.\d*(?!\d)|{_NAMES}){{0,24}}")


class Lost(Exception):
    """A stored value cannot return. The argument says why."""


def is_name(text: str) -> bool:
    """Whether it consists of a few short words, as the key of a configuration does, and no token."""
    return _KEY.fullmatch(text) is not None


def is_plain(text: str) -> bool:
    """Whether it is a number, a time or the path of a file."""
    return len(text) <= 4096 and (_NUMBER_OR_TIME.fullmatch(text) is not None or os.path.exists(text))


class Sealer:
    """It asks for the namespace's key when it first needs it."""

    def __init__(self, cluster: Cluster):
        self._cluster = cluster

    @functools.cached_property
    def _key(self) -> bytes | None:
        """The first proposal in a namespace counts."""
        path = os.environ.get(VARIABLE)
        proposed = hashlib.sha256(Path(path).read_bytes().strip()).digest() if path else secrets.token_bytes(32)
        key: bytes | None = self._cluster._connection().text_key(proposed)
        return key

    def seal(self, data: bytes) -> bytes | None:
        """None on a cluster whose version has no key."""
        return None if self._key is None else _evershard.seal(self._key, data)

    def unseal(self, sealed: bytes) -> bytes:
        try:
            return _evershard.unseal(self._key or bytes(32), sealed)
        except ValueError:
            raise Lost("its text is encrypted with the key of another cluster or namespace") from None
