"""Skips the trained batches of a loop without loading them.

That is exact if a batch depends only on its indices, as with tensors. ``seek=True`` extends it to datasets that draw
from the global generators or their own, by seeding these for each batch. How the seeds are derived is a stored format.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import itertools
import random
import struct
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch.utils import data

from evershard._run.loaders import inner_generators
from evershard._run.loaders.generators import set_state, state_of
from evershard._run.loaders.loader_copies import take
from evershard._run.loaders.loader_traits import INDEXED, is_stateful
from evershard._run.loaders.replays import restoring_generators
from evershard._run.loaders.sampler_epochs import parts_of
from evershard._torch.compat import loader_passes
from evershard._torch.compat.preview import is_data
from evershard.errors import InvalidArgument

#: These use a global generator at most before their first index.
_EAGER_SAMPLERS = (
    data.BatchSampler,
    data.DistributedSampler,
    data.RandomSampler,
    data.SequentialSampler,
    data.SubsetRandomSampler,
    data.WeightedRandomSampler,
)
USE_OPTION = "pass seek=True to run.batches() or run_trainer()"
OTHER_DATA = "use a DataLoader over a map-style dataset with seek=True, or leased data (es.Partitions)"


def obstacle_of(loader: Any) -> str:
    """Why it cannot seek. Empty if it can."""
    if type(loader) in INDEXED:
        return ""
    if is_stateful(loader):
        return "it continues from its own state"
    if not loader_passes.has_plain_passes(loader):
        return "it makes its batches in a way of its own"
    if isinstance(loader.dataset, data.IterableDataset):
        return "its dataset is an IterableDataset"
    return "" if getattr(loader, "in_order", True) or not loader.num_workers else "it has in_order=False"


def require_support(loader: Any) -> None:
    if obstacle := obstacle_of(loader):
        raise InvalidArgument(f"this {type(loader).__name__} cannot seek, because {obstacle}: {OTHER_DATA}")


def can_skip(loader: Any, seeds: Sequence[int] | None) -> bool:
    return not obstacle_of(loader) and (bool(seeds) or _only_copies(loader))


def seeds_for(loader: Any, place: tuple) -> list[int] | None:
    """Those of a loop that begins now: one for the dataset, three for the sampler, and one for `inner_generators`.

    None if it needs none. The dataset's follows from PyTorch's generator, as that of a worker does. Each of the others
    follows from the generators that it stands for, so ranks that have seeded the sampler's alike still agree.
    """
    if type(loader) in INDEXED or (_only_copies(loader) and _samples_eagerly(loader)):
        return None
    with restoring_generators():
        drawn = [_peek(loader.generator), _peek(None), np.random.bytes(8).hex(), random.getrandbits(64)]
    inner = inner_generators.find(loader.dataset, loader.collate_fn)
    drawn.append([state_of(inner[label]) for label in sorted(inner)])
    return [_hashed(at, one, *place)[0] for at, one in enumerate(drawn)]


def begin(loader: Any, seeds: Sequence[int] | None, rank: int, thread: int) -> Iterator[Any]:
    """A new pass. Only the training `thread` may change the generators of this process."""
    if not seeds or type(loader) in INDEXED or obstacle_of(loader):
        return iter(loader)
    wrap = functools.partial(_Tasks, seeds=seeds, rank=rank, thread=thread, is_eager=_samples_eagerly(loader))
    inner = _Inner(lambda: (loader.dataset, loader.collate_fn))
    return loader_passes.begin(loader, wrap, functools.partial(_fetch, thread, inner))


def skip(loader: Any, iterator: Iterator[Any], until: int) -> Iterator[Any]:
    """Follows the first batch. Each item of the result drops one unloaded batch from before the index `until`."""
    if type(loader) in INDEXED:
        return itertools.islice(iterator, max(until - 1, 0))
    assigned, indices = loader_passes.unassigned(iterator)
    # Each later batch still goes to the same worker.
    count = max(until - assigned, 0)
    return take(indices, count - count % max(loader.num_workers, 1))


class _Inner:
    """The `inner_generators` of the parts that load batches in this process. Their first batch may create some."""

    def __init__(self, parts: Callable[[], tuple[object, object]]):
        self._parts = parts
        self._searches = 0
        self._found: dict[str, inner_generators.Generator] = {}

    def get(self) -> dict[str, inner_generators.Generator]:
        if self._searches < 2:
            self._searches += 1
            self._found = inner_generators.find(*self._parts())
        return self._found


#: Only a worker process uses it.
_of_worker = _Inner(loader_passes.parts_in_worker)


class _Task:
    """The indices of a batch, with its seeds.

    A worker unpickles it just before it loads the batch. So the dataset needs no wrapper, which ``get_worker_info()``
    would show.
    """

    def __init__(self, indices: Any, seeds: Sequence[int], key: int | None):
        self.indices, self.seeds = indices, seeds
        #: For the inner generators. None in a loop that release 0.10.0 has begun.
        self.key = key

    def __reduce__(self) -> tuple[Any, ...]:
        return _seed_worker, (self.indices, self.seeds, self.key)


class _Tasks:
    """Stands in for the sampler. Its first batch draws as usual, so PyTorch's samplers keep their order."""

    def __init__(self, sampler: Iterable[Any], seeds: Sequence[int], rank: int, thread: int, is_eager: bool):
        self._sampler, self._seeds, self._rank, self._thread, self._is_eager = sampler, seeds, rank, thread, is_eager

    def __iter__(self) -> Iterator[_Task]:
        return map(functools.partial(self._next, iter(self._sampler)), itertools.count())

    def _next(self, indices: Iterator[Any], index: int) -> _Task:
        seeds = _hashed(self._seeds[0], self._rank, index)
        key = _hashed(self._seeds[4], *seeds)[0] if self._seeds[4:] else None
        if self._is_eager or not index:
            return _Task(next(indices), seeds, key)
        with _seeded([_hashed(one, index)[0] for one in self._seeds[1:4]], self._thread):
            return _Task(next(indices), seeds, key)


