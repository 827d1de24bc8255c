"""Reads the bytes that `Objects` saves, also without the objects or their ranks."""

from __future__ import annotations

import collections
import json
import re
from typing import Any

import numpy as np
import torch

from evershard._local_state.codec import Encoder, Fetch, Reference, decode, dumps


class Snapshot:
    """The state of all ranks at one clock."""

    def __init__(self, data: bytes):
        header, body = _unframed(memoryview(data))
        ends = np.cumsum([0, *header["sizes"]]).tolist()
        self._common, *versions = (body[start:end] for start, end in zip(ends, ends[1:]))
        self._of_ranks = [versions[at] for at in header["ranks"]]
        self.ranks, self.do_ranks_differ = len(self._of_ranks), header["differ"]

    def encoded(self, rank: int) -> tuple[list[Any], tuple[memoryview, memoryview]]:
        """Each object's encoded state, and the sections to decode it with."""
        tree, rest = _unframed(self._of_ranks[rank % self.ranks])
        return tree, (self._common, rest)

    def references(self) -> list[Reference]:
        """All ranks have the same ones, and only as entries of a module's state."""
        states = [one for one in self.encoded(0)[0] if isinstance(one, list) and one[0] in ("dict", "OrderedDict")]
        entries = (value for state in states for _, value in state[1])
        return [Reference(*one[1:]) for one in entries if isinstance(one, list) and one[0] == "frozen"]

    def whole(self, at: int, rank: int = 0, fetch: Fetch | None = None) -> Any:
        """The state of one module, with its sharded tensors joined."""
        tree, sections = self.encoded(rank)
        if not isinstance(tree[at], list):
            return tree[at]
        kind, items, metadata = tree[at]
        sharded = {key: one for key, one in items if isinstance(one, list) and one[0] == "dtensor"}
        others = [(key, None if key in sharded else one) for key, one in items]
        state = decode([kind, others, metadata], sections, fetch=fetch)
        parts = collections.defaultdict(list)
        for tree, sections in map(self.encoded, range(self.ranks) if sharded else ()):
            for key, one in tree[at][1]:
                if key in sharded:
                    parts[key].append(decode(one[1], sections).cpu())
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
