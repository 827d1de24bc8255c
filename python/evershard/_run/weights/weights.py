"""Keeps the rows and the layers of a run together through ``load_state_dict()``, writes and exceptions."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from evershard._local_state.table import Note, Stored
from evershard._local_state.tracker import Tracker
from evershard._run.loop.commit import ScriptLoops
from evershard._run.loop.progress import Progress
from evershard._run.ranks.agreement import Agreement
from evershard._run.stored import layers, saved, trailing_writes
from evershard._run.stored.journal import Journal
from evershard._run.stored.membership import Membership
from evershard._run.weights import ending, from_files, independent, writes
from evershard._run.weights.unloaded import Fit, Unloaded
from evershard._step import residents
from evershard._torch.compat import iterators
from evershard._torch.grad import local_layers
from evershard._torch.layers import Rows, assign, file_rows, find_members, local_only
from evershard._torch.layers import state as module_state
from evershard._torch.optim import Optimizer
from evershard._torch.ranks import load_once
from evershard._torch.tables import KeyedRows, upload
from evershard._trailing_rows import TrailingRows
from evershard.errors import AlreadyClosed, Conflict, EvershardError, Fenced, Unavailable
from evershard.job import require_current, step_of
from evershard.table import Table


class Weights(local_layers.Listener):
    """The `TableRun` of a run's optimizer."""

    def __init__(
        self,
        job: Membership,
        model: nn.Module,
        optimizer: Optimizer,
        is_distributed: bool,
        fit: Fit,
        is_new_stage: bool,
    ):
        self._job, self._model, self._optimizer, self._is_distributed = job, model, optimizer, is_distributed
        #: Whether no other independent worker trains the same tables.
        self.is_exclusive = is_distributed or job.size == 1
        self.agreement: Agreement | None = None
        self.loops: ScriptLoops | None = None
        #: The argument of `Run`.
        self.plain_files: bool | None = None
        self._has_layers = bool(layers.shapes_of(layers.state_of(model)))
        self._unloaded = Unloaded(job, model, job.has_trained and self._has_layers, fit if is_new_stage else None)
        self._fit = fit
        #: Whether the stage has another model than the last commit.
        self._awaits_model_change = False
        self._is_sharded = layers.is_sharded(model)
        self._progress: Progress | None = None
        self._tracker: Tracker | None = None
        self._journal: Journal | None = None
        #: The layers before the first commit.
        self._initial: dict[str, Any] | None = None
        self._stage: str | None = None
        #: The layers with which a loop has ended, until the next commit or load of rows.
        self._ending: ending.Tensors = {}
        #: How many tables were loaded since the last commit.
        self.loads = 0
        #: By table: how many of its first rows the last of those loads has written.
        self._loaded_rows: dict[str, int] = {}
        #: Whether a write to a weight has reached a table since then.
        self._has_written = False
        self._step_writes = writes.StepWrites(job, optimizer, self._assign_now)
        #: Counts this start's commits, loads and writes.
        self.changes = 0
        #: By table: its count of steps when its rows last changed in another way, by a load or a rollback.
        self._rewritten_at: dict[str, int] = {}
        #: Whether a restart has ignored a load before its first loop, and one of other rows after it.
        self.has_loaded_early = self.has_discarded = False
        #: Until that loop: for each of the former, whether its rows differ from the table's.
        self._early_loads: list[Callable[[], bool]] = []
        #: Whether the script has copied or saved the model before its first loop, and also while it lacked its layers.
        self.has_copied_early = False
        self.has_copied_unloaded = False
        self._has_looked_up = False
        #: The files and lines that were running when it has used the model there.
        self.early_lines: set[tuple[str, int]] = set()
        self.is_over = self._is_discarding = self._is_mixed = False
        #: Whether a trainer has ended with a pause. The start that follows undoes the loads since then.
        self.is_paused = False
        optimizer.table_run = self
        local_layers.listeners.add(self)

    @property
    def lacks_layers(self) -> bool:
        return self._unloaded.is_lacking

    @property
    def has_called_early(self) -> bool:
        """Ask before the first loop. At a restart, such a call has set the trained layers."""
        worker = self._job.worker
        has_lookups = self._has_looked_up or (worker is not None and any(step_of(worker).lookups.values()))
        return has_lookups or self._unloaded.was_used

    @property
    def had_finished(self) -> bool:
        return self._job.has_trained and self._job.had_finished

    @property
    def is_training(self) -> bool:
        return self._progress is not None and not self.is_over

    @property
    def takes_writes(self) -> bool:
        return self.is_training and self._is_distributed and step_of(self._job.join()).is_summed

    @property
    def is_one_step(self) -> bool:
        """Whether the rows on the cluster belong to the model's layers."""
        return not (self.lacks_layers or self._is_mixed or (not self.is_over and self._optimizer.awaits_tick()))

    @functools.cached_property
    def run_id(self) -> str:
        return str(self._job.table.read(Note.IDENTITY).get("id"))

    def version_of(self, module: Rows) -> list[Any] | None:
        """Identifies the state of a module's table within this run. None if its steps do not determine that."""
        name, steps = module.table.name, self._steps_by_table().get(module.table.name)
        if self._progress is None or not self.is_one_step or self._rewritten_at.get(name) == steps:
            return None
        return [name, self._progress.at.stages, steps]

    def _steps_by_table(self) -> dict[str, int]:
        return {weight.table.name: weight.handle.steps for weight in self._optimizer.table_weights}

    def _expect_other_rows(self) -> None:
        """The tables may go back to their last commit, so what was derived from them is out of date."""
        self._job.cluster._catalog.changes.update(self._steps_by_table().keys())

    def preload(self, directory: str | os.PathLike | None) -> None:
        if self._is_distributed or self._job.had_finished:
            self._unloaded.preload(directory)

    def join(self) -> None:
        if self._job.worker is None and not self.is_over:
            self._optimizer.worker = self._job.join()

    def recover(self, clock: int, stage: str | None) -> Sequence[Stored]:
        """Precedes the load of the local state. Returns the attachments that are still needed."""
        journal = self._journal = Journal(self._job.cluster, self._job.name, clock)
        self._stage = stage
        if not self._job.rank:
            with self._job.writing():
                trailing_writes.recover(self._job.cluster, self._job.name, self._job.join().epoch, clock)
        if journal.lasts_into(stage) or journal.has_kept_writes:
            return journal.attached_until_adoption()
        if not self._job.rank:
            with self._job.writing():
                journal.undo()
        return journal.attached

    def start(self, progress: Progress, tracker: Tracker | None, changes_model: bool) -> bool:
        """Follows it. Returns whether the weights are those of a load."""
        self._progress, self._tracker = progress, tracker
        self._unloaded.note_loaded()
        self._early_loads.clear()
        self._expect_other_rows()
        self._awaits_model_change = changes_model
        journal = self._journal
        final = None if journal is None else journal.layers(with_pending=journal.lasts_into(self._stage))
        # The commit that changes the model adopts them. Until then the previous stage can continue.
        if journal is not None and journal.lasts_into(self._stage) and not changes_model:
            journal.adopt_ending(writes=not self._job.rank)
        elif journal is not None and journal.has_kept_writes and not journal.lasts_into(self._stage):
            # A script that ends before it arrives would not repeat them.
            progress.call_on_arrival(self._undo_kept_writes)
        if final is not None:
            layers.put(self._model, self._fit(final) if changes_model else final)
            self._rewritten_at = self._steps_by_table()
        elif tracker is not None and not tracker.clock:
            self._initial = layers.copy_of(self._model)
        return final is not None

    def _undo_kept_writes(self) -> None:
        def undo() -> None:
            assert self._journal is not None
            with self._job.writing():
                self._journal.undo()

        self._expect_other_rows()
        ranks = self._optimizer.table_ranks()
        return undo() if ranks is None else ranks.once_at_length(undo)

    def before_tick(self) -> None:
        self._step_writes.record()

    def store_writes(self) -> None:
        self._step_writes.store()

    def after_commit(self) -> None:
        journal, has_changed = self._journal, self.loads > 0 or self._has_written
        self._journal, self._initial, self.loads, self._has_written = None, None, 0, False
        self._ending = {}
        self._loaded_rows = {}
        self._awaits_model_change = False
        self.changes += 1
        if journal is not None and not self._job.rank and (has_changed or journal.attached or journal.is_paused):
            step_of(self._job.join()).drain()
            journal.clear()
        self._step_writes.complete()

    def note_use(self) -> None:
        if self._progress is None:
            self.early_lines.update((site.file, site.line) for site in iterators.stack(threading.get_ident()))

    def before_lookup(self) -> None:
        self._has_looked_up = True
        self._unloaded.use(self.is_over)

    def before_average(self) -> None:
        if self.agreement is not None and not self.is_over:
            self.agreement.before_average()

    def before_whole_read(self, copies: dict[int, Any] | None) -> None:
        self.note_use()
        self._unloaded.use(self.is_over, copies)
        if copies is not None and self._progress is None:
            self.has_copied_early = True
            self.has_copied_unloaded |= self.lacks_layers
        if self._is_mixed:
            raise RuntimeError(
                f"run {self._job.name!r} has failed, and its layers could not return to the commit that its rows "
                "belong to: start it again, or use evershard.torch.load()"
            )

    def before_load(self, module: nn.Module, state: Any) -> None:
        if local_only.get() or not isinstance(state, Mapping):
            return
        if any(member.effective_run() is self for member in find_members(module)):
            self._commit_span()
        if self._is_distributed:
            found = [one for one in file_rows.references(module, state) if isinstance(one.module, Rows)]
            if found := [one for one in found if one.module.effective_run() is self]:
                self._load_file(found)
                module_state.preloaded.update({one.module: one.record for one in found})
        elif not self._ignores_loads() and any(member.effective_run() is self for member in find_members(module)):
            is_shared = not self.is_exclusive and self._progress is not None
            with contextlib.suppress(AlreadyClosed):
                independent.check_load(self._job.name, module, state, is_shared)

    def _commit_span(self) -> None:
        """The last step of resident rows can be committed only until the load changes the layers."""
        worker = self._job.worker
        if worker is not None and (resident := step_of(worker).resident) is not None:
            resident.commit_if_possible()

    def _load_file(self, references: list[file_rows.Reference]) -> None:
        """Precedes the load of the layers, so a file whose rows are missing changes nothing."""

        def is_current(one: file_rows.Reference) -> bool:
            rows, version = one.record["rows"], self.version_of(one.module)
            return version is not None and (rows["run"], rows["version"]) == (self.run_id, version)

        def write(_: bool) -> None:
            with self._writing():
                from_files.write(needed, self.run_id, all(map(is_current, needed)), self._protect)

        needed = [one for one in references if one.record["rows"]["place"] or not is_current(one)]
        if needed and not self._skips_load(lambda: not all(map(is_current, needed))):
            sources = repr([one.source for one in needed])
            self._write_once([one.module.table.name for one in needed], write, sources)

    def _ignores_loads(self) -> bool:
        progress = self._progress
        if self.is_over or progress is not None:
            return not self.is_over and progress is not None and progress.target is not None
        # Another independent worker may have begun since this one opened the run.
        workers = self._job.found if self.is_exclusive else saved.workers_of(self._job.cluster, self._job.name)
        return any(worker["clock"] for worker in workers)

    def load_rows(self, table: Any, weight: torch.Tensor | KeyedRows, lacks_layers: bool) -> None:
        job = self._job
        if self._skips_load(lambda: not module_state.has_values(table, weight)):
            return
        if lacks_layers:
            raise RuntimeError(
                f"this state was saved before the first loop of the restarted run {job.name!r}, so it is not of the "
                "initial model: save states inside a loop, to a file or in run.state"
            )

        def write(_: bool) -> None:
            with self._writing():
                assign(table, weight, self._protect, self._removed_since_load(table))

        self._write_once([table.name], write, "")
        self._loaded_rows[table.name] = len(weight) if isinstance(weight, torch.Tensor) else 0

    def _removed_since_load(self, table: Table) -> np.ndarray:
        """A start that repeats the load with which a script has ended must not undo another client's removals."""
        count = 0 if self._journal is None else self._journal.loaded_rows(table.name)
        ids = np.arange(count, dtype=np.uint64)
        pieces = [ids[chunk] for chunk in upload.chunks(count, table.dim)]
        return np.concatenate([ids[:0], *(some[~table.pull(some, return_exists=True)[1]] for some in pieces)])

    def write_rows(self, table: Table, ids: np.ndarray, rows: torch.Tensor) -> None:
        """Replaces these distinct rows, as writes.py describes. All ranks must call this."""
        job = self._job
        # That may commit the step before a ``break``.
        job.cluster._deferred.run_due()
        # The tables have the writes that precede the position of a restart.
        if self._ignores_loads() or (job.is_alone and job.rank):
            return
        if step_of(job.join()).queue.overlaps or self._awaits_model_change:
            cause = "its stage has not committed the changed model: write once the first epoch or loop has begun"
            if not self._awaits_model_change:
                cause = "a loop with staleness= reads rows that lack steps: write outside it, or remove that option"
            raise RuntimeError(f"run {job.name!r} cannot write to table {table.name!r}, because {cause}")
        if self.loops is not None:
            self.loops.check_write()
        written = writes.of_all_ranks(self._optimizer, table, ids, rows)
        if not len(written.ids):
            return
        self._note_change([table.name])
        may_lead = self.loops is not None and self.loops.has_open_batch
        for weight in self._optimizer.table_weights:
            if weight.table.name == table.name and (census := weight.handle.census) is not None:
                census.note_write(written.ids, step_of(job.join()).open_clock)
                # Its next scan needs the write on the servers.
                may_lead &= census.is_current(table)
        if self._optimizer.awaits_tick():
            self._step_writes.add(table, written)
        else:
            self._step_writes.add_early(table, written, may_lead)

    def _assign_now(self, table: Table, written: TrailingRows) -> None:
        job = self._job

        def write() -> None:
            residents.commit(job.cluster, None, "a write to a weight")
            with job.writing():
                require_current(job.join())
                journal = self._journal if self._has_written else self._open_journal()
                assert journal is not None
                self._has_written = True
                journal.save_rows(table, written.ids, is_load=False)
                for chunk in upload.chunks(*written.rows.shape):
                    table.assign(written.ids[chunk], written.rows[chunk])

        writes.once(self._optimizer, write)
        self._has_written = True

    def _skips_load(self, differs: Callable[[], bool]) -> bool:
        """A restart ignores loads until it has arrived. `differs` compares the state's rows with the tables."""
        self._job.cluster._deferred.run_due()
        if not self._ignores_loads():
            return False
        if self._progress is None:
            self.has_loaded_early = True
            self._early_loads.append(differs)
        self._is_discarding = self._progress is not None
        self.has_discarded |= self._is_discarding and differs()
        return True

    def _writing(self) -> contextlib.AbstractContextManager[None]:
        if self.is_over:
            self._job.require_last_start()
        elif self._job.joins_to_write:
            self.join()
        return self._job.writing()

    def _protect(self, table: Any, ids: np.ndarray) -> None:
        """Precedes a load's write to these rows."""
        job = self._job
        if job.worker is not None and not self.is_over:
            require_current(job.worker)
        self._note_load([table.name])
        if (journal := self._open_journal()) is not None:
            journal.save_rows(table, ids)

    def _note_load(self, tables: list[str]) -> None:
        self.loads += len(tables)
        self._ending = {}
        self._note_change(tables)

    def _note_change(self, tables: list[str]) -> None:
        self.changes += 1
        self._job.cluster._catalog.changes.update(tables)
        self._rewritten_at.update({name: steps for name, steps in self._steps_by_table().items() if name in tables})

    def _write_once(self, tables: list[str], write: Callable[[bool], None], checkpoint: str) -> None:
        """Outside the loops, each rank writes the rows of its state, but only one reads those of a `checkpoint`."""
        job, progress, changes = self._job, self._progress, self.changes
        if self._optimizer.awaits_tick():
            raise RuntimeError(
                "load_state_dict() cannot run between step() and its commit, because that step would still change the "
                "loaded rows: load at the top of the loop's body, in a function of run.after_step(), or after the loop"
            )
        if self._awaits_model_change:
            raise RuntimeError(
                f"load_state_dict() cannot run before stage {self._stage!r} has committed its changed model: load "
                "once its first epoch or loop has begun"
            )
        if job.is_alone and job.rank:
            return
        # The journal belongs to the job's clock, and to the first rank.
        if not job.rank:
            residents.commit(job.cluster, None, "load_state_dict()")
        if progress is None or not self.is_exclusive or (self.is_over and not checkpoint):
            return write(False)
        target = f"{progress.token}/{tables[0]}"
        has_passed = None if self.agreement is None or self.is_over else self.agreement.has_first_passed
        load_once(write, self._optimizer, torch.device("cpu"), target, checkpoint, not checkpoint, has_passed)
        if job.rank and changes == self.changes:
            self._note_load(tables)

    def after_load(self, loaded: set[int]) -> None:
        """Follows the ``load_state_dict()`` of any module, whose parameters have these ids."""
        if local_only.get() or self._progress is None or loaded.isdisjoint(map(id, self._model.parameters())):
            return
        if not (self.loads or self._is_discarding):
            return
        if self._is_discarding:
            self._is_discarding = False
            return layers.put(self._model, self._progress.held_model)
        state = layers.gather(self._model) if self._is_sharded else None
        if self._journal is not None and not self._job.rank and self.is_exclusive:
            if self.is_paused:
                self._journal.is_paused = True
                self._journal.stage = self._stage
            self._journal.save_layers(state or layers.state_of(self._model))
            if self.is_over and not self.is_paused:
                self.confirm()

    def confirm(self) -> None:
        """The script ends, and the run keeps the weights that its model has now."""
        self.store_writes()
        if self._progress is None and self._unloaded.end():
            self._say("has ended without a loop or a use of its model, so its layers have been untrained until now")
        if self.is_exclusive and any(differs() for differs in self._early_loads):
            raise Conflict(
                f"run {self._job.name!r} has ended without a loop, so load_state_dict() has changed no rows, and "
                "the model has kept its trained ones: load after the run's loops, or into run.materialize()"
            )
        if self._progress is None and self.has_loaded_early:
            self._say("has kept its trained weights, and has ignored those that the script loaded without a loop")
        if self.loads and self._journal is not None and not self._job.rank:
            self._journal.confirm(self._loaded_rows)
        self.loads = 0
        self._store_ending()
        if self._has_written and self._journal is not None and not self._job.rank:
            with self._job.writing():
                Journal(self._job.cluster, self._job.name, self._journal.clock).keep_writes(self._stage)
        self._has_written = False

    def note_ending(self) -> None:
        """An outermost loop has ended, and no commit has the layers of this moment."""
        if self._tracker is not None and self._keeps_ending and not self.is_over:
            self._ending = ending.copy_of(self._model)

    @property
    def _keeps_ending(self) -> bool:
        return self.is_exclusive and not self._job.rank

    def _store_ending(self) -> None:
        progress = self._progress
        after_loop = self._ending
        self._ending = {}
        if progress is None or self._tracker is None or not self.is_exclusive:
            return
        if progress.target is not None or self._awaits_model_change or not self._has_layers:
            return
        # Otherwise the layers have a step that the rows lack.
        final = {} if progress.open_steps else self._final_layers(self._tracker, bool(after_loop))
        if self._job.rank or not self._tracker.clock or not (after_loop or final):
            return
        worker = self._job.join()
        step_of(worker).drain()
        journal = Journal(self._job.cluster, self._job.name, self._tracker.clock)
        committed = journal.layers()
        if committed is None:
            committed = self._tracker.last_state(self._job.cluster, self._job.name, saved.MODEL, shares=True)
        if committed is None or journal.is_loading:
            return
        if (merged := ending.merged(committed, after_loop, final, self._say)) is None:
            return
        # An earlier start may have stored an ending.
        if ending.differ(merged, (journal.layers(with_pending=True) if journal.has_ending else None) or committed):
            require_current(worker)
            with self._job.writing():
                journal.save_ending(merged, self._stage)

    def _final_layers(self, tracker: Tracker, has_ending: bool) -> ending.Tensors:
        """All ranks call this, until the run is over."""
        job = self._job
        if not self._is_sharded:
            return {} if job.rank else ending.tensors_of(self._model)
        if self.is_over:
            return {}
        step_of(job.join()).drain()
        is_known = not (job.rank or Journal(job.cluster, job.name, tracker.clock).attached)
        read = functools.partial(tracker.last_state, job.cluster, job.name, saved.MODEL, shares=True, joins=False)
        whole = ending.joined(self._model, lambda rank: read(rank) if is_known else None, self.agreement)
        return whole or (ending.tensors_of(self._model) if has_ending else {})

    def _say(self, text: str) -> None:
        print(f"run {self._job.name!r} {text}", file=sys.stderr, flush=True)

    @contextlib.contextmanager
    def rolling_back(self, error: BaseException | None) -> Iterator[None]:
        """Surrounds the end of a worker that has failed, and returns the weights to the last commit."""
        progress, job = self._progress, self._job
        self._step_writes.drop()
        self._expect_other_rows()
        has_changed = self.loads > 0 or self._has_written
        if progress is None or not self.is_exclusive or not (has_changed or self._has_open_step(progress)):
            yield
            return
        self._is_mixed, state = self._has_layers or has_changed, None
        self._rewritten_at = self._steps_by_table()
        may_ask = self._is_mixed and not isinstance(error, (Unavailable, Fenced))
        try:
            # Otherwise only the cluster knows whether the last tick has ended.
            if may_ask and not progress.is_committing and step_of(job.join()).queue.thread is None:
                with contextlib.suppress(EvershardError, OSError, ValueError):
                    state = self._undo()
        finally:
            yield
        with contextlib.suppress(EvershardError, RuntimeError, ValueError):
            if state is None and may_ask:
                has_committed = any(worker["clock"] for worker in saved.workers_of(job.cluster, job.name))
                own = list(self._model.parameters())
                state = saved.fetch_layers(job.cluster, job.name, 0, job.rank, own) if has_committed else self._initial
            if state is not None:
                layers.put(self._model, state)
                self._is_mixed = False
        self.loads = 0

    def _has_open_step(self, progress: Progress) -> bool:
        """Independent workers train no local layers."""
        return self._is_distributed and progress.has_open_step

    def _undo(self) -> dict[str, Any] | None:
        """Restores the rows. Returns their layers, unless another rank has deleted this host's copy."""
        if (self.loads or self._has_written) and self._journal is not None and not self._job.rank:
            require_current(self._job.join())
            with self._job.writing():
                self._journal.undo()
        known = (self._journal.layers() if self._journal else None) or self._initial
        if known is not None or self._tracker is None:
            return known
        return self._tracker.last_state(self._job.cluster, self._job.name, saved.MODEL, self._job.rank)

    def _open_journal(self) -> Journal | None:
        job = self._job
        if job.rank or not self.is_exclusive or self._progress is None:
            return None
        # After the run's end, the job may have been continued or removed.
        workers = saved.workers_of(job.cluster, job.name)
        self._journal = Journal(job.cluster, job.name, workers[0]["clock"]) if workers else None
        return self._journal
