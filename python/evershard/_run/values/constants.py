"""Recognizes a start whose model or data was built differently, although no loop shows that.

A model may draw a hash function or number a vocabulary when it is built. And a finished run reads no batch. The
summaries here are a stored format.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
import zlib
from collections.abc import Collection, Iterable
from typing import Any

import numpy as np
import torch

from evershard._run.loaders import samples
from evershard._run.loaders.checksums import checksum
from evershard._run.values import stamps
from evershard._run.values.kinds import PLAIN_TENSORS
from evershard._run.values.rules import Judge
from evershard._run.values.slots import Entries, Slot
from evershard._torch.compat import memory

#: A smaller number, or a shorter list of them, is usually an option that may change, such as a limit or a rank.
_NUMBER_MIN = 1024
_LENGTH_MIN = 16
_CONSTANTS_MAX = 128
#: Other hardware computes a table of floats with other rounding.
_FLOATS = 4
_TOLERANCE = 0.02
_YEAR = 365 * 86400


def of_model(holders: Iterable[Entries], judge: Judge) -> dict[str, list[Any]]:
    """By label, for the attributes of the script's own classes: what a message calls it, and its summary."""
    found: dict[str, list[Any]] = {}
    for entries in holders:
        holder = entries.holder
        values = holder.read() if holder.is_in_model and holder.is_own and holder.traits is not None else None
        for slot in filter(None, entries.slots.values()) if values is not None else ():
            with contextlib.suppress(*stamps.OF_READING):
                summary = _summary_of((values or {})[slot.name]) if len(found) < _CONSTANTS_MAX else None
                if summary is not None and judge.rules_of(slot).is_scripts and not judge.rules_of(slot).is_timer:
                    found[f"{holder.label}.{slot.name}"] = [slot.path, summary]
    return found


def differing(before: dict[str, list[Any]], now: dict[str, list[Any]], changing: Collection[str]) -> list[str]:
    """The labels of those that both starts have, and that training does not change."""
    shared = (label for label in before if label in now and label not in changing)
    return [label for label in shared if not _are_alike(before[label][1], now[label][1])]


def source_of(data: object, slots: Iterable[Slot]) -> list[Any] | None:
    """The holder and name of the variable that has had this data since the first loop, its length and its checksum."""
    for candidate in (data, samples.dataset_of(data)):
        for slot in slots:
            if slot.identity == id(candidate) and not slot.is_changed and slot.alias is None:
                return [slot.owner.holder.label, slot.name, *samples.describe(samples.dataset_of(candidate))]
    return None


def _summary_of(value: Any) -> object:
    if type(value) is float:
        return value if math.isfinite(value) and abs(value - time.time()) > _YEAR else None
    if type(value) is int:
        is_usual = abs(value) < _NUMBER_MIN or value in (os.getpid(), os.getppid()) or abs(value - time.time()) < _YEAR
        return None if is_usual else value
    if type(value) in (list, tuple, dict):
        numbers = list(value.values() if type(value) is dict else value)
        if set(map(type, numbers)) != {int} or (len(numbers) < _LENGTH_MIN and max(numbers) < _NUMBER_MIN):
            return None
        return f"{checksum(value, reads_device=False):08x}"
    if type(value) is np.ndarray and value.dtype.kind in "iuf" and value.size:
        address = value.__array_interface__["data"][0]
        data = memory.sample(address, value.shape, value.strides, value.itemsize, _LENGTH_MIN)
        return _of_elements(np.frombuffer(data, value.dtype).tolist())
    if type(value) in PLAIN_TENSORS and value.layout == torch.strided and value.numel() and not value.is_meta:
        flat = value.detach().reshape(-1)
        return None if flat.is_complex() else _of_elements(flat[:: len(flat) // _LENGTH_MIN | 1].tolist())
    return None


def _of_elements(elements: list[Any]) -> object:
    if elements and type(elements[0]) is float:
        return [element if math.isfinite(element) else 0.0 for element in elements[-_FLOATS:]]
    return f"{zlib.crc32(repr(elements).encode()):08x}"


def _are_alike(old: Any, new: Any) -> bool:
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return bool(np.allclose(old, new, rtol=_TOLERANCE, atol=_TOLERANCE * max(map(abs, old))))
    return math.isclose(old, new, rel_tol=1e-6) if type(old) is type(new) is float else bool(old == new)