def _fetch(thread: int, inner: _Inner, load: Callable[[Any], Any], task: _Task) -> Any:
    with _seeded(task.seeds, thread), contextlib.ExitStack() as restoring:
        if task.key is not None:
            generators = inner.get()
            for generator in generators.values():
                restoring.callback(set_state, generator, state_of(generator))
            inner_generators.seed(generators, task.key)
        return load(task.indices)


def _seed_worker(indices: Any, seeds: Sequence[int], key: int | None) -> Any:
    _seed(seeds)
    if key is not None:
        inner_generators.seed(_of_worker.get(), key)
    return indices


def _seed(seeds: Sequence[int]) -> None:
    # torch.manual_seed() would also seed the devices.
    torch.default_generator.manual_seed(seeds[0])
    np.random.seed(seeds[1] & 0xFFFFFFFF)
    random.seed(seeds[2])


@contextlib.contextmanager
def _seeded(seeds: Sequence[int], thread: int) -> Iterator[None]:
    if threading.get_ident() != thread:
        raise InvalidArgument(
            "seek=True would seed the global generators on a prefetcher's thread while the model uses them: give the "
            "DataLoader workers and one of PyTorch's samplers, or read it on the training thread"
        )
    with restoring_generators():
        _seed(seeds)
        yield


def _peek(generator: torch.Generator | None) -> int:
    source = generator or torch.default_generator
    spare = torch.Generator(source.device)
    spare.set_state(source.get_state())
    return int(torch.randint(1 << 62, (), generator=spare, device=source.device))


def _hashed(*values: Any) -> tuple[int, ...]:
    """Three unrelated seeds, because PyTorch and NumPy would make the same numbers from one."""
    return struct.unpack("<3Q", hashlib.blake2b(" ".join(map(str, values)).encode(), digest_size=24).digest())


def _samples_eagerly(loader: Any) -> bool:
    samplers = [one for one in parts_of(loader)[1:] if one is not loader.dataset]
    samplers += [one.sampler for one in samplers if type(one) is data.BatchSampler]
    is_known = all(type(one) in (*_EAGER_SAMPLERS, *INDEXED) for one in samplers)
    return is_known and not any(getattr(one, "generator", None) is torch.default_generator for one in samplers)


def _only_copies(loader: Any) -> bool:
    """Whether loading a batch runs none of the script's code."""
    if type(loader) in INDEXED:
        return True
    return loader.collate_fn in (data.default_collate, data.default_convert) and _is_stored(loader.dataset)


def _is_stored(dataset: Any) -> bool:
    kind = type(dataset)
    if kind is data.Subset:
        return _is_stored(dataset.dataset)
    if kind in (data.TensorDataset, data.ConcatDataset):
        return all(map(_is_stored, dataset.tensors if kind is data.TensorDataset else dataset.datasets))
    return kind in (*INDEXED, np.memmap) and all(map(is_data, dataset[:1]))
