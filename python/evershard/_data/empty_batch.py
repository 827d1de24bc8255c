"""Makes a batch that has the structure, types and trailing dimensions of the others, and no samples.

Collate functions rarely accept an empty list, or lose the dtype if they do. So a batch of one sample is compared
with a batch of two, and whatever grows is cut back by as much.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
from collections.abc import Callable, Mapping
from numbers import Integral
from typing import Any


def empty_batch(build: Callable[[int], Any]) -> Any:
    """`build(n)` collates n copies of one sample. It is asked for 0 only if the comparison fails."""
    with contextlib.suppress(Exception):
        cuts: list[int] = []
        batch = _shrink(build(1), build(2), cuts)
        if cuts:
            return batch
    try:
        return build(0)
    except Exception as error:
        raise TypeError(
            "a worker that has run out of leased data needs a batch without samples, which cannot be derived from "
            "these batches: make the collate function return one for an empty list"
        ) from error


def _shrink(one: Any, two: Any, cuts: list[int]) -> Any:
    if one is two:
        return one
    if isinstance(one, Mapping):
        items = {key: _shrink(value, two[key], cuts) for key, value in one.items()}
        result: Any = copy.copy(one)
        result.update(items)
        return result
    if isinstance(one, (list, tuple)):
        if len(one) != len(two):
            return one[: _length(len(one), len(two), cuts)]
        parts = [_shrink(*pair, cuts) for pair in zip(one, two)]
        return type(one)(*parts) if hasattr(one, "_fields") else type(one)(parts)
    if hasattr(one, "shape") and hasattr(one, "dtype"):
        if one.shape != two.shape:
            return one[tuple(slice(a if a == b else _length(a, b, cuts)) for a, b in zip(one.shape, two.shape))]
        if ((one == two) | (one != one)).all():
            return one
    elif dataclasses.is_dataclass(one) or getattr(one, "__dict__", None):
        result = copy.copy(one)
        for name in getattr(one, "__dict__", None) or [field.name for field in dataclasses.fields(one)]:
            object.__setattr__(result, name, _shrink(getattr(one, name), getattr(two, name), cuts))
        return result
    elif one == two:
        return one
    # A count, such as the number of samples.
    if (isinstance(one, Integral) or one.shape == ()) and two == 2 * one:
        return 0 * one
    raise ValueError("a part of the batch depends on the samples, but its size does not")


def _length(one: int, two: int, cuts: list[int]) -> int:
    """Offsets that include the last one keep an entry."""
    cuts.append(2 * one - two)
    if cuts[-1] not in (0, 1):
        raise ValueError("a size is not proportional to the number of samples")
    return cuts[-1]
