"""The public class. It numbers the script's loops, and decides which of them a restart skips."""

from __future__ import annotations

import contextlib
import functools
import json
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

from evershard._resume.call import load_alone, start
from evershard._resume.objects import Objects
from evershard._resume.table import Note
from evershard._resume.team import Team
from evershard._run import arguments, description, generators, launch, layers, opening, restoring, settings, stages
from evershard._run.epoch_data import EpochData
from evershard._run.extras import Extras, can_keep
from evershard._run.loaders import Loaders, has_grown, is_stateful, set_epoch
from evershard._run.loop import Batches, Loop
from evershard._run.marks import Marks
from evershard._run.membership import Membership
from evershard._run.peers import Peers
from evershard._run.progress import AFTER, BEFORE, BROKEN, INSIDE, OpenSteps, Place, Progress
from evershard._run.ranks import Agreement
from evershard._run.saved import is_live
from evershard._run.warm import WarmStart
from evershard._run.watchdog import Watchdog
from evershard._run.weights import Weights
from evershard._step.threads import AtExit
from evershard._torch.compat import interpreter
from evershard._torch.data import pipeline
from evershard._torch.layers import DenseParameters, find_members
from evershard._torch.model import materialize, materialize_on_host
from evershard._torch.optim import Optimizer, mistakes, schedulers
from evershard._torch.tables import rules
from evershard.cluster import Cluster
from evershard.errors import AlreadyClosed, LocalStateLost, LoopWarning, StateWarning
from evershard.job import step_of

T = TypeVar("T")


