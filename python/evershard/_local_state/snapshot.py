"""Reads the bytes that `Objects` saves, also without the objects or their ranks."""

from __future__ import annotations

import collections
import itertools
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from evershard._local_state.codec import Encoder, Fetch, Reference, decode, dumps, on_host

_MODULE_STATES = ("dict", "OrderedDict")
#: That of an entry in a module's state: the module's position among the objects, and the key.
Place = tuple[int, str]


class Snapshot:
    """The state of all ranks at one clock, or the part of it that one host or rank has. See division.py."""

    def __init__(self, data: bytes | memoryview):
        self.data = memoryview(data)
        first, rest = _unframed(self.data)
        self.is_partial = "versions" in first
        header, body = _unframed(rest) if self.is_partial else (first, rest)
        whole = rest if self.is_partial else self.data
        self.framed_header = bytes(whole[: len(whole) - len(body)])
        common_size, *sizes = header["sizes"]
        numbers = first.get("versions", range(len(sizes)))
        ends = np.cumsum([common_size, *(sizes[number] for number in numbers)]).tolist()
        self.common = body[:common_size]
        #: Those that it has, by their numbers.
        self.versions = {number: body[start:end] for number, start, end in zip(numbers, ends, ends[1:])}
        self._sizes: list[int] = sizes
        self._of_ranks: list[int] = header["ranks"]
        self.ranks, self.do_ranks_differ = len(self._of_ranks), header["differ"]

    def encoded(self, rank: int) -> tuple[list[Any], tuple[memoryview, memoryview]]:
        """Each object's encoded state, and the sections to decode it with."""
        tree, rest = _unframed(self.versions[self._of_ranks[rank % self.ranks]])
        return tree, (self.common, rest)

    def references(self, rank: int = 0) -> list[Reference]:
        """All ranks have the same ones, and only as entries of a module's state."""
        states = [one for one in self.encoded(rank)[0] if isinstance(one, list) and one[0] in _MODULE_STATES]
        entries = (value for state in states for _, value in state[1])
        return [Reference(*one[1:]) for one in entries if isinstance(one, list) and one[0] == "frozen"]

    def with_values(
        self, of_ranks: Sequence[Mapping[Place, str]], values: Mapping[str, np.ndarray]
    ) -> list[np.ndarray]:
        """The bytes of this copy with tensors in place of some references. They share no memory with this one.

        `of_ranks` has each rank's keys into `values`, for the same places. The values join the common part, so that a
        host with a partial copy knows the new size of every version.
        """
        keys = list(dict.fromkeys(key for some in of_ranks for key in some.values()))
        *starts, common_size = itertools.accumulate([len(self.common), *(len(values[key]) for key in keys)])
        offsets = dict(zip(keys, starts))
        kinds = [(old, tuple(some.values())) for old, some in zip(self._of_ranks, of_ranks)]
        numbers = {kind: number for number, kind in enumerate(dict.fromkeys(kinds))}
        sizes = []
        kept: dict[int, bytes] = {}
        for kind, number in numbers.items():
            # Each version has the same references, so any of them shows how much the text grows.
            version = self.versions.get(kind[0], next(iter(self.versions.values())))
            tree, rest = _unframed(version)
            chosen = of_ranks[kinds.index(kind)]
            for at in {at for at, _ in chosen}:
                for entry in tree[at][1]:
                    if isinstance(entry[0], str) and (at, entry[0]) in chosen:
                        entry[1] = Reference(*entry[1][1:]).encoded_at(offsets[chosen[at, entry[0]]])
            text = framed(tree)
            sizes.append(self._sizes[kind[0]] + len(text) + len(rest) - len(version))
            if kind[0] in self.versions:
                kept[number] = b"".join([text, rest])
        differ = self.do_ranks_differ or any(some != of_ranks[0] for some in of_ranks)
        header = framed({"ranks": [numbers[kind] for kind in kinds], "differ": differ, "sizes": [common_size, *sizes]})
        head = b"".join([partial_prefix(list(kept), len(sizes)), header, self.common])
        versions = (np.frombuffer(one, np.uint8) for one in kept.values())
        return [np.frombuffer(head, np.uint8), *(values[key] for key in keys), *versions]

    def part(self, at: int, rank: int, layouts: Mapping[str, Any], fetch: Fetch) -> Any:
        """The state of one module, with this rank's shards."""
        tree, sections = self.encoded(rank)
        return _module_state(tree[at], sections, layouts, fetch)

    def whole(self, at: int, rank: int = 0, fetch: Fetch | None = None) -> Any:
        """The state of one module, with its sharded tensors joined."""
        tree, sections = self.encoded(rank)
        if not isinstance(tree[at], list):
            return tree[at]
        kind, items, metadata = tree[at]
        sharded = {key: one for key, one in items if isinstance(one, list) and one[0] == "dtensor"}
        others = [(key, None if key in sharded else one) for key, one in items]
        state = _module_state([kind, others, metadata], sections, None, fetch)
        parts = collections.defaultdict(list)
        for tree, sections in map(self.encoded, range(self.ranks) if sharded else ()):
            for key, one in tree[at][1]:
                if key in sharded:
                    parts[key].append(decode(one[1], sections, place=on_host))
        state.update({key: _joined(key, parts[key], *one[2:4]) for key, one in sharded.items()})
        return state


