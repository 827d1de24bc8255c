"""Remembers how the tensors of a state were encoded, so that the next tick only has to see that they are the same.

A *run* is adjacent tensors of a dict or list, or adjacent dicts of tensors: a module's weights or an optimizer's slots.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

TENSORS = frozenset({torch.Tensor, torch.nn.Parameter})
_KEYS = frozenset({str, int})
_FORM = operator.attrgetter("dtype", "shape", "is_cpu")


class Rendered:
    """The JSON of adjacent entries of a list, in place of those entries."""

    def __init__(self, text: str):
        self.text = text


class Run(NamedTuple):
    #: Everything that `text` and `views` depend on, except the run's offset.
    signature: tuple[Any, ...]
    text: Rendered
    #: The bytes of each tensor that is in CPU memory. A view keeps its memory, so no other tensor gets that address.
    views: list[np.ndarray | None]
    size: int


#: The runs of the common section, by their offsets.
Layout = dict[int, Run]


def belongs_to_run(value: Any) -> bool:
    kind = type(value)
    return kind in TENSORS or (kind is dict and bool(value) and TENSORS.issuperset(map(type, value.values())))


def flatten(keys: Sequence[Any] | None, values: Sequence[Any]) -> tuple[list[torch.Tensor], tuple[Any, ...]] | None:
    """A run's tensors and its signature. None if it has unusual keys or tensors."""
    tensors: list[torch.Tensor] = []
    inner: list[Any] = []
    for one in values:
        if type(one) is dict:
            tensors += one.values()
            inner += one
        else:
            tensors.append(one)
    if not _KEYS.issuperset(map(type, (*(keys or ()), *inner))):
        return None
    sizes = [len(one) if type(one) is dict else 0 for one in values]
    try:
        memory = [*map(torch.Tensor.data_ptr, tensors)], [*map(torch.Tensor.stride, tensors)]
    except RuntimeError:
        # A sparse tensor has no address.
        return None
    return tensors, (keys, inner, sizes, [*map(_FORM, tensors)], memory)
