"""`pipeline`: reads a loader one batch ahead, so that pulls and pushes overlap the rest of a step."""

from __future__ import annotations

import atexit
import contextlib
import inspect
import operator
import pickle
import random
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch import nn

from evershard._torch.ahead import Batch, Reader, state
from evershard._torch.members import members_of
from evershard._torch.prediction import Step, tensors_in


def pipeline(
    model: nn.Module, loader: Iterable[Any], *, inputs: Callable[[Any], Any] | None = None, staleness: int = 0
) -> Pipeline:
    """Yields the batches of `loader` unchanged, and pulls the rows of the next one while the model computes.

    Args:
        model: contains the embedding modules.
        inputs: returns the ids of a batch, in any nesting. By default they are looked for in the batch itself.
        staleness: with 0, results are those of the plain loop. Otherwise rows may lack this many of the last steps.

    Raises:
        ValueError: `staleness` is negative, or positive in a job with a staleness of 0.
    """
    if operator.index(staleness) < 0:
        raise ValueError(f"staleness must be at least 0, not {staleness}")
    return Pipeline(members_of(model), loader, inputs or (lambda batch: batch), staleness)


class Pipeline:
    """Can be iterated over as often as its loader."""

    def __init__(self, members: list[Any], loader: Iterable[Any], inputs: Callable[[Any], Any], staleness: int):
        self._members, self._loader, self._inputs, self._staleness = members, loader, inputs, staleness
        self._plan: list[Step] = []
        #: A generator or built-in iterator cannot start again, so a later loop needs what was read ahead.
        self._source: _Source | None = None
        if isinstance(loader, Iterator) and not inspect.isfunction(type(loader).__iter__):
            self._source = _Source(loader)

    def __len__(self) -> int:
        return len(self._loader)  # type: ignore[arg-type]

    def __iter__(self) -> Iterator[Any]:
        reader, readers = Reader(self._members, self._staleness), state.readers
        source = self._source or _Source(iter(self._loader))

        def wait() -> None:
            for cluster in reader.clusters:
                cluster._deferred.wait()

        readers.append(reader)
        atexit.register(wait)
        try:
            yield from self._steps(reader, source)
        finally:
            readers.remove(reader)
            atexit.unregister(wait)
            wait()
        for cluster in reader.clusters:
            cluster._deferred.settle()

    def _steps(self, reader: Reader, source: _Source) -> Iterator[Any]:
        upcoming = None
        for batch in source:
            workers = {member._current_worker() for member in self._members} - {None}
            if self._staleness and any(worker.job.staleness == 0 for worker in workers):
                raise ValueError("a job with a staleness of 0 cannot read stale rows: use pipeline(staleness=0)")
            reader.current, upcoming = upcoming or Batch(self._inputs(batch), self._plan), None
            # The next leased batch depends on this one's tick.
            is_leased = any(worker._open_step._progress for worker in workers)
            if not is_leased and source.read_ahead():
                # An error is raised again in that batch's turn.
                with contextlib.suppress(Exception):
                    upcoming = Batch(self._inputs(source.ahead[0]), self._plan)
            reader.upcoming = upcoming
            yield batch
            self._plan = list(reader.current.prediction.confirmed) or self._plan


class _Source:
    """A loader's batches. The second is read in turn, which shows whether reading ahead could change a result."""

    def __init__(self, batches: Iterator[Any]):
        self._batches = batches
        #: The next batch, if it was read ahead.
        self.ahead: list[Any] = []
        self._error: Exception | None = None
        self._first: list[Any] = []
        self._is_safe: bool | None = None

    def __iter__(self) -> _Source:
        return self

    def __next__(self) -> Any:
        error, self._error = self._error, None
        if error is not None:
            raise error
        if self.ahead:
            return self.ahead.pop()
        if self._first:
            return self._probe(self._first.pop())
        batch = next(self._batches)
        if self._is_safe is None:
            self._first.append(batch)
        return batch

    def read_ahead(self) -> bool:
        """Fills `ahead` if it can. The loader's error or end is kept for its turn."""
        if self._is_safe:
            try:
                self.ahead.append(self._read())
            except Exception as error:
                self._error = error
        return bool(self.ahead)

    def _probe(self, first: Any) -> Any:
        self._is_safe, before = True, _contents(first)
        batch = self._read()
        if _contents(first) != before:
            self._give_up("overwrites its previous batch: yield copies")
        return batch

    def _read(self) -> Any:
        before = _random_state()
        batch = next(self._batches)
        if _random_state() != before:
            self._give_up("draws from a global random generator: give it its own, or use DataLoader workers")
        return batch

    def _give_up(self, reason: str) -> None:
        self._is_safe = False
        warnings.warn(f"pipeline() stops reading ahead, because the loader {reason}", stacklevel=2)


def _contents(batch: Any) -> list[bytes]:
    flat = (tensor.cpu().reshape(-1).clone() for _, tensor in tensors_in(batch))
    return [tensor.view(torch.uint8).numpy().tobytes() for tensor in flat if tensor.numel()]


def _random_state() -> tuple:
    return torch.get_rng_state().numpy().tobytes(), pickle.dumps(np.random.get_state()), random.getstate()
