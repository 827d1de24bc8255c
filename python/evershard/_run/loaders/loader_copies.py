"""Copies a loader that has a state, so that a restart can read a batch again without moving that loader."""

from __future__ import annotations

import copy
import functools
import types
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from evershard._local_state.snapshot import pack, unpack
from evershard._run.loaders.checksums import checksum
from evershard._run.loaders.generators import set_state, state_of
from evershard._torch.compat import local_state

_BYTES_MAX = 256 << 20
#: What each object counts for, which also bounds the time of a copy.
_OBJECT_BYTES = 512
#: The batches before and after a state that show whether a loader continues exactly.
_TRIAL_BATCHES = 16


def take(iterator: Iterator[Any], count: int) -> Iterator[Any]:
    """Unlike ``islice``, it does not call ``iter()`` again, which rewinds a loader that is its own iterator."""
    for _ in range(count):
        try:
            yield next(iterator)
        except StopIteration:
            return


def reread(loader: Any, shared: Sequence[Any], state: bytes, earlier: int, trial: Trial) -> int:
    """The checksum of the batch after `state`. It was `earlier` before the restart. `shared` has the generators.

    Raises if a difference proves nothing, as for a loader with random transforms or a shuffle buffer.
    """
    batches, before = _after(loader, shared, state), list(map(state_of, shared))
    found = _read(batches, 1, trial.beat)
    if found != [earlier]:
        has_drawn = before != list(map(state_of, shared))
        if has_drawn or not trial.is_exact or found != _read(_after(loader, shared, state), 1, trial.beat):
            raise ValueError("the loader's state does not determine its next batch")
    return found[0] if found else 0


class Trial:
    """A restart of copies of the loader, after at most `count` batches. It runs once, and changes the generators."""

    def __init__(self, loader: Any, shared: Sequence[Any], count: int, beat: Callable[[], None]):
        self._loader, self._shared, self._count, self.beat = loader, shared, count, beat

    @functools.cached_property
    def is_exact(self) -> bool | None:
        """None if the loader has too few batches."""
        whole = spare_of(self._loader, self._shared)
        # A loader that stands at the end of a pass may yield nothing once.
        for _ in range(2):
            at_start = list(map(state_of, self._shared))
            if _read(batches := iter(whole), min(self._count, _TRIAL_BATCHES), self.beat):
                break
        middle, at_commit = pack(whole.state_dict()), list(map(state_of, self._shared))
        rest = _read(batches, _TRIAL_BATCHES, self.beat)
        self._rewind(at_start)
        batches = _after(self._loader, self._shared, middle)
        self._rewind(at_commit)
        return rest == _read(batches, _TRIAL_BATCHES, self.beat) if rest else None

    def _rewind(self, states: list[Any]) -> None:
        for generator, state in zip(self._shared, states):
            set_state(generator, state)


def _after(loader: Any, shared: Sequence[Any], state: bytes) -> Iterator[Any]:
    spare = spare_of(loader, shared)
    spare.load_state_dict(unpack(state))
    return iter(spare)


def _read(batches: Iterator[Any], count: int, beat: Callable[[], None]) -> list[int]:
    sums = []
    for batch in take(batches, count):
        beat()
        sums.append(checksum(batch, reads_device=False))
    return sums


def spare_of(loader: Any, shared: Sequence[Any]) -> Any:
    """Raises if the loader is too large, or has something that cannot be copied, such as an open file."""
    memo = {id(one): one for one in shared}
    if isinstance(loader, DataLoader):
        loader = local_state.without_pass(loader)
        if not isinstance(loader.dataset, IterableDataset) and not hasattr(loader.dataset, "state_dict"):
            memo[id(loader.dataset)] = loader.dataset
    seen, waiting, size = set(memo), [loader], 0
    while waiting:
        one = waiting.pop()
        if id(one) in seen or isinstance(one, (type, types.ModuleType)):
            continue
        seen.add(id(one))
        parts: Any = ()
        if isinstance(one, np.ndarray) and not one.flags.writeable:
            memo[id(one)] = one
        elif isinstance(one, torch.Tensor):
            size += one.numel() * one.element_size()
        elif hasattr(type(one), "nbytes"):
            size += one.nbytes
        elif hasattr(type(one), "memory_usage"):
            size += one.memory_usage().sum()
        elif isinstance(one, (list, tuple, set)):
            parts = one
        else:
            parts = (one if isinstance(one, dict) else getattr(one, "__dict__", {})).values()
        size += _OBJECT_BYTES * len(parts)
        if size > _BYTES_MAX:
            raise MemoryError("the loader is too large to copy")
        waiting += parts
    return copy.deepcopy(loader, memo)
