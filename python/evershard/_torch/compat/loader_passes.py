"""Reaches into one pass over a map-style ``DataLoader``, which has no public way to skip a batch unloaded."""

from __future__ import annotations

import sys
import types
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from torch.utils.data import DataLoader

from evershard._torch.compat import private


def has_plain_passes(loader: Any) -> bool:
    """Whether the other functions apply to it."""
    kind = type(loader)
    return issubclass(kind, DataLoader) and kind.__iter__ is DataLoader.__iter__ and private.has_plain_iterator(loader)


def begin(loader: Any, wrap: Callable[[Iterable[Any]], Iterable[Any]], fetch: Callable[[Any, Any], Any]) -> Any:
    """``iter(loader)``, with the indices of each batch from ``wrap(sampler)``. Other passes are not affected.

    Without workers, `fetch` makes each batch. It gets PyTorch's function for that, and the item of `wrap`.
    """
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    sampler, running = getattr(loader, name), loader._iterator if loader.persistent_workers else None
    vars(loader)[name] = wrapped = wrap(sampler)
    try:
        if running is not None:
            running._index_sampler = wrapped
        running = iter(loader)
    finally:
        vars(loader)[name] = sampler
        if running is not None:
            running._index_sampler = sampler
    if not loader.num_workers:
        load = running._dataset_fetcher.fetch
        running._dataset_fetcher = types.SimpleNamespace(fetch=lambda item: fetch(load, item))
    return running


def parts_in_worker() -> tuple[object, object]:
    """This worker process's copies of the dataset and of ``collate_fn``, which has no public name there."""
    frame: types.FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name != "_worker_loop":
        frame = frame.f_back
    return (None, None) if frame is None else (frame.f_locals["dataset"], frame.f_locals["collate_fn"])


def unassigned(iterator: Any) -> tuple[int, Iterator[Any]]:
    """How many batches are loaded or given to workers, and the indices of the others. Reading those skips them."""
    return getattr(iterator, "_send_idx", iterator._num_yielded), iterator._sampler_iter
