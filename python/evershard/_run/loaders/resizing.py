"""Continues a loop on another number of ranks, so that each of its samples is trained once.

That needs ranks which take turns in one order of all samples, as under a ``DistributedSampler``. The trained samples
are then the first of that order, whatever the number of ranks.
"""

from __future__ import annotations

import copy
from typing import Any

from torch.utils.data import BatchSampler, DistributedSampler, SequentialSampler

from evershard._run.loaders.loader_traits import batch_size_of, is_stateful, length_of
from evershard._run.stored.position import LoopStart
from evershard._torch.compat import libraries, loader_passes


def order_of(loader: Any, ranks: int) -> list[Any] | None:
    """What identifies that order, and then the samples of all ranks in one batch. None if the ranks share no order."""
    if is_stateful(loader) or length_of(loader) is None:
        return None
    if libraries.is_prepared(loader):
        sampler = loader.get_sampler() if hasattr(loader, "get_sampler") else None
        total = libraries.total_batch_size(loader)
        if total is None or type(sampler).__name__ not in ("SeedableRandomSampler", "SequentialSampler"):
            return None
        return ["batches", len(loader.dataset), getattr(sampler, "initial_seed", None), total]
    if not loader_passes.has_plain_passes(loader) or type(loader.batch_sampler) is not BatchSampler:
        return None
    sampler = loader.batch_sampler.sampler
    size = loader.batch_sampler.batch_size * ranks
    if type(sampler) is DistributedSampler and sampler.num_replicas == ranks:
        return ["samples", len(loader.dataset), sampler.seed if sampler.shuffle else None, size]
    return ["samples", len(loader.dataset), None, size] if type(sampler) is SequentialSampler and ranks == 1 else None


def continue_on(loader: Any, start: LoopStart, count: int, ranks: int) -> tuple[int, bool]:
    """The count of trained batches for today's ranks, and whether that is exact. It updates `start`."""
    new = order_of(loader, ranks)
    sizes = (start.get("batch_size") or 1, batch_size_of(loader) or 1) if start.get("batch_size") else (1, 1)
    # Releases up to 0.9.0 stored no order.
    old = start.get("order", new and [*new[:-1], sizes[0] * start["ranks"]])
    is_shared = old is not None and new is not None and old[:-1] == new[:-1]
    before, now = (old[-1], new[-1]) if old and new and is_shared else (sizes[0] * start["ranks"], sizes[1] * ranks)
    batches, samples = start.pop("resized", (0, 0))
    samples += (count - batches) * before
    is_over = count == start["length"] or bool(new and is_shared and samples >= new[1])
    start.update({"ranks": ranks, "order": new, "first": None, "last": None})
    if is_over and (length := length_of(loader)) is not None:
        return length, True
    if samples % now and new and is_shared and new[0] == "samples":
        start["resized"] = (samples // now, samples)
    return samples // now, not samples or (is_shared and (not samples % now or "resized" in start))


def view_of(loader: Any, start: LoopStart) -> Any:
    """The loader of this pass. After a resize, it leaves out the trained samples of a batch that was begun."""
    if "resized" not in start:
        return loader
    batches, samples = start["resized"]
    size, drops_last, sampler = (
        loader.batch_sampler.batch_size,
        loader.batch_sampler.drop_last,
        loader.batch_sampler.sampler,
    )
    ranks = start["ranks"]
    own = list(sampler)
    rest = own[-(-(samples - getattr(sampler, "rank", 0)) // ranks) :]
    # The ranks differ by at most one sample, and must have the same number of batches.
    most = len(own) - samples // ranks
    if drops_last:
        rest = rest[: (most - bool(samples % ranks)) // size * size]
    elif len(rest) < most and not len(rest) % size:
        rest.append(own[0])
    view = copy.copy(loader)
    vars(view).update(
        batch_sampler=BatchSampler(own[: batches * size] + rest, size, drops_last), persistent_workers=False
    )
    return view
