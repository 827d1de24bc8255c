"""Finds and seeds the generators that a dataset or a ``collate_fn`` has of its own. It runs none of their code.

A generator's label and how its seed follows from that are a stored format.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import hashlib
import random
import types
from collections.abc import Iterable, Mapping
from typing import TypeAlias

import numpy as np
import torch

from evershard._torch.compat import script_code
from evershard._torch.device import attributes_of

Generator: TypeAlias = torch.Generator | np.random.Generator | np.random.RandomState | random.Random

_OBJECTS_MAX = 4000
#: A longer container is taken for data.
_ITEMS_MAX = 64
_GLOBAL = (torch.default_generator, *(getattr(one, "__self__", None) for one in (random.seed, np.random.rand)))
_LEAVES = (int, float, str, bytes, type(None), types.ModuleType, torch.Tensor, np.ndarray, random.SystemRandom)


def find(dataset: object, collate: object) -> dict[str, Generator]:
    """By label, which is the shortest way to each. The global generators are not among them."""
    found: dict[str, Generator] = {}
    seen = {id(one): one for one in _GLOBAL}
    waiting = collections.deque([("dataset", dataset), ("collate_fn", collate)])
    while waiting and len(seen) < _OBJECTS_MAX:
        label, value = waiting.popleft()
        if id(value) in seen or issubclass(type(value), _LEAVES):
            continue
        seen[id(value)] = value
        if isinstance(value, Generator):
            found[label] = value
        else:
            waiting += ((f"{label}.{name}", part) for name, part in _parts_of(value))
    return found


def seed(generators: Mapping[str, Generator], key: int) -> None:
    for label, generator in generators.items():
        number = int.from_bytes(hashlib.blake2b(ascii((key, label)).encode(), digest_size=8).digest(), "little")
        if isinstance(generator, torch.Generator):
            generator.manual_seed(number)
        elif isinstance(generator, np.random.Generator):
            generator.bit_generator.state = type(generator.bit_generator)(number).state
        elif isinstance(generator, np.random.RandomState):
            # Only its default algorithm takes a seed.
            with contextlib.suppress(TypeError):
                generator.seed(number & 0xFFFFFFFF)
        else:
            generator.seed(number)


def _parts_of(value: object) -> Iterable[tuple[object, object]]:
    if isinstance(value, (list, tuple, dict)):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return [(key, one) for key, one in items if type(key) in (int, str)] if len(value) <= _ITEMS_MAX else ()
    if isinstance(value, (types.MethodType, types.BuiltinMethodType)):
        return [("__self__", value.__self__), ("__func__", getattr(value, "__func__", None))]
    if isinstance(value, functools.partial):
        return [("func", value.func), ("args", value.args), ("keywords", value.keywords)]
    if isinstance(value, types.FunctionType):
        return script_code.named_by(value).items() if script_code.has(value) else ()
    if isinstance(value, type):
        return [*vars(value).items(), ("__bases__", value.__bases__)] if script_code.has(value) else ()
    return [*attributes_of(value).items(), ("__class__", type(value))]
