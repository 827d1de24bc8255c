"""Looks at an iterator's next batch without advancing it and without running any of the program's code.

A preview is only a hint: the program can still change a list or a sampler before the batch's turn. The private
attributes of other libraries and the frames of their generators are only read, so a version of a library or of Python
that lacks them costs the preview and nothing else. Loaders have no public way to show a batch early.
"""

from __future__ import annotations

import collections
import contextvars
import gc
import inspect
import itertools
import queue
import time
import warnings
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch.utils import data
from torch.utils.data import dataloader
from torch.utils.data._utils.worker import _IterableDatasetStopIteration

from evershard._torch.compat import interpreter
from evershard.errors import PerformanceWarning

#: Seconds to wait for a DataLoader's workers.
WORKER_WAIT_MAX = 5.0
#: The same while `is_patient`, which is set if a missing preview would change results.
PATIENT_WAIT_MAX = 300.0
is_patient = contextvars.ContextVar("is_patient", default=False)

_SEQUENCE_ITERATORS = {type(iter(sequence)) for sequence in ([0], (0,), range(1), np.zeros(1))}
_ARRAYS = (torch.Tensor, np.ndarray, np.memmap)
_ACCELERATE = "accelerate.data_loader"


class NoPreview(Exception):
    """The message completes "the loader ..."."""


def preview(iterator: Iterator[Any], last: Any = None) -> list[Any]:
    """The batch after `last` in a list, which is empty if there is none or it is not known yet.

    Raises:
        NoPreview: only advancing the iterator would show the batch.
    """
    try:
        return _preview(iterator, last)
    except NoPreview:
        raise
    except Exception as error:
        raise NoPreview(f"could not be previewed ({error!r})") from None


def preview_later(iterator: Iterator[Any], first: int, count: int) -> list[Any]:
    """Some of the `count` batches that follow the next `first`, as far as they can be seen without waiting."""
    try:
        return _later(iterator, first, count)
    except Exception:
        # The loader raises its own errors in their turn.
        return []


def _later(iterator: Any, first: int, count: int) -> list[Any]:
    kind = type(iterator)
    if kind is enumerate:
        inner, index = iterator.__reduce__()[1]
        return list(enumerate(_later(inner, first, count), index + first))
    if kind is dataloader._SingleProcessDataLoaderIter:
        sampler = iterator._sampler_iter
        if not iterator._auto_collation or sampler.gi_code is not data.BatchSampler.__iter__.__code__:
            return []
        inner, size = _source_of_batches(sampler)
        indices = _following(inner[-1], (first + count) * size)
        chosen = (indices[start : start + size] for start in range(first * size, len(indices), size))
        return [batch for some in chosen for batch in _made(iterator, some)]
    return _following(iterator, first + count)[first:]


def is_inert(iterator: Any) -> bool:
    """Whether advancing the iterator is known to run none of the program's code in this process."""
    kind = type(iterator)
    try:
        if kind in _SEQUENCE_ITERATORS:
            _following(iterator, 0)
            return True
        if kind is dataloader._SingleProcessDataLoaderIter:
            _dataset_of(iterator)
        if kind in (dataloader._SingleProcessDataLoaderIter, dataloader._MultiProcessingDataLoaderIter):
            return is_inert(iterator._sampler_iter)
    except (NoPreview, AttributeError):
        return False
    if kind is zip:
        return all(map(is_inert, set(iterator.__reduce__()[1])))
    is_known = _module_of(iterator).startswith(("torch.utils.data.", _ACCELERATE))
    is_known |= kind in (enumerate, itertools.islice, itertools.cycle)
    # An unknown interpreter may hide an inner iterator.
    return is_known and interpreter.IS_KNOWN and all(map(is_inert, _iterators_in(iterator)))


def _module_of(iterator: Any) -> str:
    """That of a running generator."""
    frame = iterator.gi_frame if inspect.isgenerator(iterator) else None
    return "" if frame is None else frame.f_globals.get("__name__", "")


