"""Recognizes data whose order depends on timing or on the clock. It imports no library, and reads no data."""

from __future__ import annotations

import types
from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader

#: The attributes in which loaders, datasets, nodes and progress bars keep what they read from.
_SOURCES = ("dataset", "base_dataloader", "loader", "root", "source", "iterable")
_SOURCE_LISTS = ("datasets", "pipeline")
_PARTS_MAX = 1000
_LEASE = "lease the files to the ranks with es.Partitions"


def disorder_of(data: Any) -> tuple[str, str] | None:
    """Why a second pass over it has another order even with the same seeds, and what is exact instead."""
    return next(filter(None, map(_disorder_of_part, _parts(data))), None)


def _disorder_of_part(part: Any) -> tuple[str, str] | None:
    kind = f"{type(part).__module__}.{type(part).__name__}"
    # A generator has only the name of its function.
    function = part.__qualname__ if isinstance(part, types.GeneratorType) else ""
    options = _attributes(part)
    if kind.startswith("ray.data.") or function.startswith("DataIterator."):
        return "Ray Data hands out its blocks as they become ready", _LEASE
    is_parallel = isinstance(part, DataLoader) or kind.startswith("torchdata.")
    if is_parallel and not options.get("in_order", True) and options.get("num_workers", 0) > 1:
        return f"its {type(part).__name__} has in_order=False", "pass in_order=True"
    if kind == "multiprocessing.pool.IMapUnorderedIterator":
        return "imap_unordered() yields results as they become ready", "use imap()"
    if function == "as_completed":
        return "as_completed() yields results as they become ready", "use the executor's map()"
    if kind == "webdataset.shardlists.ResampledShards" and not options.get("deterministic", True):
        return "WebDataset resamples its shards by the clock", f"pass deterministic=True, or {_LEASE}"
    if kind == "webdataset.filters.FilterFunction":
        stage = getattr(options.get("f"), "__name__", "").lstrip("_")
        given = options.get("kw", {})
        if stage == "shuffle" and given.get("seed") is None and given.get("rng") is None:
            return "WebDataset seeds its shuffle() by the clock", f"pass seed= to it, or {_LEASE}"
    return None


def _parts(data: Any) -> Iterator[Any]:
    """The data, and what it reads from."""
    waiting = [data]
    for _ in range(_PARTS_MAX):
        if not waiting:
            return
        part = waiting.pop()
        yield part
        attributes = _attributes(part)
        waiting += [attributes[name] for name in _SOURCES if name in attributes]
        for name in _SOURCE_LISTS:
            if type(attributes.get(name)) in (list, tuple):
                waiting += attributes[name][:_PARTS_MAX]


def _attributes(part: Any) -> dict[str, Any]:
    """Without running the object's own code."""
    try:
        found = object.__getattribute__(part, "__dict__")
    except AttributeError:
        return {}
    return found if isinstance(found, dict) else {}
