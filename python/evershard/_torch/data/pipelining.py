"""`pipeline`: overlaps the pulls and pushes of a loop with the rest of its steps."""

from __future__ import annotations

import contextlib
import functools
import operator
import os
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch.distributed as dist
from torch import nn

from evershard._data.leased_batches import LeasedBatches
from evershard._data.open_step import open_step_of
from evershard._step import residents
from evershard._step.hooks import Slot
from evershard._step.threads import AtExit
from evershard._torch.compat.interpreter import may_reset
from evershard._torch.compat.preview import is_patient, preview_later
from evershard._torch.data.batches import Batches, log
from evershard._torch.data.stand_in import stand_in
from evershard._torch.grad import backward
from evershard._torch.layers import Rows, members_of
from evershard._torch.pull import Plan, Prediction, ahead, resident
from evershard.job import step_of
from evershard.timing import OTHER, Span, timed

#: Ids that stay the same are recognized in fewer steps.
_STEPS_BEFORE_HINT = 3
#: Resident rows are loaded for this many batches at once, and as many batches early.
_LOADED_BATCHES = 4


def pipeline(
    model: nn.Module,
    loader: Iterable[Any],
    *,
    inputs: Callable[[Any], Any] | None = None,
    staleness: int = 0,
    read_ahead: bool = False,
    overlap: bool | None = None,
) -> Iterable[Any]:
    """Yields the batches of `loader` unchanged, and pulls the rows of the next one while the model computes.

    The loader advances exactly as in the plain loop. The next batch is previewed, which works for sequences,
    for a `DataLoader` with workers or over tensors, and for accelerate's loaders. The result has the loader's
    length and attributes.

    These loaders have a preview:

    - A list, tuple, range, tensor or array.
    - A ``DataLoader`` with workers, for which the pipeline waits up to 5 s. One worker needs ``prefetch_factor >= 2``.
    - A ``DataLoader`` without workers over such a sequence, a ``TensorDataset`` or a ``Subset`` of these, with the
      default ``collate_fn`` and one of PyTorch's samplers, except ``RandomSampler(replacement=True)``.
    - A loader that accelerate prepared. Several ranks need ``dispatch_batches=False``.
    - ``iter``, ``enumerate``, ``zip``, ``islice``, ``chain``, ``cycle`` or ``yield from`` over these.

    With `read_ahead`, a ``break`` leaves the loader one batch further. If it cannot restart, the next loop over the
    same pipeline starts with that batch. The pipeline warns and does not read ahead if the loader has ``state_dict()``,
    or its second batch overwrites the first or draws from a global generator. A later overwrite raises RuntimeError,
    and a later draw warns and ends reading ahead. The check for overwrites only samples arrays above 131,072 elements,
    and cannot see into native objects such as Arrow tables.

    The lookups of one method of the model, such as ``model.loss(batch)``, share a round trip. They see this client's
    writes, and those that others finished before the call. Lookups outside the model, and in generators, special
    methods and methods bound before the loop, take a round trip each.

    A push's error is raised by the next step, up to `staleness` steps later, or after a ``break`` by the next use of
    the cluster. If ``step()`` raises it, that step's gradients are still in ``.grad``. Outside a job, ``step()`` waits
    for its push if there are several ranks.

    With ``staleness=1`` in a BSP job, a lookup that was not pulled early reads current rows: in a loop's first step, in
    a new pipeline's second, for ids that are not predicted, and for `DenseParameters`. ``worker.clock``,
    ``worker.cursor``, ``barrier()``, ``leave()``, the end of the loop, a changed option, a sharded ``step()`` and any
    use of the cluster wait for the last step. A step is durable once one of these, or the next ``tick()``, has
    returned. If it fails, every later call raises: rejoin, and continue from the job's clock. The pipeline waits up to
    300 s for a ``DataLoader``'s workers, and then warns and reads current rows until they catch up.

    Args:
        model: contains the embedding modules.
        inputs: returns the ids of a batch, in any nesting. By default they are looked for in the batch itself.
        staleness: with 0, results are those of the plain loop. Otherwise rows may lack this many of the last steps.
            In a BSP job it can be 1: the rows that were pulled early then lack exactly one step. It counts
            batches, so with gradient accumulation only a step's first micro-batch is stale.
        read_ahead: for a loader without a preview, such as a generator. True runs it one batch early, which is
            correct only if it shares no state with the step. Otherwise no rows are pulled early, and the logger
            ``evershard`` gives the reason at level INFO.
        overlap: in a BSP job, each step commits behind the next one's computation. Results keep their bits, and a
            step is durable one ``tick()`` later. A failed ``tick()`` cannot be repeated. It is the default for ranks
            that restart together, and for a single worker after `resume`, unless the model has `DenseParameters`. It
            changes nothing in other loops, or with a `staleness`.

    Raises:
        ValueError: `staleness` is negative, above 1 in a BSP job, or positive in one with ``aggregate="apart"``.
    """
    if not isinstance(read_ahead, bool):
        raise TypeError(f"read_ahead must be True or False, not {read_ahead!r}")
    if not isinstance(overlap, (bool, type(None))):
        raise TypeError(f"overlap must be True, False or None, not {overlap!r}")
    return stand_in(loader, functools.partial(_Loops, Settings(model, inputs, staleness, overlap), read_ahead))