def _preview(iterator: Any, last: Any) -> list[Any]:
    kind = type(iterator)
    if kind is dataloader._SingleProcessDataLoaderIter:
        return _from_dataset(iterator)
    if kind is dataloader._MultiProcessingDataLoaderIter:
        return _from_workers(iterator)
    if kind is enumerate:
        inner, index = iterator.__reduce__()[1]
        return [(index, batch) for batch in _preview(inner, last[1] if type(last) is tuple else None)]
    if kind is zip:
        parts = last if type(last) is tuple else itertools.repeat(None)
        return list(zip(*map(_preview, iterator.__reduce__()[1], parts)))
    if kind in (itertools.islice, itertools.chain):
        return [batch for inner in _iterators_in(iterator)[-1:] for batch in _preview(inner, last)]
    if kind is itertools.cycle:
        return _from_cycle(iterator, last)
    if _module_of(iterator) == _ACCELERATE:
        return _from_accelerate(iterator.gi_frame.f_locals)
    if inspect.isgenerator(iterator) and iterator.gi_frame is not None:
        if iterator.gi_code is data.BatchSampler.__iter__.__code__:
            return _from_batch_sampler(iterator)
        if iterator.gi_yieldfrom is not None:
            return _preview(iterator.gi_yieldfrom, last)
    return _following(iterator, 1)


def _following(iterator: Any, count: int) -> list[Any]:
    """Up to `count` items of an iterator over a sequence, or of a sampler that has drawn its indices."""
    if type(iterator) in _SEQUENCE_ITERATORS:
        _, (sequence,), *position = iterator.__reduce__()
        start = (position and position[0]) or 0
        for base in (list, tuple, range):
            if isinstance(sequence, base):
                return list(base.__getitem__(sequence, slice(start, start + count)))  # type: ignore[index]
        if type(sequence) in _ARRAYS:
            return list(sequence[start : start + count])
    if not inspect.isgenerator(iterator):
        raise NoPreview(f"makes its batches on demand ({type(iterator).__name__})")
    if iterator.gi_frame is None:
        return []
    if iterator.gi_code is data.SubsetRandomSampler.__iter__.__code__:
        indices = iterator.gi_frame.f_locals["self"].indices
        return [indices[at] for inner in _iterators_in(iterator)[-1:] for at in _following(inner, count)]
    is_random = iterator.gi_code is data.RandomSampler.__iter__.__code__
    # It draws 32 indices at a time.
    if is_random and iterator.gi_frame.f_locals["self"].replacement:
        raise NoPreview("samples with replacement in the training process")
    if iterator.gi_yieldfrom is None:
        raise NoPreview(f"makes its batches on demand ({iterator.__qualname__})")
    return _following(iterator.gi_yieldfrom, count)


def _iterators_in(owner: Any) -> list[Any]:
    # Before Python 3.11, a generator refers only to its frame.
    referents = gc.get_referents(owner, getattr(owner, "gi_frame", None))
    return [one for one in referents if hasattr(type(one), "__next__")]


def _from_cycle(cycle: Any, last: Any) -> list[Any]:
    saved = next(one for one in gc.get_referents(cycle) if type(one) is list)
    for first_pass in _iterators_in(cycle):
        return _preview(first_pass, last) or saved[:1]
    return next(([saved[(at + 1) % len(saved)]] for at, batch in enumerate(saved) if batch is last), [])


def _from_accelerate(variables: dict[str, Any]) -> list[Any]:
    """Its loaders hold the next batch already, to know which one is the last."""
    loader = variables["self"]
    if type(loader).__name__ == "DataLoaderDispatcher" and loader.state.num_processes > 1:
        raise NoPreview("gets its batches from rank 0 (accelerate's dispatch_batches)")
    return [] if loader.end_of_dataloader else [variables["next_batch"]]


def _from_batch_sampler(generator: Any) -> list[Any]:
    inner, size = _source_of_batches(generator)
    indices = _following(inner[-1], size) if inner else []
    return [indices] if len(indices) >= (size if generator.gi_frame.f_locals["self"].drop_last else 1) else []


def _source_of_batches(generator: Any) -> tuple[list[Any], int]:
    """Of a running ``BatchSampler``: a list that ends with its sampler's iterator, and the size of a batch."""
    variables = generator.gi_frame.f_locals
    # Older versions of PyTorch use a `for` loop, which has ended at a short last batch.
    inner = [variables["sampler_iter"]] if "sampler_iter" in variables else _iterators_in(generator)
    return inner, variables["self"].batch_size


def _dataset_of(iterator: Any) -> tuple[Any, list[Any]]:
    """A dataset that is only data, and the indices of the `Subset`s around it."""
    dataset, subsets = iterator._dataset, []
    while type(dataset) is data.Subset:
        subsets.append(dataset.indices)
        dataset = dataset.dataset
    if type(dataset) not in (*_ARRAYS, data.TensorDataset, list, tuple, range):
        raise NoPreview(f"runs a {type(dataset).__name__} in the training process")
    if iterator._collate_fn not in (data.default_collate, data.default_convert):
        raise NoPreview("runs its collate_fn in the training process")
    return dataset, subsets


