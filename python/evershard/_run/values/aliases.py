"""Makes the places that have shared an object share it again. Each still stores the object, so none needs another.

Encoder and decoder number a record's objects alike, in the order in which they finish them. The *links* of an entry
are JSON of such numbers, each with a token that is the same wherever that object is. They are a stored format.
"""

from __future__ import annotations

import collections
import json
from collections.abc import Mapping, Sequence

#: The kinds of trees that get a number.
NUMBERED = frozenset(
    {"tensor", "array", "records", "list", "set", "deque", "dict", "object", "state", "random", "reduced"}
)
#: By the number of each lasting object of a record: its ``id()``.
Objects = Mapping[int, int]


def shared_in(records: Sequence[Objects]) -> set[int]:
    counts = collections.Counter(identity for one in records for identity in one.values())
    return {identity for identity, count in counts.items() if count > 1}


def links_of(objects: Objects, shared: set[int], tokens: dict[int, int]) -> str:
    """It adds to the `tokens` of the commit."""
    links = [[number, tokens.setdefault(one, len(tokens))] for number, one in objects.items() if one in shared]
    return json.dumps(links, separators=(",", ":")) if links else ""


class Linker:
    """Joins the objects of a restart, one record after another."""

    def __init__(self) -> None:
        #: By token, for one write. And by id, those that any write has created.
        self.shared: dict[int, object] = {}
        self.created: dict[int, object] = {}
        self._links: dict[int, int] = {}
        self._count = 0

    def begin(self, links: str) -> None:
        self._links = dict(json.loads(links or "[]"))
        self._count = 0

    def link(self, made: object, current: object) -> object:
        """What takes the place of the next object. One of the script's own stays, because others may refer to it."""
        token = self._links.get(self._count)
        self._count += 1
        if made is not current:
            self.created[id(made)] = made
        shared = made if token is None else self.shared.setdefault(token, made)
        return shared if id(made) in self.created else made