class Run:
    """Trains a model in a job, and continues after a restart::

        with est.Run(cluster, "ranking", Model(), es.Adagrad(lr=0.05), local=torch.optim.Adam) as run:
            for epoch in run.epochs(10, data=loader):
                for user, item, label in run.batches(loader):
                    loss(run.model(user, item), label).backward()
                    run.optimizer.step()
                    run.optimizer.zero_grad()

    It keeps the model, the optimizer, its schedulers, the global generators and the position in the data. They are
    loaded when the first loop starts. DDP's ranks must run the same loops.

    By default the ranks step together under DDP, and a restart ends with the bits of an undisturbed run. *Independent*
    workers have no process group, and restart one at a time. With a `staleness` other than 0, their pushes apply on
    arrival: results are not reproducible, and a restart may apply its interrupted step twice.

    A restart runs the script from its first line. Finished loops yield nothing, and changes to the state are undone
    when the script arrives at its last commit. Other effects of that code can repeat. The state also covers added
    parameter groups, the schedulers of kept optimizers, and changes by ``requires_grad_()`` and ``eval()``. Create
    schedulers, and call `keep` and `after_step`, before the first loop. Doing so later raises ``RuntimeError``.
    An existing job is joined at the first loop, which fences its earlier workers and raises the errors of `resume`.

    A restart warns, and continues from its stored state, if the initial options of the optimizers, the rule or the
    schedulers have changed, or the number of ranks. After a load, an unfreezing or a step that bypassed DDP, the ranks
    compare their parameters. If some have begun to differ, all ranks raise ``RuntimeError`` instead of committing.

    Args:
        name: of the job, and the prefix of the tables.
        model: not wrapped in DDP. FSDP2 may have sharded it.
        rule: the tables' update rule. None for a model whose weights are on the cluster already.
        local: makes the optimizer of the other parameters from ``model.parameters()``.
        dense: instead of `local` for independent workers: the update rule of those parameters on the cluster.
        fresh: discards the tables and the job of this name, unless torchrun or Slurm has restarted the script.
            That is when ``TORCHELASTIC_RESTART_COUNT`` or ``SLURM_RESTART_COUNT`` reports a restart, and the same
            ``SLURM_JOB_ID``, or else ``TORCHELASTIC_RUN_ID``, started the run last. Any other start discards again,
            including an elastic torchrun's change of membership. The token's role, the quotas, the rule and the job's
            settings are checked before anything is deleted. The function in `local` runs afterwards.
        launch_id: is equal in all restarts of one launch, like a Kubernetes Job's uid, and replaces those variables.
            `fresh` discards once for each id. The run remembers the last 400.
        step_timeout: seconds for one batch. After that the rank prints its stacks, saves its state and exits with 1.
        overlap: commits each step behind the next one's computation. The bits are the same, and a step is durable one
            step later. It needs a `staleness` of 0. A function of `after_step` makes each step wait for its commit.
        start_from: the weights of a new run: a plain state dict, or the name of a stopped run, which is copied.
        stage: a label for the data and settings. A new one keeps the weights, the optimizer's state and `step`. Loops,
            schedulers, rates and `state` start as the script sets them.
        device: where the layers go once the embeddings have become tables. By default they stay where they are.
        convert, ddp: more arguments of `convert`, and of ``DistributedDataParallel``.
        staleness: of the job: how many steps a worker may be ahead of the slowest, or None for any number.
        distributed: as for `Optimizer`. False makes workers independent, and is the default unless `staleness` is 0.
            They refuse `local`, `fresh` and `ddp`, and with ``staleness=0`` a process group of several ranks.
        rank, workers: of an independent worker. By default ``$RANK`` and ``$WORLD_SIZE``.
        if_lost: as for `resume`, or ``"restore"`` to return to the last complete checkpoint of the job's schedule.
        directory: as for `resume`.
        job: ``lease``, ``aggregate``, ``sums`` and ``checkpoints`` of :meth:`evershard.Cluster.job`.

    Raises:
        Conflict: the tables or the job exist with other settings, the job has lost its tables, or `stage` is over.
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
        launch_id: str | None = None,
        step_timeout: float | None = None,
        overlap: bool = False,
        start_from: str | Mapping[str, Any] | None = None,
        stage: str | None = None,
        device: torch.device | str | int | None = None,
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
        arguments.check_life(name, model, start_from, stage, ddp)
        arguments.check_recovery(launch_id, step_timeout)
        arguments.check_job(staleness, distributed, if_lost, job)
        arguments.check_overlap(overlap, staleness)
        distributed = staleness == 0 if distributed is None else distributed
        if distributed:
            arguments.check_ranks(dense=dense, rank=rank, workers=workers)
        else:
            arguments.check_independent(staleness, local, fresh, ddp)
        if local is None and dense is None:
            arguments.require_trained(model, not distributed, is_converted=False)
        if if_lost == "restore":
            restoring.require_support(cluster)
        self._device, self._has_moved = launch.find_device(model, device), device is not None
        rank, workers = launch.find_rank(rank, workers)
        #: The number of ranks.
        self.world_size = workers
        #: This process's rank.
        self.rank = rank
        #: The model without DDP.
        self.module = model
        #: This rank's values, such as the best score. They are kept, and those before the first loop are initial.
        self.state: dict[Any, Any] = {}
        self._stage, self._is_distributed, self._overlap = stage, bool(distributed), overlap
        definition = cluster.job(name, workers, staleness, on_dead_worker="wait", **job)
        self._member = Membership(definition, rank, launch_id, stage)
        if fresh:
            arguments.check_fresh(ddp if workers > 1 else None, directory)
        lacks_group = bool(distributed) and launch.lacks_group()
        self._owns_group = lacks_group and opening.meet_ranks(self._member, stage, fresh, self._device)
        has_ranks = bool(distributed) and workers > 1 and not self._member.is_alone
        with opening.leaving_nothing(self._member, bool(distributed)):
            self._open(rule, local, dense, fresh, start_from, convert or {})
            if local is None:
                arguments.require_trained(model, not distributed, is_converted=True)
            uses_ddp = has_ranks and not layers.is_sharded(model)
            #: The model to call. With several ranks it is wrapped in DDP, unless they are independent or use FSDP2.
            self.model: nn.Module = DistributedDataParallel(model, **(ddp or {})) if uses_ddp else model
            self._inner = None if local is None else local(list(model.parameters()))
            #: Steps the tables and the local parameters.
            self.optimizer = Optimizer(self.model, local=self._inner, distributed=distributed)
            self.optimizer.worker = self._member.join() if self._member.is_rank_unused else None
            if self._member.worker is not None:
                self._member.identify(is_new=True)
                self._member.describe(description.describe(name, model))
        self._weights = Weights(self._member, model, self.optimizer, bool(distributed))
        self._peers: Peers | None = None
        self._agreement: Agreement | None = None
        if has_ranks:
            team = Team(torch.distributed.group.WORLD, self._device)
            peers = self._peers = Peers(self._member, team)
            self._agreement = Agreement(name, self.model, self._inner, team, lambda: peers.lost)
            self._weights.agreement = self._agreement
        self._watchdog = Watchdog(self._member, self._peers, step_timeout)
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
        self._is_resumed = self._has_committed = False

    @property
    def step(self) -> int:
        """How many optimizer steps this rank has taken, in all of its starts.

        It raises ``RuntimeError`` before the first loop. Test a limit on it before the step, or a finished script
        takes one more step when it is started again.
        """
        return int(self._started("step").at["steps"] + self._steps.count())

    @property
    def batch(self) -> int:
        """The index of the current or last batch in its loop. Unlike ``enumerate``, it continues after a restart."""
        return int(self._started("batch").at["batches"]) - (self._loop is None or not self._loop.has_batch)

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
        """An independent PyTorch copy of the model, without DDP. After ``device=``, it is on the CPU.

        Its local parameters are loaded only once a loop has started.
        """
        if not isinstance(self._error, AlreadyClosed):
            self._raise_pending()
        return materialize_on_host(self.module) if self._has_moved else materialize(self.module)

    def epochs(self, count: int, *, data: Any = None) -> Iterator[int]:
        """Yields the unfinished epochs below `count`, and commits the end of each.

        `data` is what the epochs give to `batches`. A restart warns if it differs, even if no epoch is left.
        Without it, finished epochs are skipped unseen.

        The end of an epoch is not committed while gradients are accumulated across it, or if a table has
        ``SparseAdam`` or a ``schedule``, which count commits. A restart then repeats the code since the last step.
        It also repeats the random draws between an epoch's loops, for which the cluster keeps a few KB per loop.
        """
        count = operator.index(count)
        if self._next is not None:
            raise RuntimeError("epochs() does not nest: end the other loop over epochs first")
        progress = self._between_loops()
        outer, self._outer, target = self._outer, self._outer + 1, progress.target
        self._epoch_data.check(data, outer)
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

        Call ``optimizer.step()`` at most once per batch. Inside `epochs`, this calls ``set_epoch`` of a loader, its
        sampler and its dataset. At the end of a loop the ranks wait for each other and get rank 0's buffers, so
        evaluation needs no collective. A rank raises ``RuntimeError`` there if another has waited 5 s in an extra pass.

        All ranks must ``break`` at the same step. A script that ends with a ``break``, or with a loop outside `epochs`
        whose data has grown, continues there when it is started again. If a variable still refers to the iterator
        after a ``break``, or before Python 3.12 a generator such as tqdm's wraps it, the step commits only at the next
        loop, the end of the epoch or the end of the run. After Python 3.15, a ``break`` commits at those points or at
        the next use of the model or the cluster, which all ranks must then reach before their next collective.

        After a restart, a loader with ``state_dict()`` continues from its state. Any other is read again up to its
        position, so it must yield the same batches for the same epoch and generators. The restart warns if the batch
        size differs, there are fewer batches, or a sampled checksum of the first or last trained batch differs.
        It prints ``cannot compare`` and the reason if it cannot check, for example if a loader with a state cannot
        be copied, has over 1 MiB of state, or holds over about 256 MiB outside a map-style dataset.
        Of a finished loop, it reads both batches of a list or array, and the first of a ``DataLoader`` with PyTorch's
        samplers or of a loader with a state. The last batch does not count if it is on a device, or if the loader
        draws from a global generator.

        Args:
            data: a loader or other iterable, :class:`evershard.Partitions`, a :class:`PartitionDataset` or its
                loader, or an :class:`evershard.Stream`.
            inputs, staleness, read_ahead: as for `pipeline`.
        """
        if read_ahead and is_stateful(data):
            raise ValueError("reading ahead would change the loader's saved position: remove read_ahead=True")

        def pipelined(source: Iterator[Any]) -> Iterator[Any]:
            options: dict[str, Any] = {"staleness": staleness, "read_ahead": read_ahead, "overlap": self._overlap}
            return iter(pipeline(self.model, source, inputs=inputs, **options))

        return Batches(data, functools.partial(self._batches, data, pipelined))

    def __enter__(self) -> Run:
        self._member.cluster._catalog.checkpoint_mark = self._checkpoint_mark
        self._watchdog.start(self._is_timed, self._needs_peers)
        return self

    def __exit__(self, kind: Any, error: Any = None, *rest: Any) -> None:
        is_finished = False
        try:
            if kind is None:
                is_finished = self._finish()
            elif isinstance(error, SystemExit) and not error.code and not self._is_in_loop():
                self._weights.confirm()
        except BaseException as raised:
            kind, error = type(raised), raised
            raise
        finally:
            self._error = AlreadyClosed("the run has ended: train inside its with block")
            self._weights.is_over, self._member.cluster._catalog.checkpoint_mark = True, dict
            with contextlib.ExitStack() as cleanup:
                if self._agreement is not None:
                    cleanup.callback(self._agreement.close)
                cleanup.callback(self._leave, is_finished, error)
                cleanup.callback(self._watchdog.stop, error)
                if self._loop is not None:
                    self._loop.stop()
        if kind is None and self._owns_group:
            AtExit(launch.leave_ranks)

    def _leave(self, is_finished: bool, error: BaseException | None) -> None:
        worker = self._member.worker
        if worker is not None and is_finished:
            worker.__exit__(None)
        elif worker is not None:
            with self._weights.rolling_back(error):
                step_of(worker).abandon(error)

    def _open(
        self, rule: Any, local: Any, dense: Any, fresh: bool, start_from: Any, options: Mapping[str, Any]
    ) -> None:
        """Moves the model's weights to the cluster, and its layers to their device."""
        member, model, catalog = self._member, self.module, self._member.cluster._catalog
        fresh = fresh and opening.starts_afresh(member, self._device)
        if member.found and not fresh:
            stages.require_open(member.name, self._stage, member.table.read(Note.DESCRIPTION).get("stages", []))
        own = member.found if self._is_distributed else member.found[self.rank :][:1] or member.found
        is_new = fresh or not any(worker["clock"] for worker in own)
        warm = WarmStart(member.cluster, start_from, model) if start_from is not None and is_new else None
        if member.is_rank_unused and self._is_distributed and not fresh:
            # If the job is refused, no table is left, even for a token that cannot drop one.
            member.join()
        catalog.accepts_options = self._stage is not None
        try:
            if rule is not None:
                opening.open_tables(member, model, rule, fresh, options, local, warm is not None)
            if warm is not None:
                opening.start_warm(member, warm, self._is_distributed, self._device)
            if self._has_moved:
                model.to(self._device)
            if dense is not None:
                DenseParameters(model, member.cluster, f"{member.name}.dense", optimizer=dense)
        finally:
            catalog.accepts_options = False
        for one in find_members(model):
            one.list_handles()

    def _batches(self, data: Any, pipelined: Callable[[Iterator[Any]], Iterator[Any]]) -> Iterator[Any]:
        progress, is_in_epoch = self._between_loops(), self._next is not None
        place = self._next or (self._outer, 0, 0)
        if is_in_epoch:
            self._next = (*place[:2], place[2] + 1)
        else:
            self._outer += 1
        self._watchdog.beat()
        if self._skips(progress, data, place):
            return
        if not is_in_epoch:
            progress.begin_outer()
        loop = self._loop = Loop(progress, self._loaders, self._marks, self._watchdog, data, place)
        driver, handled = [id(frame) for frame in interpreter.consumers()[-1:]], sys.exc_info()[1]
        try:
            loop.start(self._member.join(), place[1] if is_in_epoch else None, pipelined)
            if self._agreement is not None:
                self._agreement.begin_loop()
            while True:
                try:
                    batch = loop.next()
                except StopIteration:
                    break
                yield batch
                self._watchdog.beat()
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
        have_all_ended = self._agreement is None or self._agreement.end_loop(is_exhausted=True)
        is_last = have_all_ended and not is_in_epoch and loop.has_trained
        progress.commit(place, AFTER, is_last and self._may_commit_end())

    def _skips(self, progress: Progress, data: Any, place: Place) -> bool:
        """Whether an earlier start has finished this loop."""
        target, at = progress.target, progress.at
        if place == target and at["moment"] == AFTER:
            has_more = has_grown(data, at["start"], self.world_size)
            if launch.on_any_rank(has_more, self._device) if self._agreement else has_more:
                at["moment"] = INSIDE
        if target is None or place > target or (place == target and at["moment"] in (BEFORE, INSIDE)):
            return False
        self._loaders.skip(data, place)
        if place == target:
            if self._next is not None and at["start"] is not None:
                set_epoch(data, place[1])
            self._loaders.compare_finished(data, at["start"])
            progress.arrive()
            if self._agreement is not None:
                self._agreement.begin_loop()
                self._agreement.end_loop(is_exhausted=at["moment"] == AFTER)
        elif self._next is not None:
            progress.generators.set(self._marks.after(place[2]))
        else:
            progress.skip_outer(place[0])
        return True

    def _break(self, loop: Loop) -> None:
        try:
            loop.close(is_exhausted=False)
            loop.progress.commit(loop.place, BROKEN)
            if self._overlap:
                step_of(self._member.join()).drain()
            if self._agreement is not None:
                self._agreement.end_loop(is_exhausted=False)
        except BaseException as error:
            if self._agreement is not None:
                # The script's next collective may wait before the run can raise this.
                print(f"run {self._member.name!r} has failed at a break: {error!r}", file=sys.stderr, flush=True)
            # Python ignores the errors of a generator that it closes.
            self._error = error

    def _break_at_next_use(self, loop: Loop, handled: BaseException | None) -> None:
        """A script that uses the cluster again, and is handling no new exception, has left the loop on purpose."""

        def commit() -> None:
            if loop.is_open and sys.exc_info()[1] in (None, handled):
                self._break(loop)
                self._raise_pending()

        loop.stop_pipeline()
        self._member.cluster._deferred.before_next_use(commit)

    def _between_loops(self) -> Progress:
        """Loads the state the first time, and ends a loop that was left without notice."""
        self._raise_pending()
        progress = self._progress or self._start()
        if self._loop is not None and self._loop.is_open:
            self._loop.close(is_exhausted=False)
            if self._agreement is not None:
                self._agreement.abandon_loop()
        self._check_schedulers()
        return progress

    def _start(self, may_restore: bool = True) -> Progress:
        if self._steps.count():
            raise RuntimeError("the optimizer has stepped before the run's first loop: train inside run.batches()")
        member, worker = self._member, self.optimizer.worker
        if self._peers is not None:
            self._peers.note_joined()
        self._schedulers = self.optimizer.attached_schedulers()
        named = [one for one in self._kept if isinstance(one, generators.KINDS)]
        others = [one for one in self._kept if not isinstance(one, generators.KINDS)]
        objects = list({id(one): one for one in (self.module, self.optimizer, *self._schedulers, *others)}.values())
        optimizers = [one for one in objects[2:] if isinstance(one, torch.optim.Optimizer)]
        unlisted = [one for of in optimizers for one in schedulers.of(of) if id(one) not in map(id, objects)]
        unlisted = list(filter(can_keep, unlisted))
        extras = Extras(self.state, objects, self._inner, unlisted)
        random = generators.Generators(named, self.module.parameters())
        progress = Progress(worker, self._steps, objects, random, extras)
        listed = {at: one for at, one in enumerate(objects) if stages.is_scheduler(one)}
        asked = settings.describe(self.optimizer, self._inner, optimizers, [*listed.values(), *unlisted])
        progress.at.update(stages=json.dumps([self._stage]), settings=asked, schedulers=list(listed))
        kept = Objects([progress, *objects])
        kept.fit = functools.partial(stages.fit, member.name, self._stage, progress, objects)
        kept.is_extended = member.is_extended
        attached, tracker = self._weights.recover(worker.clock), None
        if member.is_alone:
            load_alone(worker, kept)
            progress.before_commit.append(self._refuse_alone)
        else:
            replaces_live = is_live(member.found if self._is_distributed else member.found[self.rank :][:1])
            try:
                tracker = start(worker, kept, attached, replaces_live=replaces_live, **self._options)
            except LocalStateLost:
                if not may_restore or self._options["if_lost"] != "restore":
                    raise
            if tracker is None:
                return self._start_from_checkpoint()
            progress.token, self._watchdog.keeper = tracker.keeper.runs[0], tracker.keeper
        has_loaded, progress.after_step = self._weights.start(progress, tracker), self._after_step
        self._marks = Marks(member, progress.at, self._is_distributed)
        progress.after_commit += [self._weights.after_commit, self._marks.after_commit, self._note_stage]
        if self._agreement is not None:
            self._agreement.start(progress.token, kept, progress.at["own_layers"], worker.clock > 0)
            progress.before_commit.append(self._agreement.before_commit)
            progress.after_commit.append(self._agreement.after_commit)
        progress.hold()
        member.identify(is_new=False)
        member.describe(description.describe(member.name, self.module))
        # The first step then gives these tables the script's rule.
        catalog, tables = member.cluster._catalog, [weight.table for weight in self.optimizer.table_weights]
        catalog.mark_scheduled([one for one in tables if one.name in catalog.retuned])
        mistakes.watch(worker, objects, is_run=True)
        memory = progress.at["carried"]
        self._loaders = Loaders(random, memory, self.world_size, member.name, self._watchdog.beat, self._say)
        self._epoch_data = EpochData(progress, self._loaders)
        self._progress, self._is_resumed = progress, progress.target is not None
        if self._is_resumed:
            self._say(f"continues at {progress.position()}" + ", with loaded weights" * has_loaded)
        elif worker.clock and self._stage is not None:
            self._say(f"starts stage {self._stage!r} at step {self.step}")
        if self._weights.has_loaded_early:
            self._say("keeps its trained weights, and ignores those that the script loaded before the first loop")
        settings.compare(member.name, progress.at["settings"], asked)
        return progress

    def _start_from_checkpoint(self) -> Progress:
        if self._peers is not None:
            self._peers.expect_restore()
        team = Team(None if self._peers is None else torch.distributed.group.WORLD, self._device)
        self._say(restoring.restore(self._member, self.module, self.optimizer, team))
        progress = self._start(may_restore=False)
        if not self._is_resumed:
            warnings.warn(
                f"run {self._member.name!r} has restored a checkpoint from before stage {self._stage!r}, so it does "
                f"not repeat what earlier stages had trained after step {self.step}: train that data in a new stage",
                StateWarning,
                stacklevel=1,
            )
        return progress

    def _finish(self) -> bool:
        """Returns whether the worker's part is done."""
        self._raise_pending()
        member = self._member
        if self._progress is None and not self._steps.count():
            if member.has_trained:
                warnings.warn(
                    f"run {member.name!r} has ended without a loop, so its local parameters were not loaded: iterate "
                    "over epochs() or batches(), which skip what is finished, or read it with evershard.torch.load()",
                    LoopWarning,
                    stacklevel=3,
                )
            # Other independent workers would wait for this one.
            if not self._is_distributed and any(one["state"] != "live" for one in member.found[self.rank :][:1]):
                self._weights.join()
            return True
        progress = self._between_loops()
        if progress.target is not None and (not member.had_finished or self._weights.has_discarded):
            warnings.warn(
                f"the script has ended before the point where run {member.name!r} continues, at step {self.step}, so "
                "it has changed nothing: loop over run.epochs(), and keep what ends a loop in run.state",
                LoopWarning,
                stacklevel=3,
            )
            return member.had_finished or not self._is_distributed
        if self.optimizer.has_unpushed_gradients and not self.step:
            warnings.warn(
                f"run {member.name!r} has computed gradients but taken no step, so its tables are not "
                "trained: call run.optimizer.step(), and pass other optimizers as local=",
                LoopWarning,
                stacklevel=3,
            )
        # A script that ends with a break continues there when it is started again.
        is_broken = progress.at["moment"] == BROKEN
        progress.commit(None, INSIDE if is_broken else progress.at["moment"], is_broken and progress.has_saved_break)
        step_of(member.join()).drain()
        self._weights.confirm()
        if self._agreement is not None:
            self._agreement.pass_boundary()
        elif not self._is_distributed:
            # A counter may have gained a tensor.
            member.describe(description.describe(member.name, self.module))
        if self._is_resumed and not self._has_committed:
            gap = ". The data of finished epochs was not compared, which needs run.epochs(data=loader) in each start"
            gap *= self._epoch_data.has_gap
            self._say(f"has nothing left to train at step {self.step}{gap}: for new data, pass a new stage=")
        return True

    def _refuse_alone(self, has_stepped: bool) -> None:
        raise RuntimeError(
            f"run {self._member.name!r} has more to train, but only rank {self.rank} has started: start all ranks, "
            "with a new launch_id="
        )

    def _is_exchanging(self) -> bool:
        is_meeting = self._agreement is not None and self._agreement.is_meeting
        return is_meeting or (self._progress is not None and self._progress.is_committing) or self._is_behind()

    def _is_behind(self) -> bool:
        return self._member.worker is not None and step_of(self._member.worker).queue.is_committing

    def _is_timed(self) -> bool:
        loop = self._loop
        return self._is_exchanging() or (loop is not None and loop.is_open and not loop.awaits_events)

    def _needs_peers(self) -> bool:
        """False in the script's own code before a forward pass, after ``step()`` and between loops."""
        loop, agreement, worker = self._loop, self._agreement, self._member.worker
        if loop is None or not loop.is_open or agreement is None or worker is None:
            return self._is_exchanging()
        return not loop.has_batch or self._is_behind() or (agreement.has_open_pass and not step_of(worker).stepped)

    def _say(self, text: str) -> None:
        if self._member.is_alone or not (self._is_distributed and self.rank):
            print(f"run {self._member.name!r} {text}", file=sys.stderr, flush=True)

    def _note_stage(self) -> None:
        if not self._has_committed and self._stage is not None:
            self._member.describe({"stage": self._stage, "stages": json.loads(self._started("stage").at["stages"])})
        self._has_committed = True

    def _checkpoint_mark(self) -> dict[str, str]:
        """The run and its stage, and once a restart has arrived, its state. The servers compare by prefix."""
        identity, progress = self._member.table.read(Note.IDENTITY).get("id"), self._progress
        mark = f"{identity}/{self._stage!r}/"
        if progress is not None and progress.target is None:
            mark += f"{progress.at['committer']}/{progress.at['steps']}/{self._weights.loads}/"
        return {"evershard.run": mark} if identity else {}

    def _is_in_loop(self) -> bool:
        return self._loop is not None and self._loop.is_open

    def _started(self, what: str) -> Progress:
        if self._progress is None:
            raise RuntimeError(f"a run loads its state when its first loop starts: read {what} inside or after a loop")
        return self._progress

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