def pack(value: Any) -> bytes:
    """The bytes of a state without sharded tensors."""
    encoder = Encoder(lambda tensor: False)
    parts: list[Any] = [framed(encoder.encode(value)), *(one.data for one in encoder.sections[1].buffers())]
    return b"".join(parts)


def unpack(data: bytes) -> Any:
    encoded, rest = _unframed(memoryview(data))
    return decode(encoded, (rest, rest))


def framed(value: Any) -> bytes:
    text = dumps(value).encode()
    return len(text).to_bytes(8, "little") + text


def part_for(rank: int, pieces: Iterator[bytes]) -> bytes:
    """Keeps only what one rank needs of a state that arrives in pieces, of which the first has the header."""
    first = next(pieces)
    header, rest = _unframed(memoryview(first))
    common_size, *sizes = header["sizes"]
    version = header["ranks"][rank % len(header["ranks"])]
    common_end = len(first) - len(rest) + common_size
    start = common_end + sum(sizes[:version])
    kept = [partial_prefix([version], len(sizes))]
    offset = 0
    for piece in itertools.chain([first], pieces):
        spans = ((0, common_end), (start, start + sizes[version]))
        kept += [piece[max(begin - offset, 0) : max(end - offset, 0)] for begin, end in spans]
        offset += len(piece)
    return b"".join(kept)


def partial_prefix(versions: Sequence[int], count: int) -> bytes:
    """Precedes the header in a copy that has only these of a state's `count` versions."""
    return b"" if len(versions) == count else framed({"versions": versions})


def header_of(framed_header: bytes) -> dict[str, list[int]]:
    return dict(_unframed(memoryview(framed_header))[0])


def _module_state(
    encoded: Any, sections: Sequence[memoryview], layouts: Mapping[str, Any] | None, fetch: Fetch | None
) -> Any:
    """Its layers stay on the host, because a load copies them. A module keeps its extra state as it gets it."""
    state = decode(encoded, sections, layouts, on_host, fetch=fetch)
    for key, one in encoded[1] if isinstance(encoded, list) else ():
        if str(key).endswith("_extra_state"):
            state[key] = decode(one, sections, layouts, fetch=fetch)
    return state


def _unframed(data: memoryview) -> tuple[Any, memoryview]:
    end = 8 + int.from_bytes(data[:8], "little")
    return json.loads(bytes(data[8:end])), data[end:]


def _joined(key: str, parts: list[torch.Tensor], layout: str, shape: list[int]) -> torch.Tensor:
    placements, _, mesh = layout.partition(" over the ranks ")

    def join(ranks: Any, kinds: list[str]) -> torch.Tensor:
        if not kinds:
            return parts[int(ranks)]
        if kinds[0] == "Replicate()":
            return join(ranks[0], kinds[1:])
        dim = re.fullmatch(r"Shard\(dim=(\d+)\)", kinds[0])
        if dim is None:
            raise ValueError(f"cannot join {key!r}, which is laid out as {layout}: save its full_tensor() yourself")
        pieces = [join(one, kinds[1:]) for one in ranks]
        return torch.cat([one for one in pieces if one.numel()] or pieces[:1], int(dim[1]))

    return join(json.loads(mesh), placements.split(", ")).reshape(shape)
