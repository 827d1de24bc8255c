"""What can be known about a loader without reading from it."""

from __future__ import annotations

from collections.abc import Sized
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from evershard._run.loaders.generators import KINDS
from evershard._run.loaders.sampler_epochs import parts_of
from evershard._torch.compat import libraries

INDEXED = (list, tuple, range, np.ndarray, torch.Tensor)


def is_stateful(loader: Any) -> bool:
    return hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict") and libraries.has_usable_state(loader)


def batch_size_of(loader: Any) -> int | None:
    sizes = (getattr(part, "batch_size", None) for part in parts_of(loader))
    return next((size for size in sizes if type(size) is int), None)


def is_repeatable(loader: Any) -> bool:
    """Whether starting a pass over it changes nothing but generators."""
    if type(loader) is not DataLoader or isinstance(loader.dataset, IterableDataset) or is_stateful(loader.dataset):
        return False
    return all(one is loader.dataset or type(one).__module__.startswith("torch.") for one in parts_of(loader))


def length_of(loader: Any) -> int | None:
    # Asking an iterable dataset's loader for its length makes it check that length.
    is_known = isinstance(loader, Sized) and not isinstance(getattr(loader, "dataset", None), IterableDataset)
    try:
        return len(loader) if is_known else None
    except (TypeError, NotImplementedError):
        return None


def generators_in(loader: Any) -> list[Any]:
    # accelerate wraps the batch sampler once more.
    inner = [one for part in parts_of(loader)[1:] for one in parts_of(part)] if libraries.is_prepared(loader) else []
    found = (getattr(part, "generator", None) for part in (*parts_of(loader), *inner))
    return list({id(one): one for one in found if isinstance(one, KINDS)}.values())


def may_carry(loader: Any) -> bool:
    kind = type(loader)
    if issubclass(kind, DataLoader):
        return is_stateful(kind) or bool(getattr(loader, "persistent_workers", False))
    return all(any(name in vars(base) for base in kind.__mro__) for name in ("load_state_dict", "__iter__"))
