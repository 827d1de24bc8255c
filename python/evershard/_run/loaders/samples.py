"""Recognizes a dataset without a call of the script's code, which could change what the training reads.

The checksums are a stored format.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping, Sequence, Sized
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, Subset, TensorDataset

from evershard._run.loaders.checksums import checksum

_SAMPLES = 16
_DEPTH_MAX = 4


def dataset_of(data: object) -> object:
    return data.dataset if isinstance(data, DataLoader) else data


def describe(dataset: object) -> tuple[int | None, str | None]:
    """Its length and a checksum, as far as they can be known. Data that cannot be compared must still train."""
    length = None
    with contextlib.suppress(Exception):
        length = None if hasattr(dataset, "load_state_dict") else count_of(dataset)
        if length and (sample := sample_of(dataset)):
            return length, f"{checksum(without_folders(sample), reads_device=False):08x}"
    return length, None


def compare(before: Sequence[Any], now: Sequence[Any], may_grow: bool) -> list[tuple[str, object, object]]:
    """Takes two results of `describe`. Grown data has other samples at the places that the checksum covers."""
    if before[0] is None or now[0] is None or (may_grow and now[0] > before[0]):
        return []
    has_sums = before[0] == now[0] and before[1] is not None and now[1] is not None
    return [
        ("the checksum of the data", before[1], now[1]) if has_sums else ("the length of the data", before[0], now[0])
    ]


def count_of(data: object) -> int | None:
    try:
        return len(data) if isinstance(data, Sized) and not isinstance(data, IterableDataset) else None
    except (TypeError, NotImplementedError):
        return None


def sample_of(data: Any, depth: int = 0) -> list[object]:
    """Evenly spaced parts of the data. Empty if it has none that can be read safely."""
    length = count_of(data)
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
    return [found for one in parts if (found := sample_of(one, depth + 1))]


def _is_arrow(data: object) -> bool:
    return isinstance(data, getattr(sys.modules.get("datasets"), "Dataset", ()))


def _is_plain_mapping(value: object) -> bool:
    return type(value) is dict or type(value).__name__ == "BatchEncoding"


def _is_column(value: Any, length: int) -> bool:
    """Whether an attribute of the script's dataset has something for each sample, as the result of a tokenizer does."""
    if _is_plain_mapping(value) and value and all(count_of(one) == length for one in value.values()):
        return True
    return not isinstance(value, Mapping) and count_of(value) == length


def without_folders(value: object) -> object:
    """Each job may copy the same files to a scratch directory of its own."""
    if isinstance(value, str):
        return value.rpartition("/")[2] if value.startswith("/") else value
    if type(value) is dict:
        return {key: without_folders(one) for key, one in value.items()}
    return [without_folders(one) for one in value] if type(value) is list or type(value) is tuple else value