class Settings:
    """What all loops of a pipeline share."""

    def __init__(
        self, model: nn.Module, inputs: Callable[[Any], Any] | None, staleness: int, overlap: bool | None = False
    ):
        if operator.index(staleness) < 0:
            raise ValueError(f"staleness must be at least 0, not {staleness}")
        self.members, self.inputs, self.staleness, self.overlap = members_of(model), inputs, staleness, overlap
        #: Those whose methods may look up rows.
        self.modules = [one for one in model.modules() if any(isinstance(part, Rows) for part in one.modules())]
        #: Where the last step's ids were in its batch.
        self.plan = Plan()
        self._is_explained = False

    def __getstate__(self) -> dict[str, Any]:
        return {"members": self.members, "inputs": self.inputs, "staleness": self.staleness, "overlap": self.overlap}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update({"overlap": False, **state}, modules=[], plan=Plan(), _is_explained=False)

    def expect(self, batch: Any) -> ahead.Batch:
        return ahead.Batch(batch if self.inputs is None else self.inputs(batch), self.plan)

    def learn(self, batch: ahead.Batch) -> None:
        """Follows the batch's step."""
        plan, prediction = self.plan, batch.prediction
        if batch.is_known and (prediction.confirmed or prediction.missed):
            plan.update(prediction, keeps_unused=True)
        if plan.streak >= _STEPS_BEFORE_HINT and not self._is_explained and None in plan.missed.values():
            self._is_explained = True
            # Not a warning: the loop is correct, and only slower.
            log.info(
                "pipeline() found no ids in the batch for a lookup of %s, so each step waits for those rows. Compute "
                "the ids in the loader, or pass inputs= with a function that returns them",
                sorted({module.table.name for (module, _), step in plan.missed.items() if step is None}),
            )


