"""Recognizes other data for a run whose epochs are all finished, so that none of its loops sees that data.

Each start summarizes the data in the script's variables at its first epoch, without reading a batch. The run's
description keeps the summaries of those that it went on to train. They are a stored format.
"""

from __future__ import annotations

import contextlib
import os
import re
import warnings
import zlib
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

from evershard._resume.table import Note
from evershard._run.checksums import checksum
from evershard._run.loaders import is_stateful
from evershard._run.membership import Membership
from evershard.errors import DataWarning

_SEQUENCES = (list, tuple, range, np.ndarray, torch.Tensor)
_VARIABLES_MAX, _ITEMS_MAX, _PARTS_MAX, _DEPTH_MAX = 8, 16, 256, 5


class Inventory:
    """That of the first rank."""

    def __init__(self, job: Membership, variables: Mapping[str, Any]):
        self._job = job
        self._found: dict[str, tuple[int, str]] = {}
        self._used: dict[str, str] = {}
        self._recorded = -1
        for name, value in variables.items():
            # Most variables have nothing to do with the run, and must not fail it.
            with contextlib.suppress(Exception):
                if _may_be_data(type(value)):
                    self._found[name] = id(value), _summary(value)

    def note(self, data: Any) -> None:
        """Precedes each loop."""
        ids = (id(data), id(data.dataset if isinstance(data, DataLoader) else data))
        for name, (identity, summary) in self._found.items():
            if identity in ids and len(self._used) < _VARIABLES_MAX:
                self._used[name] = summary

    def after_commit(self) -> None:
        if self._recorded != len(self._used):
            self._recorded = len(self._used)
            self._job.describe({"data": [self._job.size, self._used]})

    def compare(self) -> None:
        """For a start that has trained nothing."""
        ranks, before = self._job.table.read(Note.DESCRIPTION).get("data", (0, {}))
        now = {name: summary for name, (_, summary) in self._found.items()}
        changes = [f"{key} had {old} and now has {now[key]}" for key, old in before.items() if now.get(key, old) != old]
        if changes and ranks == self._job.size:
            warnings.warn(
                f"the data of run {self._job.name!r} differs from that of its last start ({'; '.join(changes)}), but "
                "its epochs are finished, so it has trained none of it: pass a new stage=",
                DataWarning,
                stacklevel=1,
            )


def _may_be_data(kind: type) -> bool:
    if issubclass(kind, (nn.Module, nn.Parameter, type)) or kind.__module__.startswith("evershard"):
        return False
    is_custom = hasattr(kind, "__iter__") and kind.__module__ != "builtins" and not issubclass(kind, Mapping)
    return is_custom or issubclass(kind, (*_SEQUENCES, Dataset))


def _summary(data: Any) -> str:
    facts = []
    if isinstance(data, DataLoader):
        facts, data = [f"batch size {data.batch_size}"], data.dataset
    if isinstance(data, (*_SEQUENCES, Dataset)) and not isinstance(data, IterableDataset) and hasattr(data, "__len__"):
        facts.append(f"length {len(data)}")
    parts = list(islice(_contents(data, 0), _PARTS_MAX))
    return ", ".join([*facts, f"checksum {zlib.crc32(repr([one for one in parts if one]).encode()):08x}"])


def _contents(value: Any, depth: int) -> Iterator[int]:
    """A checksum for each part. It is 0 for what may differ between equal starts, such as a seed or a directory."""
    if isinstance(value, (str, os.PathLike)):
        name = os.path.basename(value)
        yield checksum(name, False) if re.search(r"\.[a-z]\w*$", name) else 0
    elif isinstance(value, (range, np.ndarray, torch.Tensor)):
        yield checksum(value, reads_device=False)
    elif type(value).__module__.startswith("pandas") and hasattr(type(value), "iloc"):
        yield checksum(value.iloc[:: len(value) // _PARTS_MAX + 1], False)
    elif depth == _DEPTH_MAX:
        yield 0
    elif isinstance(value, (list, tuple)):
        yield len(value)
        for one in (*value[-1:], *value[:: len(value) // _ITEMS_MAX + 1]):
            yield from [checksum(one, False)] if isinstance(one, (int, float)) else _contents(one, depth + 1)
    else:
        yield 0
        is_open = _may_be_data(type(value)) or hasattr(type(value), "__dataclass_fields__")
        members = value if isinstance(value, dict) else getattr(value, "__dict__", {}) if is_open else {}
        for key in sorted(members, key=str) if len(members) <= _PARTS_MAX else ():
            # A loader's state may hold its order, which a script then need not seed.
            if not (is_stateful(type(value)) and _is_permutation(members[key])):
                yield from _contents(members[key], depth + 1)


def _is_permutation(value: Any) -> bool:
    if isinstance(value, (np.ndarray, torch.Tensor)):
        return value.ndim == 1 and bool(value.sum() == len(value) * (len(value) - 1) // 2)
    is_whole = isinstance(value, list) and all(type(one) is int for one in value)
    return is_whole and sum(value) == len(value) * (len(value) - 1) // 2
