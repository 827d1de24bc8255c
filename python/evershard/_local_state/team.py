"""The ranks that keep their local state together, and their exchanges of bytes."""

from __future__ import annotations

import contextlib
import pickle
import secrets
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from evershard._torch.ranks import device_for, gather, waiting_for_all


class Team:
    """A process group, or this process alone if `group` is None. Each wait is bounded by the group's timeout."""

    def __init__(self, group: Any, weights: torch.device):
        self._group = group
        self.size = 1 if group is None else dist.get_world_size(group)
        self.rank = 0 if group is None else dist.get_rank(group)
        self._device = weights if group is None else device_for(group, weights)

    @property
    def group(self) -> Any:
        return self._group

    def gather_fixed(self, data: bytes) -> list[bytes]:
        """Every rank's data, which must have the same length."""
        if self.size == 1:
            return [data]
        return [one.tobytes() for one in gather(np.frombuffer(data, np.uint8).copy(), self._group, self._device)]

    def gather(self, data: bytes) -> list[bytes]:
        """Every rank's data."""
        sizes = self._sizes(data)
        return [one[:size] for one, size in zip(self.gather_fixed(data.ljust(max(*sizes, 1))), sizes)]

    def first(self, data: bytes | None) -> bytes | None:
        """The data of the lowest rank that has any."""
        sizes = self._sizes(data or b"")
        source = next((rank for rank, size in enumerate(sizes) if size), None)
        if source is None or self.size == 1:
            return data or None
        tensor = self._tensor((data or b"") if self.rank == source else bytes(sizes[source]))
        is_world = self._group is dist.group.WORLD
        dist.broadcast(tensor, source if is_world else dist.get_global_rank(self._group, source), self._group)
        return bytes(tensor.cpu().numpy().data)

    def patiently(self) -> contextlib.AbstractContextManager[None]:
        """For a block without exchanges that may take one rank longer than the group's timeout. One must follow."""
        if self.size == 1:
            return contextlib.nullcontext()
        return waiting_for_all(self.gather_fixed(secrets.token_bytes(8))[0].hex(), self.size)

    def _sizes(self, data: bytes) -> list[int]:
        return [int.from_bytes(one, "little") for one in self.gather_fixed(len(data).to_bytes(8, "little"))]

    def _tensor(self, data: bytes) -> torch.Tensor:
        return torch.from_numpy(np.frombuffer(data, np.uint8).copy()).to(self._device)


class TickRanks:
    """Lets a stream tell idle ranks of a tick, before the others wait for them in its exchange."""

    def __init__(self, team: Team):
        self._team = team

    def gather(self, numbers: list[int]) -> list[list[int]]:
        gathered = self._team.gather_fixed(np.array(numbers, np.int64).tobytes())
        return [np.frombuffer(one, np.int64).tolist() for one in gathered]

    def share(self, value: Any, rank: int) -> Any:
        return pickle.loads(self._team.first(pickle.dumps(value) if rank == self._team.rank else None) or b"")