class Steps:
    """The pulls and pushes of one loop. Pushes are deferred from `begin` until `stop`."""

    def __init__(self, settings: Settings):
        self._settings = settings
        self._engine: ahead.Engine | None = None
        self._cleanup = contextlib.ExitStack()
        self._is_leased = False
        self._begun = 0
        self._pid = os.getpid()

    @timed(OTHER)
    def begin(self, batch: list[Any], upcoming: Callable[[], list[Any]], can_peek: bool = False) -> None:
        """Starts a step. Its batch and the next one are each in a list, which is empty if they are unknown."""
        settings, workers = self._settings, self._workers()
        overlapped = self._overlapped(workers)
        backward.announce()
        engine = self._engine or self._start()
        engine.overlap(overlapped)
        settings.learn(engine.current)
        engine.begin(engine.upcoming or (settings.expect(batch[0]) if batch else ahead.Batch()))
        # Only the leased iterator itself can show a batch without binding it to the next tick.
        self._is_leased |= any(open_step_of(step_of(worker)).has_batch for worker in workers)
        for following in () if self._is_leased and not can_peek else _preview(upcoming, None in overlapped.values()):
            # An error is raised again in that batch's turn.
            with contextlib.suppress(Exception):
                engine.upcoming = settings.expect(following)

    def load_later(self, iterator: Iterator[Any]) -> None:
        """Follows `begin`. Unlike pulled rows, resident ones stay current, so they can be loaded long before."""
        self._begun += 1
        # The function in `inputs` would run twice for a batch.
        if self._begun % _LOADED_BATCHES or not residents.are_open() or self._settings.inputs is not None:
            return
        with Span("pull"), contextlib.suppress(Exception):
            batches = preview_later(iterator, _LOADED_BATCHES, _LOADED_BATCHES)
            resident.prefetch_keys([key for one in batches for key in Prediction(one, self._settings.plan).expected()])

    def preview(self, upcoming: Callable[[], list[Any]]) -> list[Any]:
        """For a caller that previews a batch before `begin`."""
        return _preview(upcoming, None in self._overlapped(self._workers()).values())

    def took_ids_from(self, other: Any) -> bool:
        """Whether a lookup of this step has ids that are in another batch, while none has ids of the step's own."""
        if self._engine is None or self._engine.current.prediction.confirmed:
            return False
        inputs = other if self._settings.inputs is None else self._settings.inputs(other)
        return any(map(ahead.Batch(inputs, Plan()).prediction.learn, self._engine.current.prediction.missed))

    def wait(self) -> None:
        """Makes the steps so far visible to other clients, unless stale rows are allowed."""
        if self._engine is not None and not self._settings.staleness:
            _wait(self._engine)

    def stop(self) -> None:
        """Waits for the pushes, and leaves their errors to the next use of the cluster.

        A BSP tick goes on in the background, because the loop may be ending with the failure of another rank.
        """
        if self._engine is not None:
            self._settings.learn(self._engine.current)
        self._engine = None
        # A forked child has neither the threads nor the pushes.
        if self._pid == os.getpid():
            self._cleanup.close()

    def finish(self) -> None:
        """Waits for the pushes and ticks, and raises their errors."""
        clusters, workers = ((), ()) if self._engine is None else (self._engine.clusters, self._engine.workers)
        self.stop()
        with Span(OTHER):
            for cluster in clusters:
                cluster._deferred.settle()
            for worker in workers:
                step_of(worker).drain_own()
            for cluster in clusters:
                cluster._deferred.write_rates()

    def _workers(self) -> set[Any]:
        return {member.worker for member in self._settings.members} - {None}

    def _overlapped(self, workers: set[Any]) -> dict[Any, bool | None]:
        """As `Engine.workers`."""
        staleness = self._settings.staleness
        if self._settings.overlap is not False and not staleness:
            summed = [one for one in workers if step_of(one).is_summed and not step_of(one).has_left]
            early: dict[Any, bool | None] = {worker: self._fails_as_one(worker) for worker in summed}
            return early if self._settings.overlap or self._reads_all_early(early) else {}
        found = {one for one in workers if staleness and one.job.staleness == 0 and not step_of(one).has_left}
        if found and (staleness > 1 or not all(step_of(worker).is_summed for worker in found)):
            raise ValueError(
                "in a job with a staleness of 0, stale rows lack exactly one summed step: use pipeline(staleness=1) "
                "with aggregate='sum' or 'mean', or pipeline(staleness=0)"
            )
        return dict.fromkeys(found)

    def _reads_all_early(self, workers: dict[Any, bool | None]) -> bool:
        """Otherwise the lookups would wait for each commit. An independent worker may join a lone one at any time."""
        if list(workers.values()) != [True] or not all(isinstance(one, Rows) for one in self._settings.members):
            return False
        (worker,) = workers
        return worker.job.workers > 1 or step_of(worker).hooks.get(Slot.STATE) is not None

    def _fails_as_one(self, worker: Any) -> bool:
        """Otherwise a worker could go on with rows that have the gradients of a dead peer, whose step is repeated."""
        step, size = step_of(worker), worker.job.workers
        if size == 1 or step.tick_ranks is not None:
            return True
        optimizers = {one.table_optimizer for one in self._settings.members if one.worker is worker}
        groups = [ranks.group for one in optimizers if one is not None and (ranks := one.table_ranks()) is not None]
        return step.on_dead_worker != "continue" and size in map(dist.get_world_size, groups)

    def _start(self) -> ahead.Engine:
        engine = self._engine = ahead.Engine(self._settings.members, self._settings.staleness, self._settings.modules)
        self._pid = os.getpid()

        def wait() -> None:
            _wait(engine)

        ahead.state.engines.append(engine)
        self._cleanup.callback(wait)
        self._cleanup.callback(AtExit(wait).cancel)
        self._cleanup.callback(engine.close)
        self._cleanup.callback(ahead.state.engines.remove, engine)
        return engine


