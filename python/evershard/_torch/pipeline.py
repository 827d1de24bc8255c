"""`pipeline`: overlaps the pulls and pushes of a loop with the rest of its steps."""

from __future__ import annotations

import atexit
import contextlib
import functools
import operator
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from torch import nn

from evershard._torch.ahead import Batch, Reader, state
from evershard._torch.batches import Batches
from evershard._torch.members import members_of
from evershard._torch.prediction import Step
from evershard._torch.stand_in import stand_in
from evershard.leased_batches import LeasedBatches


def pipeline(
    model: nn.Module,
    loader: Iterable[Any],
    *,
    inputs: Callable[[Any], Any] | None = None,
    staleness: int = 0,
    read_ahead: bool | None = None,
) -> Iterable[Any]:
    """Yields the batches of `loader` unchanged, and pulls the rows of the next one while the model computes.

    The loader advances exactly as in the plain loop. The next batch is previewed, which works for sequences,
    for a `DataLoader` with workers or over tensors, and for accelerate's loaders. The result has the loader's
    length and attributes.

    Args:
        model: contains the embedding modules.
        inputs: returns the ids of a batch, in any nesting. By default they are looked for in the batch itself.
        staleness: with 0, results are those of the plain loop. Otherwise rows may lack this many of the last steps.
        read_ahead: for a loader without a preview, such as a generator. True runs it one batch early, which is
            correct only if it shares no state with the step. Otherwise no rows are pulled early, and None warns.

    Raises:
        ValueError: `staleness` is negative, or positive in a job with a staleness of 0.
    """
    if read_ahead is not None and not isinstance(read_ahead, bool):
        raise TypeError(f"read_ahead must be True, False or None, not {read_ahead!r}")
    return stand_in(loader, functools.partial(_Loops, Settings(model, inputs, staleness), read_ahead))


class Settings:
    """What all loops of a pipeline share."""

    def __init__(self, model: nn.Module, inputs: Callable[[Any], Any] | None, staleness: int):
        if operator.index(staleness) < 0:
            raise ValueError(f"staleness must be at least 0, not {staleness}")
        self.members, self.inputs, self.staleness = members_of(model), inputs, staleness
        #: Where the last step's ids were in its batch.
        self.plan: list[Step] = []

    def expect(self, batch: Any) -> Batch:
        return Batch(batch if self.inputs is None else self.inputs(batch), self.plan)


class Steps:
    """The pulls and pushes of one loop. Pushes are deferred from `begin` until `stop`."""

    def __init__(self, settings: Settings):
        self._settings = settings
        self._reader: Reader | None = None
        self._cleanup = contextlib.ExitStack()
        self._is_leased = False

    def begin(self, batch: list[Any], upcoming: Callable[[], list[Any]], can_peek: bool = False) -> None:
        """Starts a step. Its batch and the next one are each in a list, which is empty if they are unknown."""
        settings = self._settings
        workers = {member._current_worker() for member in settings.members} - {None}
        if settings.staleness and any(worker.job.staleness == 0 for worker in workers):
            raise ValueError("a job with a staleness of 0 cannot read stale rows: use pipeline(staleness=0)")
        reader = self._reader or self._start()
        self._learn(reader)
        reader.current = reader.upcoming or (settings.expect(batch[0]) if batch else Batch(None, []))
        reader.upcoming = None
        # Only the leased iterator itself can show a batch without binding it to the next tick.
        self._is_leased |= any(worker._open_step._progress for worker in workers)
        for following in () if self._is_leased and not can_peek else upcoming():
            # An error is raised again in that batch's turn.
            with contextlib.suppress(Exception):
                reader.upcoming = settings.expect(following)

    def wait(self) -> None:
        """Makes the steps so far visible to other clients, unless stale rows are allowed."""
        if self._reader is not None and not self._settings.staleness:
            _wait(self._reader)

    def stop(self) -> None:
        """Waits for the pushes, and leaves their errors to the next use of the cluster."""
        if self._reader is not None:
            self._learn(self._reader)
        self._reader = None
        self._cleanup.close()

    def finish(self) -> None:
        """Waits for the pushes, and raises their errors."""
        clusters = () if self._reader is None else self._reader.clusters
        self.stop()
        for cluster in clusters:
            cluster._deferred.settle()

    def _start(self) -> Reader:
        reader = self._reader = Reader(self._settings.members, self._settings.staleness)

        def wait() -> None:
            _wait(reader)

        state.readers.append(reader)
        atexit.register(wait)
        self._cleanup.callback(wait)
        self._cleanup.callback(atexit.unregister, wait)
        self._cleanup.callback(state.readers.remove, reader)
        return reader

    def _learn(self, reader: Reader) -> None:
        self._settings.plan = list(reader.current.prediction.confirmed) or self._settings.plan


def _wait(reader: Reader) -> None:
    for cluster in reader.clusters:
        cluster._deferred.wait()


class _Loops:
    """Starts each loop over a pipeline."""

    def __init__(self, settings: Settings, read_ahead: bool | None, loader: Iterable[Any]):
        self._settings, self._read_ahead, self._loader = settings, read_ahead, loader
        #: Of a loader that cannot start again, so that the next loop gets a batch that was read ahead.
        self._kept: Batches | None = None

    def __iter__(self) -> Iterator[Any]:
        loader = self._loader
        batches = self._kept or Batches(iter(loader), self._read_ahead, hasattr(loader, "state_dict"))
        # An `__iter__` that uses no attribute cannot reset anything.
        code = getattr(getattr(type(loader), "__iter__", None), "__code__", None)
        if batches.iterator is loader and not (code and code.co_names):
            self._kept = batches
        return _Loop(batches, Steps(self._settings))


class _Loop:
    """Not a generator, because the loader's iterator may continue after an error."""

    def __init__(self, batches: Batches, steps: Steps):
        self._batches, self._steps = batches, steps

    def __iter__(self) -> _Loop:
        return self

    def __next__(self) -> Any:
        try:
            if self._batches.may_depend_on_step:
                self._steps.wait()
            batch = next(self._batches)
            if isinstance(self._batches.iterator, LeasedBatches):
                self._steps.begin([batch], self._batches.iterator.peek, can_peek=True)
            else:
                self._steps.begin([batch], self._batches.upcoming)
        except StopIteration:
            self._steps.finish()
            raise
        except BaseException:
            self._steps.stop()
            # A traceback that outlives the loop must not keep a later `break` from ending it.
            del self
            raise
        return batch

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._batches.iterator, name)

    def close(self) -> None:
        """Ends the loop, as a `break` does."""
        self._batches = Batches(iter(()))
        self._steps.stop()

    def __del__(self) -> None:
        self._steps.stop()
