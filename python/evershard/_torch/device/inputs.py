"""Finds the tensors and arrays in a batch or in a call's arguments, in any container, and never changes them."""

from __future__ import annotations

import collections
import contextlib
import copy
import inspect
import itertools
import math
from collections.abc import Iterable, Mapping
from typing import Any, Optional

import numpy as np
import torch
from torch import nn

from evershard._torch.device.bus import download

NESTING_MAX = 6
#: A batch may refer to its whole dataset. These limit the values that are visited in one container, and in all.
CHILDREN_MAX, VISITS_MAX = 1 << 12, 1 << 15
#: Enough to tell most inputs apart.
FIRST_IDS = 16

#: The keys, positions and attribute names that lead to an input.
Path = tuple
#: The range of an input's axes that numbers its fields. With ``(1, 2)``, field ``i`` is ``input[:, i]``.
Axes = tuple[int, Optional[int]]
WHOLE: Axes = (0, 0)

_SEQUENCES = (list, tuple, collections.deque)
_OPAQUE = (int, float, str, bytes, type(None), type, torch.Tensor, np.ndarray, np.generic, nn.Module)


class Ids:
    """The values of one input as ids, as they were. The program may change the input itself."""

    def __init__(self, ids: np.ndarray, shape: tuple[int, ...]):
        self.data, self._shape = ids.tobytes(), shape
        #: Results that were computed from this input alone.
        self.cache: dict[Any, Any] = {}

    def fields(self, axes: Axes) -> np.ndarray:
        """A row for each field."""
        if axes == WHOLE:
            return np.frombuffer(self.data, np.int64)[None]
        if axes not in self.cache:
            before, count, after = split(self._shape, axes)
            ids = np.frombuffer(self.data, np.int64).reshape(before, count, after)
            self.cache[axes] = ids.swapaxes(0, 1).reshape(count, before * after)
        return self.cache[axes]


def split(shape: tuple[int, ...], axes: Axes) -> tuple[int, int, int]:
    """The sizes before, within and after these axes."""
    start, stop = axes
    return math.prod(shape[:start]), math.prod(shape[start:stop]), 1 if stop is None else math.prod(shape[stop:])


class Inputs:
    """Reads each input at most once.

    Args:
        earlier: shares its work on inputs that are equal, as those of a batch and of a call usually are.
    """

    def __init__(self, value: Any, earlier: Inputs | None = None):
        self._values: dict[Path, Any] = {(): _opened(value)}
        self._arrays: dict[Path, Any] | None = None
        #: The inputs that have been read. None if no tensor or array is at the path.
        self.ids: dict[Path, Ids | None] = {}
        #: By their shape and first ids.
        self._similar: dict[tuple, Ids] = {}
        self._earlier = {} if earlier is None else earlier._similar

    def read(self, paths: Iterable[Path]) -> None:
        """Adds these inputs to `ids`."""
        values = {path: self._at(path) for path in paths if path not in self.ids}
        arrays = {path: value for path, value in values.items() if _could_be_ids(value)}
        read = dict(zip(arrays, _as_ids(list(arrays.values()))))
        for path, value in values.items():
            found = None
            if path in read:
                ids, shape = read[path], tuple(value.shape)
                start = (shape, ids[:FIRST_IDS].tobytes())
                found = self._earlier.get(start)
                if found is None or not found.data.startswith(ids.data):
                    found = Ids(ids, shape)
                self._similar[start] = found
            self.ids[path] = found

    def arrays(self) -> dict[Path, Any]:
        """All tensors and arrays that could be ids, the least nested first."""
        if self._arrays is None:
            self._arrays = {}
            paths: list[Path] = [()]
            for path in paths:
                value = self._values[path]
                if _could_be_ids(value):
                    self._arrays[path] = value
                elif len(path) < NESTING_MAX and len(paths) < VISITS_MAX:
                    for name, child in _children(value):
                        paths.append(inner := (*path, name))
                        if inner not in self._values:
                            self._values[inner] = _opened(child)
        return self._arrays

    def _at(self, path: Path) -> Any:
        if path not in self._values:
            outer, child = path[:-1], None
            parent = self._values[outer] if outer in self._values else self._at(outer)
            try:
                if type(parent) is dict or isinstance(parent, _SEQUENCES):
                    child = parent[path[-1]]
                else:
                    child = (parent if isinstance(parent, Mapping) else attributes_of(parent)).get(path[-1])
            except Exception:
                # The inputs have another structure this time.
                pass
            self._values[path] = child if type(child) is torch.Tensor else _opened(child)
        return self._values[path]


def _children(value: Any) -> list[tuple[Any, Any]]:
    if isinstance(value, _SEQUENCES):
        return list(enumerate(itertools.islice(value, CHILDREN_MAX)))
    # A mapping of the program's own may fail, which must cost only the prediction.
    with contextlib.suppress(Exception):
        items = (value if isinstance(value, Mapping) else attributes_of(value)).items()
        return list(itertools.islice(items, CHILDREN_MAX))
    return []


def attributes_of(value: Any) -> dict[str, Any]:
    """What an object stores. Its properties and its ``__getattr__`` do not run."""
    found: dict[str, Any] = {}
    if isinstance(value, _OPAQUE) or inspect.ismodule(value):
        return found
    with contextlib.suppress(AttributeError):
        found.update(object.__getattribute__(value, "__dict__"))
    for kind in type(value).__mro__:
        for name, slot in vars(kind).items() if vars(kind).get("__slots__") else ():
            if inspect.ismemberdescriptor(slot):
                with contextlib.suppress(AttributeError):
                    found[name] = slot.__get__(value)
    return found


def _opened(value: Any) -> Any:
    """Turns TorchRec's ``KeyedJaggedTensor`` into the ids of each feature."""
    if type(value).__name__ != "KeyedJaggedTensor":
        return value
    # Its methods store their results in it, and ``to()`` does not move all of them.
    jagged = copy.copy(value)
    values, offsets = jagged.values(), jagged.offsets()
    if not (_could_be_ids(values) and _could_be_ids(offsets)):
        return None
    ids, starts = _as_ids([values, offsets])
    bounds = starts[np.cumsum([0, *jagged.stride_per_key()])].tolist()
    return {name: ids[start:stop] for name, start, stop in zip(jagged.keys(), bounds, bounds[1:])}


def _could_be_ids(value: Any) -> bool:
    if type(value) is not torch.Tensor:
        return isinstance(value, np.ndarray) and value.dtype.kind in "biuf"
    is_special = value.requires_grad or value.is_nested or value.is_quantized or value.is_meta
    return value.layout == torch.strided and not (is_special or value.dtype.is_complex)


def _as_ids(values: list[Any]) -> list[np.ndarray]:
    """Those that are on a device share one copy."""
    remote = [one for one in values if type(one) is torch.Tensor and not one.is_cpu]
    read = dict(zip(map(id, remote), download(remote))) if remote else {}
    return [_flat_ids(read.get(id(one), one)) for one in values]


def _flat_ids(value: Any) -> np.ndarray:
    if type(value) is not torch.Tensor:
        with np.errstate(invalid="ignore"):
            return np.asarray(value).astype(np.int64, copy=False).ravel()
    return (value if value.dtype is torch.int64 else value.long()).numpy().ravel()
