"""The public class. It numbers the script's loops, and decides which of them a restart skips."""

from __future__ import annotations

import functools
import operator
import os
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Literal, TypeVar

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from evershard._resume.call import start
from evershard._run import arguments, generators, launch
from evershard._run.loaders import Loaders, has_grown, is_stateful
from evershard._run.loop import Batches, Loop
from evershard._run.progress import AFTER, BEFORE, BROKEN, INSIDE, OpenSteps, Place, Progress
from evershard._step.threads import AtExit
from evershard._torch.compat import interpreter
from evershard._torch.data import pipeline
from evershard._torch.layers import DenseParameters, find_members
from evershard._torch.model import materialize
from evershard._torch.optim import Optimizer, mistakes
from evershard._torch.tables import rules
from evershard.cluster import Cluster
from evershard.errors import AlreadyClosed, LoopWarning
from evershard.job import step_of

T = TypeVar("T")


class Run:
    """Trains a model in a job, and continues after a restart::

        with est.Run(cluster, "ranking", Model(), es.Adagrad(lr=0.05), local=torch.optim.Adam) as run:
            for epoch in run.epochs(10):
                for user, item, label in run.batches(loader):
                    loss(run.model(user, item), label).backward()
                    run.optimizer.step()
                    run.optimizer.zero_grad()

    It keeps the model, the optimizer, its schedulers, the global generators and the position in the data. They are
    loaded when the first loop starts. DDP's ranks must run the same loops.

    By default the ranks step together under DDP, and a restart ends with the bits of an undisturbed run. *Independent*
    workers have no process group, and restart one at a time. With a `staleness` other than 0, their pushes apply on
    arrival: results are not reproducible, and a restart may apply its interrupted step twice.

    Args:
        name: of the job, and the prefix of the tables.
        model: on its device, and not wrapped in DDP.
        rule: the tables' update rule. None for a model whose weights are on the cluster already.
        local: makes the optimizer of the other parameters from ``model.parameters()``.
        dense: instead of `local` for independent workers: the update rule of those parameters on the cluster.
        fresh: discards the tables and the job of this name, unless torchrun or Slurm has restarted the script.
        convert, ddp: more arguments of `convert`, and of ``DistributedDataParallel``.
        staleness: of the job: how many steps a worker may be ahead of the slowest, or None for any number.
        distributed: as for `Optimizer`. False makes workers independent, and is the default unless `staleness` is 0.
        rank, workers: of an independent worker. By default ``$RANK`` and ``$WORLD_SIZE``.
        if_lost, directory: as for `resume`.
        job: ``lease``, ``aggregate``, ``sums`` and ``checkpoints`` of :meth:`evershard.Cluster.job`.

    Raises:
        Conflict: the tables or the job exist with other settings, or the job has lost its tables.
    """

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        model: nn.Module,
        rule: Any = None,
        *,
        local: Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer] | None = None,
        dense: Any = None,
        fresh: bool = False,
        convert: Mapping[str, Any] | None = None,
        ddp: Mapping[str, Any] | None = None,
        staleness: int | None = 0,
        distributed: bool | Literal["sharded"] | None = None,
        rank: int | None = None,
        workers: int | None = None,
        if_lost: str = "error",
        directory: str | os.PathLike | None = None,
        **job: Any,
    ):
        arguments.check_model(model, rule, local, fresh or bool(convert))
        arguments.check_job(staleness, distributed, if_lost, job)
        distributed = staleness == 0 if distributed is None else distributed
        if distributed:
            arguments.check_ranks(dense=dense, rank=rank, workers=workers)
        else:
            arguments.check_independent(staleness, local, fresh, ddp)
        if local is None and dense is None:
            arguments.require_trained(model, not distributed, is_converted=False)
        devices = [one.device for one in model.parameters() if one.device.type not in ("cpu", "meta")]
        self._device = next(iter(devices), torch.device("cpu"))
        self._owns_group = bool(distributed) and launch.join_ranks(self._device)
        rank, workers = launch.find_rank(rank, workers)
        #: The number of ranks.
        self.world_size = workers
        #: This process's rank.
        self.rank = rank
        launch.open_tables(cluster, name, model, rule, fresh, convert or {}, self._device)
        if dense is not None:
            DenseParameters(model, cluster, f"{name}.dense", optimizer=dense)
        for member in find_members(model):
            member.list_handles()
        if local is None:
            arguments.require_trained(model, not distributed, is_converted=True)
        self._plain = model
        uses_ddp = distributed and workers > 1
        #: The model to call. With several ranks that are not independent, it is wrapped in DDP.
        self.model: nn.Module = DistributedDataParallel(model, **(ddp or {})) if uses_ddp else model
        inner = None if local is None else local(list(model.parameters()))
        #: Steps the tables and the local parameters.
        self.optimizer = Optimizer(self.model, local=inner, distributed=distributed)
        self._steps = OpenSteps(self.optimizer, is_summed=staleness == 0)
        self._options: dict[str, Any] = {"if_lost": if_lost, "directory": directory}
        self._kept: list[Any] = []
        self._after_step: list[Callable[[], Any]] = []
        self._progress: Progress | None = None
        self._loop: Loop | None = None
        #: How many outermost loops have begun, and inside `epochs` the place of the next loop.
        self._outer = 0
        self._next: Place | None = None
        self._error: BaseException | None = None
        self._worker = cluster.job(name, workers, staleness, on_dead_worker="wait", **job).worker(rank)
        self.optimizer.worker = self._worker

    @property
    def step(self) -> int:
        """How many optimizer steps this rank has taken, in all of its starts."""
        if self._progress is None:
            raise RuntimeError("a run loads its state when its first loop starts: read step inside or after a loop")
        return int(self._progress.at["steps"] + self._steps.count())

    def keep(self, one: T) -> T:
        """Adds an object to the run's state, and returns it.

        It has ``state_dict()`` and ``load_state_dict()``, or is a random generator of PyTorch, NumPy or Python.
        """
        self._require_unstarted("keep()")
        if not (is_stateful(one) or isinstance(one, (*generators.KINDS, DataLoader))):
            raise TypeError(f"keep() takes a generator or an object with state_dict(), not a {type(one).__name__}")
        # `batches` keeps the state of a loader, and the cluster that of `DenseParameters`.
        if not isinstance(one, (DataLoader, DenseParameters)):
            self._kept.append(one)
        return one

    def after_step(self, function: Callable[[], T]) -> Callable[[], T]:
        """Calls `function` after each step, when the tables have applied it. A restart may repeat the last call."""
        self._require_unstarted("after_step()")
        if not callable(function):
            raise TypeError(f"after_step() takes a function without arguments, not a {type(function).__name__}")
        self._after_step.append(function)
        return function

    def materialize(self) -> nn.Module:
        """An independent PyTorch copy of the model, without DDP."""
        if not isinstance(self._error, AlreadyClosed):
            self._raise_pending()
        return materialize(self._plain)

    def epochs(self, count: int) -> Iterator[int]:
        """Yields the unfinished epochs below `count`, and commits the end of each."""
        count = operator.index(count)
        if self._next is not None:
            raise RuntimeError("epochs() does not nest: end the other loop over epochs first")
        progress = self._between_loops()
        outer, self._outer, target = self._outer, self._outer + 1, progress.target
        if target is not None and outer < target[0]:
            return progress.skip_outer(outer)
        progress.begin_outer()
        first = target[1] if target is not None and outer == target[0] else 0
        try:
            for epoch in range(first, count):
                if progress.target is None or progress.target <= (outer, epoch, -1):
                    progress.arrive()
                    progress.commit((outer, epoch, -1), BEFORE)
                    progress.at["marks"] = {-1: progress.generators.get()}
                else:
                    progress.generators.set(progress.at["marks"][-1])
                self._next = (outer, epoch, 0)
                yield epoch
                self._between_loops().arrive()
                progress.at["marks"] = {}
                progress.commit((outer, epoch + 1, -1), BEFORE, self._may_commit_end())
            progress.arrive()
        finally:
            self._next = None
            progress.end_outer()

    def batches(
        self, data: Any, *, inputs: Callable[[Any], Any] | None = None, staleness: int = 0, read_ahead: bool = False
    ) -> Iterable[Any]:
        """Yields the batches that are not trained yet. A step commits when the next is requested or the loop ends.

        Args:
            data: a loader or other iterable, :class:`evershard.Partitions`, a :class:`PartitionDataset` or its
                loader, or an :class:`evershard.Stream`.
            inputs, staleness, read_ahead: as for `pipeline`.
        """
        if read_ahead and is_stateful(data):
            raise ValueError("reading ahead would change the loader's saved position: remove read_ahead=True")

        def pipelined(source: Iterator[Any]) -> Iterator[Any]:
            return iter(pipeline(self.model, source, inputs=inputs, staleness=staleness, read_ahead=read_ahead))

        return Batches(data, functools.partial(self._batches, data, pipelined))

    def __enter__(self) -> Run:
        return self

    def __exit__(self, kind: Any, *rest: Any) -> None:
        try:
            if kind is None:
                self._finish()
        except BaseException as error:
            kind, rest = type(error), (error, error.__traceback__)
            raise
        finally:
            self._error = AlreadyClosed("the run has ended: train inside its with block")
            try:
                if self._loop is not None:
                    self._loop.stop()
            finally:
                self._worker.__exit__(kind, *rest)
        if kind is None and self._owns_group:
            AtExit(launch.leave_ranks)

    def _batches(self, data: Any, pipelined: Callable[[Iterator[Any]], Iterator[Any]]) -> Iterator[Any]:
        progress, is_in_epoch = self._between_loops(), self._next is not None
        place = self._next or (self._outer, 0, 0)
        if is_in_epoch:
            self._next = (*place[:2], place[2] + 1)
        else:
            self._outer += 1
        if self._skips(progress, data, place):
            return
        if not is_in_epoch:
            progress.begin_outer()
        loop = self._loop = Loop(progress, self._loaders, data, place)
        driver, handled = [id(frame) for frame in interpreter.consumers()[-1:]], sys.exc_info()[1]
        try:
            loop.start(self._worker, place[1] if is_in_epoch else None, pipelined)
            while True:
                try:
                    batch = loop.next()
                except StopIteration:
                    break
                yield batch
                if not loop.is_open:
                    self._raise_pending()
                    raise RuntimeError("a later loop has ended this one: use one loop over batches() at a time")
                self._check_schedulers()
                loop.commit()
        except GeneratorExit:
            frames = interpreter.consumers()
            # Otherwise the next boundary commits the step, unless the exception ends the run.
            if loop.is_open and not interpreter.IS_KNOWN:
                self._break_at_next_use(loop, handled)
            elif loop.is_open and frames and [id(frames[-1])] == driver and not interpreter.is_raising(frames):
                self._break(loop)
            raise
        except BaseException as error:
            if loop.is_open:
                loop.stop()
                self._error = RuntimeError(f"a loop of this run has failed with {error!r}: start the run again")
            raise
        loop.close(is_exhausted=True)
        progress.commit(place, AFTER, not is_in_epoch and loop.has_trained and self._may_commit_end())

    def _skips(self, progress: Progress, data: Any, place: Place) -> bool:
        """Whether an earlier start has finished this loop."""
        target, at = progress.target, progress.at
        if place == target and at["moment"] == AFTER and has_grown(data, at["start"], self.world_size):
            at["moment"] = INSIDE
        if target is None or place > target or (place == target and at["moment"] in (BEFORE, INSIDE)):
            return False
        self._loaders.skip(data, place)
        if place == target:
            progress.arrive()
        elif self._next is not None:
            progress.generators.set(at["marks"][place[2]])
        else:
            progress.skip_outer(place[0])
        return True

    def _break(self, loop: Loop) -> None:
        try:
            loop.close(is_exhausted=False)
            loop.progress.commit(loop.place, BROKEN)
        except BaseException as error:
            # Python ignores the errors of a generator that it closes.
            self._error = error

    def _break_at_next_use(self, loop: Loop, handled: BaseException | None) -> None:
        """A script that uses the cluster again, and is handling no new exception, has left the loop on purpose."""

        def commit() -> None:
            if loop.is_open and sys.exc_info()[1] in (None, handled):
                self._break(loop)
                self._raise_pending()

        loop.stop_pipeline()
        self._worker.job.cluster._deferred.before_next_use(commit)

    def _between_loops(self) -> Progress:
        """Loads the state the first time, and ends a loop that was left without notice."""
        self._raise_pending()
        progress = self._progress or self._start()
        if self._loop is not None and self._loop.is_open:
            self._loop.close(is_exhausted=False)
        self._check_schedulers()
        return progress

    def _start(self) -> Progress:
        if self._steps.count():
            raise RuntimeError("the optimizer has stepped before the run's first loop: train inside run.batches()")
        self._schedulers = self.optimizer.attached_schedulers()
        named = [one for one in self._kept if isinstance(one, generators.KINDS)]
        others = [one for one in self._kept if not isinstance(one, generators.KINDS)]
        objects = list({id(one): one for one in (self._plain, self.optimizer, *self._schedulers, *others)}.values())
        progress = Progress(self._worker, self._steps, objects, generators.Generators(named, self._plain.parameters()))
        progress.after_step = self._after_step
        try:
            start(self._worker, [progress, *objects], warns_of_changes=False, **self._options)
        except ValueError as error:
            if " objects" in str(error):
                raise ValueError(
                    f"run {self._worker.job.name!r} had other schedulers or kept objects, or was not trained by Run: "
                    "create the same ones in the same order, or start again with fresh=True"
                ) from error
            raise
        progress.hold()
        mistakes.watch(self._worker, objects, is_run=True)
        self._loaders = Loaders(progress.generators, progress.at["carried"], self.world_size)
        self._progress = progress
        return progress

    def _finish(self) -> None:
        self._raise_pending()
        if self._progress is None and not self._steps.count():
            if step_of(self._worker).first_clock:
                warnings.warn(
                    f"run {self._worker.job.name!r} has ended without a loop, so its local parameters were not loaded: "
                    "iterate over epochs() or batches(), which skip what is finished",
                    LoopWarning,
                    stacklevel=3,
                )
            return
        progress = self._between_loops()
        if self.optimizer.has_unpushed_gradients and not self.step:
            warnings.warn(
                f"run {self._worker.job.name!r} has computed gradients but taken no step, so its tables are not "
                "trained: call run.optimizer.step(), and pass other optimizers as local=",
                LoopWarning,
                stacklevel=3,
            )
        # A script that ends with a break continues there when it is started again.
        is_broken = progress.at["moment"] == BROKEN
        progress.commit(None, INSIDE if is_broken else progress.at["moment"], is_broken and progress.has_saved_break)

    def _may_commit_end(self) -> bool:
        """Whether a tick without a step changes nothing. Otherwise a restart repeats the code since the last step."""
        tables = [weight.table for weight in self.optimizer.table_weights]
        counts = any(rules.counts_steps(one) or getattr(rules.rule_of(one), "schedule", None) for one in tables)
        return not counts and not self.optimizer.has_unpushed_gradients

    def _check_schedulers(self) -> None:
        if len(self.optimizer.attached_schedulers()) != len(self._schedulers):
            raise RuntimeError(
                "a scheduler was created after the run's first loop began, so a restart would lose its state: create "
                "it before, and join phases with SequentialLR"
            )

    def _require_unstarted(self, call: str) -> None:
        if self._progress is not None:
            raise RuntimeError(f"the run has loaded its state already: call {call} before its first loop")

    def _raise_pending(self) -> None:
        if self._error is not None:
            raise self._error
