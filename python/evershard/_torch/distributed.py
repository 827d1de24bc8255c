"""Averages the gradients of tables over a ``torch.distributed`` process group, as DDP does for local weights.

Every rank ends up with the same gradient, so clipping and overflow checks agree across ranks. Each wait is
bounded by the process group's timeout.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from evershard.errors import EvershardError

_BACKWARD, _STEP = 1, 2


class Ranks:
    """The collectives of one `Optimizer`. Each weight has a `table` and a `handle`."""

    def __init__(self, group: Any, weights: Sequence[Any]):
        self._group = group
        self._weights = weights
        self._device = "cuda" if dist.get_backend(group) == "nccl" else "cpu"

    def average(self) -> None:
        """Replaces each handle's gradient with the mean over all ranks."""
        parts = []
        for weight in self._weights:
            rows, ids = weight.handle.pending(), weight.handle.ids
            parts.append(b"" if rows is None or ids is None else ids.tobytes())
            parts.append(b"" if rows is None else rows.tobytes())
            weight.handle.grad = None
        sizes = self._meet(_BACKWARD, [len(part) for part in parts])
        payload = bytearray().join(parts).ljust(max(int(sizes.sum(1).max()), 1), b"\0")
        for lengths, data in zip(sizes, self._gather(np.frombuffer(payload, np.uint8))):
            pieces = np.split(data, np.cumsum(lengths))
            for weight, ids, rows in zip(self._weights, pieces[0::2], pieces[1::2]):
                share = rows.copy().view(np.float32) / np.float32(len(sizes))
                if len(ids):
                    weight.handle.accumulate(ids.copy().view(np.uint64), share.reshape(-1, weight.table.dim))
                elif len(rows):
                    weight.handle.accumulate(None, share.reshape(weight.table.shape))

    def push_once(self, push: Callable[[], None]) -> None:
        """Runs `push` on the first rank, after all ranks have finished reading and before any continues."""
        self._meet(_STEP, [0] * (2 * len(self._weights)))
        failed = 1
        try:
            if dist.get_rank(self._group) == 0:
                push()
            failed = 0
        finally:
            failures = self._gather(np.array([failed], np.int64))
        if np.any(failures):
            raise EvershardError("rank 0 could not push the gradients of this step: see its error")

    def _meet(self, phase: int, numbers: list[int]) -> np.ndarray:
        gathered = np.stack(self._gather(np.array([phase, *numbers], np.int64)))
        if (gathered[:, 0] != phase).any():
            raise RuntimeError(
                "the ranks ran different numbers of backward passes through the tables: use a table in "
                "every pass, with empty ids if necessary, or pass distributed=False to the Optimizer"
            )
        return gathered[:, 1:]

    def _gather(self, values: np.ndarray) -> list[np.ndarray]:
        own = torch.from_numpy(values).to(self._device)
        gathered = [torch.empty_like(own) for _ in range(dist.get_world_size(self._group))]
        dist.all_gather(gathered, own, self._group)
        return [tensor.cpu().numpy() for tensor in gathered]
