"""Copies a loader that has a state, so that a restart can read a batch again without moving that loader."""

from __future__ import annotations

import copy
import types
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from evershard._torch.compat import local_state

_BYTES_MAX = 256 << 20
#: What each object counts for, which also bounds the time of a copy.
_OBJECT_BYTES = 512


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