def _preview(upcoming: Callable[[], list[Any]], must_wait: bool) -> list[Any]:
    token = is_patient.set(must_wait)
    try:
        with Span(None):
            return upcoming()
    finally:
        is_patient.reset(token)


def _wait(engine: ahead.Engine) -> None:
    for cluster in engine.clusters:
        cluster._deferred.wait()


class _Loops:
    """Starts each loop over a pipeline."""

    def __init__(self, settings: Settings, read_ahead: bool, loader: Iterable[Any]):
        self._settings, self._read_ahead, self._loader = settings, read_ahead, loader
        #: Of a loader that cannot start again, so that the next loop gets a batch that was read ahead.
        self._kept: Batches | None = None

    def __iter__(self) -> Iterator[Any]:
        loader, batches = self._loader, self._kept
        if batches is None:
            iterator = iter(loader)
            resets = iterator is not loader or may_reset(loader)
            has_position = hasattr(loader, "state_dict") or hasattr(iterator, "state_dict")
            batches = Batches(iterator, self._read_ahead and resets is not None, has_position)
            self._kept = batches if resets is False else None
        return _Loop(Feed(batches, self._settings))


class Feed:
    """The batches of one loop. Reading a batch and starting its step are separate, so several may be read early."""

    def __init__(self, batches: Batches, settings: Settings):
        self.batches, self.steps = batches, Steps(settings)

    def read(self) -> Any:
        if self.batches.may_depend_on_step:
            self.steps.wait()
        return next(self.batches)

    def begin(self, batch: Any, following: list[Any] | None = None) -> None:
        """Starts the step of a batch. `following` has the next one, or is empty. By default that is previewed."""
        iterator = self.batches.iterator
        if following is not None:
            self.steps.begin([batch], lambda: following)
        elif isinstance(iterator, LeasedBatches):
            self.steps.begin([batch], iterator.peek, can_peek=True)
        else:
            self.steps.begin([batch], self.batches.upcoming)
            self.steps.load_later(iterator)

    def close(self) -> None:
        self.batches = Batches(iter(()))
        self.steps.stop()


class _Loop:
    """Not a generator, because the loader's iterator may continue after an error."""

    def __init__(self, feed: Feed):
        self._feed = feed

    def __iter__(self) -> _Loop:
        return self

    def __next__(self) -> Any:
        try:
            batch = self._feed.read()
            self._feed.begin(batch)
        except StopIteration:
            self._feed.steps.finish()
            raise
        except BaseException:
            self._feed.steps.stop()
            # A traceback that outlives the loop must not keep a later `break` from ending it.
            del self
            raise
        return batch

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._feed.batches.iterator, name)

    def close(self) -> None:
        """Ends the loop, as a `break` does."""
        self._feed.close()

    def __del__(self) -> None:
        self._feed.steps.stop()
