"""The public class: its arguments, the script's view of its loops, and the end of its ``with`` block."""

from __future__ import annotations

import contextlib
import dataclasses
import operator
import os
import threading
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Literal, TypeVar, cast

import torch
from torch import nn
from torch.utils.data import DataLoader

from evershard._local_state.table import Note
from evershard._run.loaders import generators, seeking
from evershard._run.loaders.kept_iterator import ItemCount, KeptIterator
from evershard._run.loaders.loader_traits import is_stateful
from evershard._run.loop import loop_source
from evershard._run.loop.loop import RunBatches, Source, leased_data
from evershard._run.loop.loops import Loops
from evershard._run.loop.progress import Progress
from evershard._run.ranks import launch
from evershard._run.start.arguments import Arguments
from evershard._run.start.driver import Controls, Driver
from evershard._run.start.parts import Parts
from evershard._run.start.starting import Start
from evershard._run.stored import description
from evershard._run.stored.position import BROKEN, INSIDE
from evershard._step.threads import AtExit
from evershard._torch.compat import uncompiled
from evershard._torch.data import Settings
from evershard._torch.layers import DenseParameters
from evershard._torch.model import materialize, materialize_on_host
from evershard._torch.optim import Optimizer, restart_in_place
from evershard.cluster import Cluster
from evershard.errors import AlreadyClosed, Conflict, InexactRestart, InvalidArgument, LoopWarning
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

    Args:
        name: the name of the job, and the prefix of its tables.
        model: the model, not wrapped in DDP. FSDP2 may have sharded it.
        rule: the tables' update rule. None for a model whose weights are on the cluster already.
        local: makes the optimizer of the other parameters from ``model.parameters()``.
        dense: instead of `local` for independent workers: the update rule of those parameters on the cluster.
        fresh: discards the run of this name, unless torchrun or Slurm has restarted the script. It refuses a live
            one, and :meth:`evershard.Cluster.bring_back` undoes it.
        launch_id: an id that all restarts of one launch share, like a JobSet's uid. `fresh` discards once per id.
        step_timeout: seconds for one batch. After that the rank prints its stacks, saves its state and exits with 1.
        overlap: whether each step commits behind the next one's computation, and so is durable one step later. Either
            value makes the run stepwise. Other stepwise runs overlap, unless their workers are independent. True needs
            a `staleness` of 0.
        resident: whether the run keeps its rows in this process, updates them there, and commits about once a second.
            A restart repeats the steps since that commit. That is the default, except for the runs that
            docs/reference/stepwise.md lists, for most of which True raises `InvalidArgument`. With False the run is
            *stepwise*: each step is a commit. On a CPU the bits are the same.
        cache_bytes: the memory for resident rows with their optimizer state, on each rank. By default, the ranks of a
            host share a quarter of what is free.
        commit: with ``"manual"``, the script calls `commit` when a batch is trained. Prefetchers need that.
        start_from: the weights of a new run: a plain state dict, or the name of a stopped run, which is copied.
        stage: a label for the data and settings. A new one keeps the weights, the optimizer's state and `step`. Loops,
            schedulers, rates and `state` start as the script sets them. It may also change the model.
        migrate: for a new stage, what becomes of the stored weights that no longer fit, by the path of a module or
            weight. ``function(stored, initial)`` returns the values of a new shape, and None discards the stored ones.
        device: where the layers go once the embeddings have become tables. By default they stay where they are.
        convert, ddp: more arguments of `convert`, and of ``DistributedDataParallel``. In `convert`, the key
            ``"modules"`` maps paths to their own arguments, such as ``{"user": {"unbounded": True}}``.
        staleness: how many steps a worker may be ahead of the slowest, or None for any number. Only 0 is reproducible.
        distributed: as for `Optimizer`. False, the default unless `staleness` is 0, makes workers *independent*: they
            have no process group, restart one at a time, and refuse `local`, `fresh` and `ddp`.
        rank, workers: of an independent worker. By default ``$RANK`` and ``$WORLD_SIZE``.
        if_lost: what to do if the local state is lost. By default the run returns to its last recovery point or
            scheduled checkpoint, unless that would undo an operator's restore or leave its stage. ``"restore"`` returns
            even then, ``"error"`` raises, and ``"continue"`` warns and loads the newest older state.
        directory: where this host keeps its copies of the local state, by default ``/dev/shm``. See `resume`.
        mirror: whether each step of a stepwise run sends the local state to a server, by default if it fits. True makes
            the run stepwise. See `resume`.
        harmless: names of values that start again in each start, such as a budget of steps for one job. A name covers
            the value's parts, and ``*`` stands for any text. With ``["*"]``, the run keeps none of the script's values.
        accept: the kinds of difference with which a start continues instead of raising `InexactRestart`: ``"data"``,
            ``"ids"``, ``"order"``, ``"position"``, ``"settings"`` and ``"values"``.
        plain_files: whether ``save_pretrained()`` and ``save_model()`` write files that load strictly without
            Evershard, with a shared table once. By default they do, except in a trainer's periodic checkpoints. Those
            name their tables, so that loading one beside the run cannot undo its training. Checkpoints, and files that
            name tables, have the rows in float32. Other files have the model's dtype.
        job: ``lease``, ``aggregate``, ``sums`` and ``checkpoints`` of :meth:`evershard.Cluster.job`.

    The run keeps the model, the optimizer, its schedulers, the position in the data, and the script's own values that
    change while it trains. The first loop loads them, so create schedulers, and call `keep` and `after_step`, before
    it. By default the ranks step together under DDP, and must run the same loops.

    `step_timeout` covers reading a batch, the loop's body, `after_step` and each commit, also at the end of a loop or
    epoch. If native code holds the GIL, or the process is suspended, the rank exits 10 s later and uploads nothing.
    That exit uses the process's only ``faulthandler.dump_traceback_later`` timer.

    docs/guide/restarts.md has the guarantees. docs/reference/run-details.md has the corner cases of starts, lost state,
    several ranks and loaded weights.

    Raises:
        Conflict: the tables or the job exist with other settings, the job has lost its tables, or `stage` is over.
            It, or the first loop, also refuses a stage that would lose weights which `migrate` does not name.
        InexactRestart: from a loop or the end of the block, if the run cannot continue exactly.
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
        overlap: bool | None = None,
        resident: bool | None = None,
        cache_bytes: int | None = None,
        commit: Literal["auto", "manual"] = "auto",
        start_from: str | Mapping[str, Any] | None = None,
        stage: str | None = None,
        migrate: Mapping[str, Callable[[torch.Tensor, torch.Tensor], torch.Tensor] | None] | None = None,
        device: torch.device | str | int | None = None,
        convert: Mapping[str, Any] | None = None,
        ddp: Mapping[str, Any] | None = None,
        staleness: int | None = 0,
        distributed: bool | Literal["sharded"] | None = None,
        rank: int | None = None,
        workers: int | None = None,
        if_lost: str | None = None,
        directory: str | os.PathLike | None = None,
        mirror: bool | None = None,
        harmless: Collection[str] = (),
        accept: Collection[str] = (),
        plain_files: bool | None = None,
        _driver: Driver | None = None,
        **job: Any,
    ):
        named = {**locals(), "driver": _driver}
        given = Arguments(**{field.name: named[field.name] for field in dataclasses.fields(Arguments)})
        parts = self._parts = Parts(cluster, name, model, given)
        #: The number of ranks.
        self.world_size: int = parts.member.size
        #: This process's rank.
        self.rank: int = parts.member.rank
        #: The model without DDP.
        self.module = model
        #: The model to call. With several ranks it is wrapped in DDP, unless they are independent or use FSDP2.
        self.model: nn.Module = parts.model
        #: Steps the tables and the local parameters.
        self.optimizer: Optimizer = parts.optimizer
        #: This rank's values, such as the best score. They are kept, and those before the first loop are initial.
        self.state: dict[Any, Any] = {}
        start = self._start = Start(parts)
        is_manual = commit == "manual"
        self._loops = Loops(parts.member, parts.agreement, parts.watchdog, is_manual, lambda: start.load(self.state))
        self._cleanup = contextlib.ExitStack()
        if _driver is not None:
            shared = (parts.weights, parts.differences, parts.say, start.get_values, lambda: start.is_resized)
            _driver.connect(Controls(self._loops.between_loops, *shared))

    @property
    def step(self) -> int:
        """How many optimizer steps this rank has taken, in all of its starts.

        It raises ``RuntimeError`` before the first loop. Test a limit on it before the step, or a finished script
        takes one more step when it is started again.

        Code that a restart repeats before a loop gets the number that it got the first time, and so for `batch`.
        docs/reference/run-details.md lists the loops before which it gets the stored position instead.
        """
        return int(self._started("step").repeated.seen().steps)

    @property
    def batch(self) -> int:
        """The index of the current or last batch in its loop.

        With ``commit="manual"``, the current batch is the oldest one that is not committed.
        """
        loop = self._loops.open_loop
        progress = self._started("batch")
        return progress.repeated.seen().batches - 1 if loop is None else progress.at.batches - (not loop.open_batches)

    def keep(self, one: T) -> T:
        """Adds an object to the run's state, and returns it. The run finds most by itself.

        It has ``state_dict()`` and ``load_state_dict()``, is a metric of torchmetrics, or is a random generator of
        PyTorch, NumPy or Python. Unlike the values that the run finds, it lasts into a new stage.

        The state is stored under the object's class and the script's names for it, such as ``ema`` or
        ``metrics["train"]``. So a later start may add or reorder these calls, or rename the variables. Objects of one
        class that have no such names at the first loop are told apart by their order.

        It may also be an iterator that outlives an epoch. Use the result in its place. A restart then reads and drops
        the items of earlier starts, so the iterator must repeat them, with a seed and a generator of its own::

            stream = run.keep(endless_batches(seed=0))
            for epoch in run.epochs(10):
                for batch in run.batches(stream, limit=1000):
                    ...
        """
        self._require_unstarted("keep()")
        if isinstance(one, Iterator) and not is_stateful(one):
            self._start.kept.append(count := ItemCount())
            return cast(T, KeptIterator(one, count, self._start.replays))
        if not (is_stateful(one) or isinstance(one, (*generators.KINDS, DataLoader))):
            kind = type(one).__name__
            raise TypeError(f"keep() takes a generator or an object with state_dict(), not a {kind}: use run.state")
        # `batches` keeps the state of a loader, and the cluster that of `DenseParameters`.
        if not isinstance(one, (DataLoader, DenseParameters)):
            self._start.kept.append(one)
        return one

    def rebuild_optimizer(self, *, keep_table_state: bool = False, **options: Any) -> Optimizer:
        """Takes the place of building the optimizer again, for example to lower the rate. Returns `optimizer`::

            for epoch in run.epochs(10):
                if epoch == 5:
                    optimizer = run.rebuild_optimizer(lr=0.01)

        It calls the function in `local` again, and the existing local optimizer takes over the options and the empty
        state of the result. So schedulers and hooks stay attached, and a restart keeps the change. Call it on all
        ranks. A PyTorch optimizer that the script builds itself cannot train the tables.

        The next step first resets the tables' optimizer state, such as Adagrad's sums. For that, one rank rewrites all
        rows through ``TMPDIR``, which `step_timeout` does not count. The state of FTRL stays.

        Args:
            keep_table_state: the tables keep their optimizer state. Without it, this raises ``RuntimeError`` for a
                table that was opened without its rule, and with several independent workers.
            options: such as ``lr``. They are set in every parameter group that has them, also those of the tables.
        """
        parts = self._parts
        fresh = None if parts.given.local is None else parts.given.local(list(self.module.parameters()))
        restart_in_place(parts.optimizer, fresh, options, resets_tables=not keep_table_state)
        return parts.optimizer

    def after_step(self, function: Callable[[], T], *, every: int = 1) -> Callable[[], T]:
        """Calls `function` after each step, when the tables have applied it. A restart may repeat the last call.

        With `every`, it is called only when `step` reaches a multiple of that. Only those steps wait for their
        commit. Without it the run is stepwise, which is much slower: keep a moving average in the loop's body.
        """
        self._require_unstarted("after_step()")
        if not callable(function):
            raise TypeError(f"after_step() takes a function without arguments, not a {type(function).__name__}")
        if operator.index(every) < 1:
            raise ValueError(f"every must be at least 1, not {every}")
        self._start.after_step.append((function, operator.index(every)))
        return function

    def materialize(self) -> nn.Module:
        """An independent PyTorch copy of the model, without DDP. After ``device=``, it is on the CPU.

        In a stepwise run, it raises ``RuntimeError`` between ``step()`` and its commit.
        """
        if not isinstance(self._loops.error, AlreadyClosed):
            self._loops.raise_pending()
        return (materialize if self._parts.given.device is None else materialize_on_host)(self.module)

    def epochs(self, count: int, *, data: Any = None) -> Iterator[int]:
        """Yields the unfinished epochs below `count`, and commits the end of each.

        `data` is what the epochs give to `batches`. A restart raises if it differs, even if no epoch is left.
        Without it, the run can only sample a dataset or list that the script has in a variable before its first loop,
        or leased data that exists already. That is known by the names of its partitions, and samples of their files.
        If it has no sample, a start of a finished run that trains nothing raises, unless a launcher has restarted it.

        The end of an epoch is not committed while gradients are accumulated across it, or if a table has
        ``SparseAdam`` or a ``schedule``. A restart then repeats the code since the last step.
        It also repeats the random draws between an epoch's loops, for which the cluster keeps a few KB per loop.

        In any case, `load` and a new stage get the layers with which the script leaves the run's ``with`` block.
        They get the last commit's if those have new NaNs or overflows. Under FSDP2, the ranks leave the block together.

        An epoch that drops all of its training batches, at least two, gets a `LoopWarning`, as do 1,000 such batches in
        a row. ``health`` reports the run as diverged if its gradients are not finite, if its weights are NaN or above
        1e19, or after two such epochs of forward passes with gradients enabled. The end of an epoch with any of these
        signs is not committed, so a repaired script trains it again.
        """
        yield from uncompiled.iterate(self._loops.epochs(operator.index(count), data))

    @uncompiled.eager
    def batches(
        self,
        data: Any,
        *,
        limit: int | None = None,
        inputs: Callable[[Any], Any] | None = None,
        staleness: int = 0,
        read_ahead: bool = False,
        seek: bool = False,
    ) -> Iterable[Any]:
        """Yields the batches that are not trained yet. A commit may fall when the next is requested or the loop ends.

        Args:
            data: a loader or other iterable, :class:`evershard.Partitions`, a :class:`PartitionDataset` or its
                loader, or an :class:`evershard.Stream`.
            limit: ends the loop after this many batches. It counts those before a restart too.
            inputs, staleness, read_ahead: as for `pipeline`. A loader with a state can be read ahead only with
                ``commit="manual"``. Resident rows are never stale.
            seek: a restart skips the trained batches of a map-style ``DataLoader`` without loading them. For that, the
                global generators, and those of the dataset and of ``collate_fn``, are seeded for each batch. So they
                give other numbers than without this option. The dataset must have no position of its own. Lists,
                tensor datasets, leased data and streams skip in any case. Other data raises `InvalidArgument`.

        Call ``optimizer.step()`` at most once per batch. All ranks must ``break`` at the same step.

        Inside `epochs`, this calls ``set_epoch`` of a loader, its sampler and its dataset, unless the script has set
        another epoch itself. The run can see that in a ``DistributedSampler``, and in any object that keeps the number
        in an attribute ``epoch``.

        After a restart, a loader with ``state_dict()`` continues from its state. Any other is advanced to its stored
        position, so it must yield the same batches again. docs/reference/run-details.md has the corner cases of
        ``break``, of loaders and of `seek`.
        """
        for option, value in (("read_ahead", read_ahead), ("seek", seek)):
            if not isinstance(value, bool):
                raise TypeError(f"{option} must be True or False, not {value!r}")
        if seek and leased_data(data) is None:
            seeking.require_support(data)
        if read_ahead and is_stateful(data) and self._parts.given.commit == "auto":
            raise ValueError(
                "reading ahead would change the loader's saved position: remove read_ahead=True, or pass "
                "commit='manual' to Run"
            )
        if limit is not None and (limit := operator.index(limit)) < 0:
            raise InvalidArgument(f"limit must be None or at least 0, not {limit}")

        def settings() -> Settings:
            # Resident rows are current, which every bound allows.
            is_current = self._parts.is_resident and operator.index(staleness) > 0
            return Settings(self.model, inputs, 0 if is_current else staleness, self._parts.overlaps)

        source = Source(data, limit, read_ahead, seek, settings, threading.get_ident(), loop_source.caller())
        return RunBatches(source, self._loops.batches)

    @uncompiled.eager
    def commit(self, batches: int = 1, *, last: bool = False) -> None:
        """Says that the oldest batch that is still open is trained. It needs ``Run(commit="manual")``::

            for batch in prefetcher(run.batches(loader)):
                loss(run.model(batch)).backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
                run.commit()

        A batch is open from when `batches` yields it. If the optimizer has stepped, this call commits that step with
        the run's state as it is now, and a restart continues with the next batch. So call it last in the loop's body,
        and also for a batch that is skipped. All ranks must commit the same steps. The step becomes
        durable after this call has returned, so tell other programs of it in a function of `after_step`.

        Up to 4096 batches may be open, but only one of leased data or a stream. For each, the run records the state
        of its loader, and the random numbers that it drew. A prefetcher may read on a thread of its own, if the
        loader then draws nothing from the global generators after its first batch. Such a loop ends only at the next
        loop or the end of the epoch, and `step_timeout` applies until then.

        Args:
            batches: how many are trained, for a step that has accumulated several. Committing each one by itself has
                the same result. With 0, the call saves the state again, for example after a validation, unless
                gradients are pending or a table counts commits. A restart repeats the code that follows a finished
                loop, so use 0 there only if that code checks what it has done.
            last: also ends the loop, as needed before a ``break``. Other open batches are dropped, and a restart
                skips the loop.

        Raises:
            RuntimeError: fewer batches are open. A forgotten commit raises at the next ``step()``, or when the script
                goes on after the loop.
        """
        if self._parts.given.commit != "manual":
            raise RuntimeError("this run commits when its loop asks for the next batch: pass commit='manual' to Run")
        if (batches := operator.index(batches)) < 0:
            raise InvalidArgument(f"batches must be at least 0, not {batches}")
        self._loops.commit(batches, bool(last))

    def __enter__(self) -> Run:
        self._cleanup.enter_context(self._parts.member.cluster._catalog.marking_checkpoints(self._checkpoint_mark))
        self._parts.watchdog.start(self._is_timed, self._needs_peers)
        return self

    def __exit__(self, kind: Any, error: Any = None, *rest: Any) -> None:
        parts, is_finished = self._parts, False
        try:
            if self._progress is not None:
                self._progress.repeated.begin()
            parts.member.raise_if_restored(error)
            if kind is None:
                is_finished = self._finish()
                self._report_idle_start()
            elif isinstance(error, SystemExit) and not error.code and self._loops.open_loop is None:
                parts.weights.confirm()
        except BaseException as raised:
            kind, error = type(raised), raised
            raise
        finally:
            is_finished |= isinstance(error, (Conflict, InexactRestart)) and self._start.is_still_finished(
                self._progress
            )
            self._loops.error = AlreadyClosed("the run has ended: train inside its with block")
            parts.weights.is_over = True
            with self._cleanup as cleanup:
                if parts.agreement is not None:
                    cleanup.callback(parts.agreement.close)
                cleanup.callback(self._start.close)
                cleanup.callback(self._leave, is_finished, error)
                cleanup.callback(parts.watchdog.stop, error)
                self._loops.stop()
        if kind is None and parts.owns_group:
            AtExit(launch.leave_ranks)

    def _leave(self, is_finished: bool, error: BaseException | None) -> None:
        worker = self._parts.member.worker
        if worker is not None and is_finished:
            worker.__exit__(None)
        elif worker is not None:
            try:
                step_of(worker).let_commit(error)
            finally:
                with self._parts.weights.rolling_back(error):
                    step_of(worker).abandon(error)

    def _finish(self) -> bool:
        """Returns whether the worker's part is done."""
        self._loops.raise_pending()
        self._parts.differences.raise_if_stopped()
        parts, member, is_distributed = self._parts, self._parts.member, self._parts.given.is_distributed
        if self._progress is None and not parts.steps.count():
            parts.weights.confirm()
            # Other independent workers would wait for this one.
            if not is_distributed and any(one["state"] != "live" for one in member.found[self.rank :][:1]):
                parts.weights.join()
            # A start with drafts has joined, but has not finished the previous stage.
            return member.had_finished or not parts.drafts.numbers
        started = self._loops.between_loops(is_at_end_of_run=True)
        progress = started.progress
        if progress.target is not None and (not member.had_finished or parts.weights.has_discarded):
            cause = f"continues at step {self.step}, but the script has ended before that point"
            parts.differences.stop("position", cause, "loop over run.epochs(), whose finished epochs run no code")
            return member.had_finished or not is_distributed
        if parts.optimizer.has_unpushed_gradients and not self.step:
            warnings.warn(
                f"run {member.name!r} has computed gradients but taken no step, so its tables are not "
                "trained: call run.optimizer.step(), and pass other optimizers as local=",
                LoopWarning,
                stacklevel=3,
            )
        # A script that ends with a break continues there when it is started again.
        is_broken = progress.at.moment == BROKEN
        moment = INSIDE if is_broken else progress.at.moment
        is_forced = is_broken and progress.has_saved_break
        if progress.target is None and (is_forced or progress.open_steps):
            progress.values.freeze(has_changed=progress.open_steps > 0)
        started.committer.commit(None, moment, is_forced)
        step_of(member.join()).drain()
        parts.weights.confirm()
        started.committer.writes.record()
        for observer in started.observers:
            observer.finish()
        if parts.agreement is not None:
            parts.agreement.pass_boundary()
        elif not is_distributed:
            # A counter may have gained a tensor.
            member.describe(description.describe(member.name, self.module))
        return True

    def _report_idle_start(self) -> None:
        """Follows `_finish`, so a refusal leaves the run finished."""
        parts = self._parts
        started = self._loops.started
        if started is None or started.progress.target is not None or started.committer.has_ever_committed:
            return
        if self._start.is_resumed:
            # A restart after a failure has the data of the start that it repeats.
            parts.differences.require_old_data(must_be_sure=parts.member.had_finished_before_launch())
            parts.say(f"has nothing left to train at step {self.step}: for new data, pass a new stage=")

    @property
    def _progress(self) -> Progress | None:
        return None if self._loops.started is None else self._loops.started.progress

    def _is_exchanging(self) -> bool:
        is_meeting = self._parts.agreement is not None and self._parts.agreement.is_meeting
        return is_meeting or (self._progress is not None and self._progress.is_committing) or self._is_behind()

    def _is_behind(self) -> bool:
        worker = self._parts.member.worker
        return worker is not None and step_of(worker).queue.is_committing

    def _is_timed(self) -> bool:
        loop = self._loops.open_loop
        return self._is_exchanging() or (loop is not None and not loop.awaits_events)

    def _needs_peers(self) -> bool:
        """False in the script's own code before a forward pass, after ``step()`` and between loops."""
        loop, agreement, worker = self._loops.open_loop, self._parts.agreement, self._parts.member.worker
        if loop is None or agreement is None or worker is None:
            return self._is_exchanging()
        return not loop.open_batches or self._is_behind() or (agreement.has_open_pass and not step_of(worker).stepped)

    def _checkpoint_mark(self) -> dict[str, str]:
        """The run and its stage, and once a restart has arrived, its state. The servers compare by prefix."""
        identity, progress = self._parts.member.table.read(Note.IDENTITY).get("id"), self._progress
        mark = f"{identity}/{self._parts.given.stage!r}/"
        if progress is not None and progress.target is None:
            mark += f"{progress.at.committer}/{progress.at.steps}/{self._parts.weights.loads}/"
        return {"evershard.run": mark} if identity else {}

    def _started(self, what: str) -> Progress:
        if self._progress is None:
            raise RuntimeError(f"a run loads its state when its first loop starts: read {what} inside or after a loop")
        return self._progress

    def _require_unstarted(self, call: str) -> None:
        if self._progress is not None:
            raise RuntimeError(f"the run has loaded its state already: call {call} before its first loop")
