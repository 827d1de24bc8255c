"""Recognizes a start whose trainer has other data or arguments than those that have trained the run.

A finished run skips all of its loops, so their own comparison never sees the data. A dataset is sampled without a call
of the script's code, which could change what the training reads.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import warnings
import zlib
from collections.abc import Mapping, Sized
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, IterableDataset, Subset, TensorDataset

from evershard._run.loaders.checksums import checksum
from evershard.errors import DataWarning

_SAMPLES = 16
_DEPTH_MAX = 4
_CHECKSUM = "the checksum of the data"
_NAME = "the checksum of data="


def checksum_of_name(data: object) -> str | None:
    """Of the option ``data=``."""
    if data is None:
        return None
    with contextlib.suppress(TypeError):
        return f"{zlib.crc32(json.dumps(data, sort_keys=True, default=os.fspath).encode()):08x}"
    if sample := _sample(data):
        return f"{checksum([_length_of(data), _without_folders(sample)], reads_device=False):08x}"
    raise TypeError(f"data= cannot identify this {type(data).__name__}: pass a name or a list of files")


class Sources:
    """`trained` is part of the trainer's state. Its keys and values are a stored format."""

    def __init__(self, run: str, named: str | None):
        self._run = run
        self._named = named
        self.current: dict[str, str] = {}
        #: What the start that took the last step had. Empty before that step, and after release 0.8.0.
        self.trained: dict[str, str] = {}
        self._has_stepped = False

    def describe(self, dataset: object, arguments: Mapping[str, object]) -> None:
        """Precedes the training."""
        self.current = {name: repr(value) for name, value in arguments.items()}
        if self._named is not None:
            self.current[_NAME] = self._named
            return
        # Data that cannot be compared must still train.
        with contextlib.suppress(Exception):
            if (length := _length_of(dataset)) is not None:
                self.current["the number of samples"] = str(length)
            if sample := _sample(dataset):
                self.current[_CHECKSUM] = f"{checksum(_without_folders(sample), reads_device=False):08x}"

    def note_step(self, is_first_rank: bool) -> None:
        """Precedes the commit of a step. A script may change its data between jobs on purpose, so this only prints."""
        if self._has_stepped:
            return
        self._has_stepped = True
        if is_first_rank and (changes := self._changes()):
            self._say(f"continues with other data or arguments than before ({changes})")
        self.trained = self.current

    def finish(self, is_first_rank: bool) -> None:
        """Follows the training. If this start has taken no step, its model is that of an earlier one."""
        if self._has_stepped or not is_first_rank:
            return
        if changes := self._changes():
            warnings.warn(
                f"run {self._run!r} has finished with other data or arguments ({changes}), so this start trains "
                "nothing, and its model has the weights of that run: give each fold or trial its own name, or pass a "
                "new stage= to train these weights further. If the data is the same, name it with data=",
                DataWarning,
                stacklevel=1,
            )
        elif not self.trained.keys() & self.current.keys() & {_CHECKSUM, _NAME}:
            self._say("cannot compare its data with that of its last step: name the data with run_trainer(data=)")

    def _changes(self) -> str:
        changed = (key for key, old in self.trained.items() if self.current.get(key, old) != old)
        return "; ".join(f"{key} was {self.trained[key]} and is now {self.current[key]}" for key in changed)

    def _say(self, text: str) -> None:
        print(f"run {self._run!r} {text}", file=sys.stderr, flush=True)


def _length_of(data: object) -> int | None:
    try:
        return len(data) if isinstance(data, Sized) and not isinstance(data, IterableDataset) else None
    except (TypeError, NotImplementedError):
        return None


def _sample(data: Any, depth: int = 0) -> list[object]:
    """Evenly spaced parts of the data. Empty if it has none that can be read safely."""
    length = _length_of(data)
    if not length or depth > _DEPTH_MAX:
        return []
    positions: list[int] = np.unique(np.linspace(0, length - 1, _SAMPLES, dtype=np.int64)).tolist()
    if type(data) in (list, tuple, range, np.ndarray, torch.Tensor):
        return [data[at] for at in positions]
    if _is_arrow(data):
        # The Arrow table neither decodes files nor applies a transform.
        return list(data.with_format("arrow")[positions].to_pylist())
    if type(data).__module__.startswith("pandas"):
        return [data.iloc[positions].to_numpy().tolist()]
    if isinstance(data, Mapping):
        parts = [data[key] for key in sorted(data, key=str)[:_SAMPLES]] if _is_plain_mapping(data) else []
    elif type(data) is Subset:
        parts = [data.indices, data.dataset]
    elif type(data) is ConcatDataset:
        parts = data.datasets
    elif type(data) is TensorDataset:
        parts = list(data.tensors)
    else:
        parts = [one for _, one in sorted(getattr(data, "__dict__", {}).items()) if _is_column(one, length)]
    return [found for one in parts if (found := _sample(one, depth + 1))]


def _is_arrow(data: object) -> bool:
    return isinstance(data, getattr(sys.modules.get("datasets"), "Dataset", ()))


def _is_plain_mapping(value: object) -> bool:
    return type(value) is dict or type(value).__name__ == "BatchEncoding"


def _is_column(value: Any, length: int) -> bool:
    """Whether an attribute of the script's dataset has something for each sample, as the result of a tokenizer does."""
    if _is_plain_mapping(value) and value and all(_length_of(one) == length for one in value.values()):
        return True
    return not isinstance(value, Mapping) and _length_of(value) == length


def _without_folders(value: object) -> object:
    """Each job may copy the same files to a scratch directory of its own."""
    if isinstance(value, str):
        return value.rpartition("/")[2] if value.startswith("/") else value
    if type(value) is dict:
        return {key: _without_folders(one) for key, one in value.items()}
    return [_without_folders(one) for one in value] if type(value) is list or type(value) is tuple else value
