"""Predicts the ids of lookups from the inputs of a call or a batch, by what the previous one looked up.

Ids are predicted if they are an input, or a slice of one along its second dimension, perhaps plus a constant and
modulo the table's size. A lookup uses a prediction only if its ids are exactly the predicted ones.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

NESTING_MAX = 5
#: With fewer samples, unrelated ids too often differ by a constant.
SHIFTED_SAMPLES_MIN = 8
MANY_IDS_MIN = 1024

#: The embedding module, the path to an input, an index into it or None, and optionally a shift for each id of a sample.
Step = tuple
#: A module and the bytes of its ids.
Key = tuple[Any, bytes]


class _ManyIds(bytes):
    """Hashing all their bytes would take ten times as long as copying and comparing them."""

    __hash__ = bytes.__len__


def key_of(module: Any, ids: np.ndarray) -> Key:
    return module, ids.tobytes() if ids.size < MANY_IDS_MIN else _ManyIds(ids.tobytes())


class Prediction:
    """The lookups that `plan` expects for these inputs, and the plan for the next inputs."""

    def __init__(self, inputs: Any, plan: list[Step]):
        self._inputs = dict(tensors_in(inputs))
        self._columns: dict[tuple, np.ndarray] = {}
        self._steps: dict[Key, list[Step]] = {}
        self.ids: dict[Key, np.ndarray] = {}
        #: An ordered set.
        self.confirmed: dict[Step, None] = {}
        for step in plan:
            module, path, column, *shift = step
            try:
                ids = self._source(path, column)
                if shift:
                    ids = _wrapped(ids.reshape(-1, len(shift)) + shift, module).reshape(-1)
            except (KeyError, IndexError, ValueError):
                # The inputs have changed.
                continue
            key = key_of(module, ids)
            self.ids[key] = ids
            self._steps.setdefault(key, []).append(step)

    def learn(self, key: Key, ids: np.ndarray) -> bool:
        """Records which inputs the ids of a lookup came from, and returns whether there are any."""
        steps = self._steps.get(key) or list(self._equal(key[0], ids)) or list(self._shifted(key[0], ids))
        self.confirmed.update(dict.fromkeys(steps))
        return bool(steps)

    def _source(self, path: tuple, column: int | None) -> np.ndarray:
        return _as_ids(self._inputs[path]) if column is None else self._columns_of(path)[column]

    def _columns_of(self, path: tuple) -> np.ndarray:
        if path not in self._columns:
            tensor = self._inputs[path]
            self._columns[path] = _as_ids(tensor.transpose(0, 1)).reshape(tensor.shape[1], -1)
        return self._columns[path]

    def _candidates(self, count: int) -> Iterator[tuple[tuple, bool, np.ndarray]]:
        """For each input with parts of `count` ids: its path, whether they are columns, and a row for each part."""
        for path, tensor in self._inputs.items():
            if tensor.numel() == count:
                yield path, False, _as_ids(tensor)[None]
            elif tensor.dim() > 1 and tensor.numel() == count * tensor.shape[1] > 0:
                yield path, True, self._columns_of(path)

    def _equal(self, module: Any, ids: np.ndarray) -> Iterator[Step]:
        for path, are_columns, parts in self._candidates(len(ids)):
            for at in np.flatnonzero((parts == ids).all(1))[:1]:
                yield module, path, int(at) if are_columns else None

    def _shifted(self, module: Any, ids: np.ndarray) -> Iterator[Step]:
        for path, are_columns, parts in self._candidates(len(ids)):
            samples = len(self._inputs[path]) if self._inputs[path].dim() else 1
            if samples < SHIFTED_SAMPLES_MIN or not len(ids):
                continue
            parts, wanted = parts.reshape(len(parts), samples, -1), ids.reshape(samples, -1)
            # The first samples rule out most parts.
            shifts = _wrapped(wanted[:SHIFTED_SAMPLES_MIN] - parts[:, :SHIFTED_SAMPLES_MIN], module)
            for at in np.flatnonzero((shifts == shifts[:, :1]).all((1, 2))):
                if np.array_equal(_wrapped(parts[at] + shifts[at, 0], module), wanted):
                    yield module, path, int(at) if are_columns else None, *shifts[at, 0].tolist()
                    break


def _wrapped(ids: np.ndarray, module: Any) -> np.ndarray:
    return ids % module.num_embeddings if 0 < (module.num_embeddings or 0) < 1 << 63 else ids


def _as_ids(tensor: torch.Tensor) -> np.ndarray:
    return tensor.to("cpu", torch.int64).numpy().reshape(-1)


def tensors_in(value: Any, path: tuple = ()) -> Iterator[tuple[tuple, torch.Tensor]]:
    """The tensors and arrays in a nested value that could be ids, with their paths."""
    children: Any = ()
    if type(value) is torch.Tensor:
        if value.layout == torch.strided and not (value.requires_grad or value.is_nested or value.is_quantized):
            yield path, value
    elif isinstance(value, np.ndarray):
        if value.dtype in (np.int32, np.int64, np.uint64, np.float32, np.float64) and value.flags.carray:
            yield path, torch.from_numpy(value.view(np.int64) if value.dtype == np.uint64 else value)
    elif isinstance(value, Mapping):
        children = value.items()
    elif isinstance(value, (list, tuple)):
        children = enumerate(value)
    elif dataclasses.is_dataclass(value):
        children = ((field.name, getattr(value, field.name, None)) for field in dataclasses.fields(value))
    elif type(value).__name__ == "KeyedJaggedTensor":
        children = ((name, feature.values()) for name, feature in value.to_dict().items())
    if len(path) < NESTING_MAX:
        for name, child in children:
            yield from tensors_in(child, (*path, name))