def _from_dataset(iterator: Any) -> list[Any]:
    """Makes a second copy of the batch."""
    _dataset_of(iterator)
    upcoming = _preview(iterator._sampler_iter, None)
    return _made(iterator, upcoming[0] if iterator._auto_collation else upcoming) if upcoming else []


def _made(iterator: Any, indices: list[Any]) -> list[Any]:
    """The batch of these samples in a list."""
    (dataset, subsets), collate = _dataset_of(iterator), iterator._collate_fn
    try:
        for subset in subsets:
            indices = [subset[at] for at in indices]
        if iterator._auto_collation and collate is data.default_collate and type(dataset) not in (list, tuple, range):
            # One indexing operation costs a fraction of collating the samples.
            rows = dataset[np.asarray(indices, np.int64)]
            if isinstance(rows, np.ndarray):
                return [torch.as_tensor(rows, device="cpu")]
            return [list(rows) if isinstance(rows, tuple) else rows]
        samples = [dataset[at] for at in indices]
        if all(map(is_data, samples)):
            return [collate(samples if iterator._auto_collation else samples[0])]
    except Exception:
        # The loader raises it in that batch's turn.
        return []
    raise NoPreview("collates objects of the program's own classes in the training process")


def is_data(value: Any) -> bool:
    if type(value) in (dict, collections.OrderedDict):
        return all(map(is_data, value.values()))
    if type(value) is list or isinstance(value, tuple):
        return all(map(is_data, value))
    return type(value) in _ARRAYS or isinstance(value, (int, float, str, bytes, np.generic, type(None)))


class _Results:
    """Stands in for the queue of a DataLoader's results. The loader gets the same results in the same order."""

    def __init__(self, source: Any):
        self._source = source
        #: Results and errors that the loader has not asked for yet: at most its prefetched batches.
        self.early: collections.deque[Any] = collections.deque()
        #: After a timeout nothing waits until the workers are ahead again, because they may be waiting for the step.
        self.is_late = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._source, name)

    def get(self, *args: Any, **kwargs: Any) -> Any:
        if not self.early:
            return self._source.get(*args, **kwargs)
        if isinstance(self.early[0], Exception):
            raise self.early.popleft()
        return self.early.popleft()

    def receive(self, timeout: float) -> bool:
        try:
            self.early.append(self._source.get(timeout=max(timeout, 0)))
        except queue.Empty:
            self.is_late = True
            return False
        except Exception as error:
            self.early.append(error)
        return True


def _from_workers(iterator: Any) -> list[Any]:
    """Waits for a batch that the workers were given already, so the sampler stays where it is."""
    if iterator._prefetch_factor * iterator._num_workers < 2:
        raise NoPreview("would be idle during each step, with one worker and a prefetch_factor of 1")
    if not isinstance(iterator._data_queue, _Results):
        iterator._data_queue = _Results(iterator._data_queue)
    results = iterator._data_queue
    seconds = 0 if results.is_late else PATIENT_WAIT_MAX if is_patient.get() else WORKER_WAIT_MAX
    deadline = time.monotonic() + seconds
    while not any(isinstance(result, Exception) for result in results.early):
        batch = _next_result(iterator, dict(results.early))
        if batch is not None:
            results.is_late = False
            return [one for one in batch if not isinstance(one, torch._utils.ExceptionWrapper)]
        if not results.receive(deadline - time.monotonic()):
            if seconds and is_patient.get():
                warnings.warn(
                    f"the DataLoader's workers made no batch in {seconds:g} s. Until they are ahead again, steps read "
                    "fresher rows, so the bits of this run may not repeat",
                    PerformanceWarning,
                    stacklevel=1,
                )
            break
    return []


def _next_result(iterator: Any, early: dict[int, Any]) -> list[Any] | None:
    """The result that the loader returns next, in a list. None if it has not arrived."""
    ended = {worker for worker, is_active in enumerate(iterator._workers_status) if not is_active}
    tasks = iterator._task_info
    order = sorted(tasks) if getattr(iterator, "_in_order", True) else [*early, *tasks]
    for task in order:
        worker, *result = tasks[task]
        result = result or ([early[task]] if task in early else [])
        if result and isinstance(result[0], _IterableDatasetStopIteration):
            ended.add(worker)
        elif result:
            return result
        elif worker not in ended:
            return None
    return []
