"""The ranks that keep their local state together, and their exchanges of bytes."""

from __future__ import annotations

import contextlib
import pickle
import secrets
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from evershard._torch.device import bus
from evershard._torch.ranks import device_for, gather, waiting_for_all

#: What a transfer may take without a limit from its caller, and in any case in the host's memory.
_ROOM_BYTES = 4 << 20


class Team:
    """A process group, or this process alone if `group` is None. Each wait is bounded by the group's timeout."""

    def __init__(self, group: Any, weights: torch.device):
        self._group = group
        self.size = 1 if group is None else dist.get_world_size(group)
        self.rank = 0 if group is None else dist.get_rank(group)
        self._device = weights if group is None else device_for(group, weights)
        self._short_bytes = 0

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
        sizes = self.numbers(len(data))
        return [one[:size] for one, size in zip(self.gather_fixed(data.ljust(max(*sizes, 1))), sizes)]

    def gather_short(self, data: bytes) -> list[bytes]:
        """As `gather`, in one exchange unless some rank has more than in any call before."""
        while True:
            width = self._short_bytes
            gathered = self.gather_fixed(len(data).to_bytes(4, "little") + data[:width].ljust(width))
            sizes = [int.from_bytes(one[:4], "little") for one in gathered]
            if max(sizes) <= width:
                return [one[4 : 4 + size] for one, size in zip(gathered, sizes)]
            self._short_bytes = 2 * max(sizes)

    def first(self, data: bytes | None) -> bytes | None:
        """The data of the lowest rank that has any."""
        sizes = self.numbers(len(data or b""))
        source = next((rank for rank, size in enumerate(sizes) if size), None)
        if source is None or self.size == 1:
            return data or None
        target = np.empty(sizes[source], np.uint8)
        self.broadcast(source, len(target), memoryview(data or b""), target, _ROOM_BYTES)
        return target.tobytes()

    def broadcast(self, source: int, size: int, data: memoryview | None, target: np.ndarray | None, room: int) -> None:
        """Copies the `data` of one rank into each rank's `target`, through `room` bytes of a device's memory."""
        sender = source if self._group is dist.group.WORLD else dist.get_global_rank(self._group, source)
        step = self._widened(room) // 2
        for start in range(0, size, step):
            length = min(step, size - start)
            if self.rank == source and data is not None:
                (piece,) = bus.upload([np.array(data[start : start + length], np.uint8)], self._device)
            else:
                piece = torch.empty(length, dtype=torch.uint8, device=self._device)
            dist.broadcast(piece, sender, self._group)
            # Each rank waits, so that its pieces do not pile up in the device's queue.
            (arrived,) = bus.download([piece[:1] if target is None else piece])
            if target is not None:
                target[start : start + length] = arrived.numpy()
            del piece

    def collect(self, own: Sequence[np.ndarray], longest: int, targets: Mapping[int, np.ndarray], room: int) -> None:
        """Fills `targets` with the `own` bytes of those ranks, through `room` bytes of a device's memory.

        No rank has more than `longest` bytes.
        """
        step = max(min(longest, self._widened(room) // (2 * self.size + 1)), 1)
        for start, piece in zip(range(0, longest, step), _pieces_of(own, step)):
            parts = {rank: one[start : start + step] for rank, one in targets.items() if start < len(one)}
            for part, arrived in zip(parts.values(), self._gather_from(piece, list(parts))):
                part[:] = arrived.numpy()[: len(part)]

    def patiently(self) -> contextlib.AbstractContextManager[None]:
        """For a block without exchanges that may take one rank longer than the group's timeout. One must follow."""
        if self.size == 1:
            return contextlib.nullcontext()
        return waiting_for_all(self.gather_fixed(secrets.token_bytes(8))[0].hex(), self.size)

    def numbers(self, own: int) -> list[int]:
        """Every rank's number, which must not be negative."""
        return [int.from_bytes(one, "little") for one in self.gather_fixed(own.to_bytes(8, "little"))]

    def _widened(self, room: int) -> int:
        return max(room, _ROOM_BYTES) if self._device.type == "cpu" else room

    def _gather_from(self, piece: np.ndarray, ranks: Sequence[int]) -> list[torch.Tensor]:
        """NCCL would allocate buffers for each pair of ranks that sends directly, so all take part."""
        (sent,) = bus.upload([piece], self._device)
        gathered = list(sent.new_empty(self.size, len(sent)).unbind())
        dist.all_gather(gathered, sent, self._group)
        # A rank that takes nothing waits too, as in `broadcast`.
        return bus.download([gathered[rank] for rank in ranks] or [gathered[0][:1]])


def _pieces_of(buffers: Sequence[np.ndarray], size: int) -> Iterator[np.ndarray]:
    """Their bytes in one array that is filled again and again. Padding follows without an end."""
    piece = np.zeros(size, np.uint8)
    filled = 0
    for buffer in buffers:
        while len(buffer):
            count = min(size - filled, len(buffer))
            piece[filled : filled + count] = buffer[:count]
            buffer = buffer[count:]
            filled = (filled + count) % size
            if not filled:
                yield piece
    while True:
        yield piece


class TickRanks:
    """Lets a stream tell idle ranks of a tick, before the others wait for them in its exchange."""

    def __init__(self, team: Team):
        self._team = team

    def gather(self, numbers: list[int]) -> list[list[int]]:
        gathered = self._team.gather_fixed(np.array(numbers, np.int64).tobytes())
        return [np.frombuffer(one, np.int64).tolist() for one in gathered]

    def share(self, value: Any, rank: int) -> Any:
        return pickle.loads(self._team.first(pickle.dumps(value) if rank == self._team.rank else None) or b"")
