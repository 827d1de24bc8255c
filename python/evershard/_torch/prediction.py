"""Predicts the ids of lookups from the inputs of a call or a batch, by what the previous one looked up.

Ids are predicted if they are an input, or a slice of one along its second dimension, perhaps plus a constant and
modulo the table's size. A lookup uses a prediction only if its ids are exactly the predicted ones.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

NESTING_MAX = 5
#: With fewer samples, unrelated ids too often differ by a constant.
SHIFTED_SAMPLES_MIN = 8
MANY_IDS_MIN = 1024
#: Enough to tell most inputs apart.
FIRST_IDS = 16

#: The embedding module, the path to an input, an index into it or None, and optionally a shift for each id of a sample.
Step = tuple
#: A module and the bytes of its ids.
Key = tuple[Any, bytes]


class _ManyIds(bytes):
    """Hashing all their bytes would take ten times as long as copying and comparing them."""

    __hash__ = bytes.__len__


def key_of(module: Any, ids: np.ndarray) -> Key:
    return module, ids.tobytes() if ids.size < MANY_IDS_MIN else _ManyIds(ids.tobytes())


def ids_in(key: Key) -> np.ndarray:
    return np.frombuffer(key[1], np.int64)


class _Copy:
    """The ids of one input as they were. The program may change the input itself."""

    def __init__(self, ids: np.ndarray, shape: tuple[int, ...]):
        self.data, self._shape = ids.tobytes(), shape
        #: By module, column and shift. Equal keys that are one object compare without reading their bytes.
        self.keys: dict[tuple, Key] = {}
        self._columns: np.ndarray | None = None

    def ids(self, column: int | None) -> np.ndarray:
        return np.frombuffer(self.data, np.int64) if column is None else self.columns()[column]

    def columns(self) -> np.ndarray:
        if self._columns is None:
            self._columns = self.ids(None).reshape(self._shape).swapaxes(0, 1).reshape(self._shape[1], -1)
        return self._columns


class Prediction:
    """The lookups that `plan` expects for these inputs, and the plan for the next inputs.

    Args:
        earlier: shares its work on inputs that are equal, as those of a batch and of a call usually are.
    """

    def __init__(self, inputs: Any, plan: list[Step], earlier: Prediction | None = None):
        self._inputs, self._plan = dict(tensors_in(inputs)), plan
        self._copies: dict[tuple, _Copy] = {}
        #: By their shape and first ids.
        self._similar: dict[tuple, _Copy] = {}
        self._expected: dict[Key, dict[Step, None]] | None = None
        #: An ordered set.
        self.confirmed: dict[Step, None] = {}
        for path in {step[1] for step in plan} & self._inputs.keys():
            self._copy(path, earlier)
        self.is_empty = not self._copies

    def expected(self) -> dict[Key, dict[Step, None]]:
        """Each lookup with the steps that predict it. Another thread may make the first call."""
        if self._expected is None:
            expected: dict[Key, dict[Step, None]] = {}
            for step in self._plan:
                copy = self._copies.get(step[1])
                key = copy and (copy.keys.get((step[0], step[2:])) or _key_in(copy, step))
                if key:
                    expected.setdefault(key, {})[step] = None
            self._expected = expected
        return self._expected

    def learn(self, key: Key) -> bool:
        """Records which inputs the ids of a lookup came from, and returns whether there are any."""
        steps = (self._expected or self.expected()).get(key)
        if steps is None:
            module, ids = key[0], ids_in(key)
            steps = dict.fromkeys(self._equal(module, ids)) or dict.fromkeys(self._shifted(module, ids))
        self.confirmed.update(steps)
        return bool(steps)

    def _copy(self, path: tuple, earlier: Prediction | None = None) -> _Copy:
        if path not in self._copies:
            ids, shape = _as_ids(self._inputs[path]), tuple(self._inputs[path].shape)
            start = (shape, ids[:FIRST_IDS].tobytes())
            copy = earlier._similar.get(start) if earlier else None
            if copy is None or not copy.data.startswith(ids.data):
                copy = _Copy(ids, shape)
            self._copies[path] = self._similar[start] = copy
        return self._copies[path]

    def _candidates(self, count: int) -> Iterator[tuple[tuple, bool, np.ndarray]]:
        """For each input with parts of `count` ids: its path, whether they are columns, and a row for each part."""
        for path, tensor in self._inputs.items():
            if tensor.numel() == count:
                yield path, False, _as_ids(tensor)[None]
            elif tensor.dim() > 1 and tensor.numel() == count * tensor.shape[1] > 0:
                yield path, True, self._copy(path).columns()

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


def _key_in(copy: _Copy, step: Step) -> Key | None:
    """None if the input no longer has the shape that the step needs."""
    module, _, column, *shift = step
    with contextlib.suppress(IndexError, ValueError):
        ids = copy.ids(column)
        if shift:
            ids = _wrapped(ids.reshape(-1, len(shift)) + shift, module).reshape(-1)
        return copy.keys.setdefault((module, step[2:]), key_of(module, ids))
    return None


def _wrapped(ids: np.ndarray, module: Any) -> np.ndarray:
    return ids % module.num_embeddings if 0 < (module.num_embeddings or 0) < 1 << 63 else ids


def _as_ids(tensor: torch.Tensor) -> np.ndarray:
    is_plain = tensor.dtype is torch.int64 and tensor.is_cpu
    return (tensor if is_plain else tensor.to("cpu", torch.int64)).numpy().ravel()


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
