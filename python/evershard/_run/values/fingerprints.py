"""Small stand-ins for a script's values, which differ if the values have changed. None of them keeps a value alive."""

from __future__ import annotations

import _random
import collections
import itertools
import random
from collections.abc import Iterable
from types import GeneratorType
from typing import Any

import numpy as np
import torch

from evershard._run.values import variables
from evershard._torch.compat import memory

GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
CONTAINERS = (list, tuple, dict, collections.deque, set)
#: Of larger containers, only this many parts are read.
_ITEMS_MAX = 64
_TEXT_MAX = 200
_COUNTED_ITERATORS: tuple[type, ...] = (type(iter([])), type(iter(())), type(iter(range(0))))


def of_scalar(value: Any) -> object:
    """Any other value gets None, and None itself an empty tuple."""
    kind = type(value)
    if kind is int or kind is bool:
        return value
    if kind is float:
        return value if value == value else "nan"
    if kind is str or kind is bytes:
        return len(value), hash(value[:_TEXT_MAX])
    if value is None:
        return ()
    if issubclass(kind, np.generic):
        return np.generic.tobytes(value)
    return None


def of_generator(generator: Any) -> object:
    """It calls the base class, because a subclass may be the script's."""
    kind = type(generator)
    if issubclass(kind, random.Random):
        return hash(_random.Random.getstate(generator))
    if variables.derives(kind, torch.Generator):
        return hash(torch.Generator.get_state(generator).numpy().tobytes())
    if issubclass(kind, np.random.Generator):
        return _of_numpy_state(vars(np.random.Generator)["bit_generator"].__get__(generator).state)
    return _of_numpy_state(np.random.RandomState.get_state(generator, legacy=False))


def of_array(array: Any) -> object:
    """A mapped file is not read, because that could wait for a disk."""
    if type(array) is not np.ndarray or array.dtype.kind in "OVT":
        return id(array)
    # For a result of ``broadcast_arrays``, ``flags.writeable`` would give a warning.
    address, is_read_only = array.__array_interface__["data"]
    if is_read_only or issubclass(type(array.base), np.memmap):
        return id(array)
    return array.shape, hash(memory.sample(address, array.shape, array.strides, array.itemsize, memory.ELEMENTS_MAX))


def of_iterator(iterator: Any, attributes: dict[str, object]) -> object:
    """Its position, as far as that shows. None for a generator that is running."""
    kind = type(iterator)
    if kind is itertools.count:
        return repr(iterator)
    if variables.derives(kind, _COUNTED_ITERATORS):
        return iterator.__length_hint__()
    if kind is not GeneratorType:
        return tuple(map(of_scalar, attributes.values()))
    if (position := variables.position_of(iterator)) is None:
        return None
    instruction, own = position
    return instruction, tuple((of_scalar(one), id(one)) for one in own.values())


def items_of(container: Any) -> tuple[int, list[tuple[object, object]]]:
    """The length of one of the `CONTAINERS`, and some of its items with their keys."""
    base: Any = next(one for one in CONTAINERS if issubclass(type(container), one))
    length = base.__len__(container)
    if base is set:
        return length, []
    if base is dict:
        return length, _ends(length, dict.items(container), reversed(dict.items(container)))
    if base is collections.deque:
        backwards = zip(itertools.count(length - 1, -1), base.__reversed__(container))
        return length, _ends(length, enumerate(base.__iter__(container)), backwards)
    stride = length // _ITEMS_MAX + 1
    return length, list(zip(itertools.count(0, stride), base.__getitem__(container, slice(None, None, stride))))


def _ends(length: int, forwards: Iterable[Any], backwards: Iterable[Any]) -> list[tuple[object, object]]:
    try:
        if length <= _ITEMS_MAX:
            return list(forwards)
        return [*itertools.islice(forwards, _ITEMS_MAX // 2), *itertools.islice(backwards, _ITEMS_MAX // 2)]
    except RuntimeError:
        # Another thread has changed its size.
        return []


def _of_numpy_state(state: object) -> object:
    if isinstance(state, dict):
        return tuple(map(_of_numpy_state, state.values()))
    return hash(state.tobytes()) if isinstance(state, np.ndarray) else state
