"""The second phase of opening a run: it joins the job, loads the state, and connects what each commit does."""

from __future__ import annotations

import functools
import json
import warnings
from collections.abc import Callable
from typing import Any

import torch

from evershard._diagnostics import mistakes
from evershard._diagnostics.habits import Habits
from evershard._diagnostics.repeated_ids import RepeatedIds
from evershard._diagnostics.stalls import Stalls
from evershard._local_state import call
from evershard._local_state.objects import Objects
from evershard._local_state.tracker import Tracker
from evershard._run.loaders import generators
from evershard._run.loaders.kept_iterator import ItemCount
from evershard._run.loaders.loaders import Loaders
from evershard._run.loaders.replays import Replays
from evershard._run.loop.checkpoint_waits import CheckpointWaits
from evershard._run.loop.epoch_data import EpochData
from evershard._run.loop.generator_states import GeneratorStates
from evershard._run.loop.loops import Started
from evershard._run.loop.other_optimizers import OtherOptimizers
from evershard._run.loop.progress import Progress
from evershard._run.loop.script_changes import ScriptChanges, can_keep
from evershard._run.start import catching_up, digests, restoring, settings, stages, watching
from evershard._run.start.parts import Parts
from evershard._run.stored import description, ownership
from evershard._run.stored.position import Position
from evershard._run.stored.saved import is_live
from evershard._torch.optim import schedulers
from evershard._torch.ranks import pace
from evershard.errors import LocalStateLost, StateWarning


class Start:
    """Collects what the script declares before its first loop, which calls `load`."""

    def __init__(self, parts: Parts, run: object):
        self._parts = parts
        self._run_id = id(run)
        self.replays = Replays(parts.watchdog.beat, parts.say)
        self.kept: list[Any] = []
        self.after_step: list[tuple[Callable[[], Any], int]] = []
        #: Whether this start continues a stored position, and whether it has added to that.
        self.is_resumed = self.has_committed = False
        self._schedulers: list[Any] = []
        self._others: OtherOptimizers | None = None
        self._waits: CheckpointWaits | None = None
        self._ids: RepeatedIds | None = None

    def load(self, values: dict[Any, Any], may_restore: bool = True) -> Started:
        """`values` is ``run.state``."""
        parts = self._parts
        if parts.steps.count():
            raise RuntimeError("the optimizer has stepped before the run's first loop: train inside run.batches()")
        if any(isinstance(one, ItemCount) and one.iterator() is None for one in self.kept):
            raise RuntimeError("keep() counts only what is read from its result: write stream = run.keep(stream)")
        member, stage, worker = parts.member, parts.given.stage, parts.optimizer.worker
        if parts.peers is not None:
            parts.peers.note_joined()
        progress, objects = self._collect(values)
        asked = progress.at.settings
        kept = Objects([progress, *objects])
        kept.fit = functools.partial(stages.fit, member.name, stage, progress, objects)
        kept.is_extended = member.is_extended
        with parts.team.patiently():
            attached, tracker = parts.weights.recover(worker.clock, stage), None
        if member.is_alone:
            call.load_alone(worker, kept)
            progress.before_commit.append(self._refuse_alone)
        elif (tracker := self._track(kept, attached, may_restore)) is None:
            return self._load_checkpoint(values)
        else:
            progress.token, parts.watchdog.keeper = tracker.keeper.runs[0], tracker.keeper
        catching_up.catch_up(parts, progress)
        has_loaded = parts.weights.start(progress, tracker)
        self._others = OtherOptimizers(member.name, parts.optimizer, objects, values)
        started = self._connect(progress, kept, self._others, objects)
        progress.hold()
        self._announce(progress, has_loaded)
        mistakes.watch(worker, objects, is_run=True)
        settings.compare(member.name, progress.at.settings, asked)
        digests.record(parts, progress, objects, started.unkept.report)
        return started

    def close(self) -> None:
        if self._others is not None:
            self._others.close()
        if self._waits is not None:
            self._waits.close()
        if self._ids is not None:
            self._ids.close()
        self._parts.member.close()

    def _collect(self, values: dict[Any, Any]) -> tuple[Progress, list[Any]]:
        """The objects whose states follow that of the progress. Their order is a stored format."""
        parts, optimizer = self._parts, self._parts.optimizer
        self._schedulers = optimizer.attached_schedulers()
        named = [one for one in self.kept if isinstance(one, generators.KINDS)]
        others = [one for one in self.kept if not isinstance(one, generators.KINDS)]
        objects = list({id(one): one for one in (parts.module, optimizer, *self._schedulers, *others)}.values())
        optimizers = [one for one in objects[2:] if isinstance(one, torch.optim.Optimizer)]
        unlisted = [one for of in optimizers for one in schedulers.of(of) if id(one) not in map(id, objects)]
        unlisted = list(filter(can_keep, unlisted))
        changes = ScriptChanges(values, objects, parts.local, unlisted)
        random = generators.Generators(named, parts.module.parameters())
        listed = {at: one for at, one in enumerate(objects) if stages.is_scheduler(one)}
        asked = settings.describe(optimizer, parts.local, optimizers, [*listed.values(), *unlisted])
        at = Position(stages=json.dumps([parts.given.stage]), settings=asked, schedulers=list(listed))
        is_driven = parts.given.driver is not None
        return Progress(at, optimizer.worker, parts.steps, objects, random, changes, is_driven), objects

    def _track(self, kept: Objects, attached: Any, may_restore: bool) -> Tracker | None:
        """Loads the state, and keeps it at each tick. Returns None if the run must restore a checkpoint first."""
        member, given = self._parts.member, self._parts.given
        replaces_live = is_live(member.found if given.is_distributed else member.found[member.rank :][:1])
        worker = member.join()
        try:
            return call.start(worker, kept, attached, given.if_lost, given.directory, replaces_live, given.mirror)
        except LocalStateLost:
            if not may_restore or given.if_lost != "restore":
                raise
        return None

    def _load_checkpoint(self, values: dict[Any, Any]) -> Started:
        parts = self._parts
        if parts.peers is not None:
            parts.peers.expect_restore()
        parts.say(restoring.restore(parts.member, parts.module, parts.optimizer, parts.team))
        started = self.load(values, may_restore=False)
        if not self.is_resumed:
            warnings.warn(
                f"run {parts.member.name!r} has restored a checkpoint from before stage {parts.given.stage!r}, so it "
                f"does not repeat what earlier stages had trained after step {started.progress.at.steps}: train that "
                "data in a new stage",
                StateWarning,
                stacklevel=1,
            )
        return started

    def _connect(self, progress: Progress, kept: Objects, others: OtherOptimizers, objects: list[Any]) -> Started:
        parts, member, at = self._parts, self._parts.member, progress.at
        marks = GeneratorStates(member, at, parts.given.is_distributed)
        progress.after_step = self.after_step
        progress.after_commit += [parts.weights.after_commit, marks.after_commit, lambda: self._note_stage(at)]
        if parts.agreement is not None:
            parts.agreement.start(progress.token, kept, at.own_layers, member.join().clock > 0)
            progress.before_commit.append(parts.agreement.before_commit)
            progress.after_commit.append(parts.agreement.after_commit)
            progress.on_any_rank = parts.agreement.on_any_rank
            if (measured := pace.of(member.worker)) is not None:
                parts.agreement.inform(measured)
                progress.around_read = measured.mark
        loaders = Loaders(progress.generators, at.carried, member, self.replays)
        progress.after_commit.append(others.after_commit)
        progress.on_finish.append(others.finish)
        tables = description.describe(member.name, parts.module)["tables"]
        writes = ownership.Writes(member.cluster, member.name, tables)
        progress.before_commit.append(lambda _: writes.record())
        progress.on_finish.append(writes.record)
        progress.has_other_step = others.has_stepped
        stalls = Stalls(member.name, progress, parts.module, parts.optimizer, lambda: others.steps)
        stalls.on_divergence = parts.watchdog.reports.skipping
        habits = Habits(progress, member.name)
        self._waits = CheckpointWaits(parts.given.step_timeout, parts.watchdog.beat, parts.agreement)
        epoch_data = EpochData(progress, loaders)
        unkept = watching.unkept_values(parts, self._run_id, progress, objects, loaders)
        ids = self._ids = watching.repeated_ids(parts, progress)
        return Started(progress, marks, loaders, epoch_data, habits, stalls, unkept, ids, self._waits, self._check)

    def _announce(self, progress: Progress, has_loaded: bool) -> None:
        """Records this start on the cluster, and prints where it continues."""
        parts, member = self._parts, self._parts.member
        member.identify(is_new=False)
        member.describe(description.describe(member.name, parts.module))
        # The first step then gives these tables the script's rule.
        catalog, tables = member.cluster._catalog, [weight.table for weight in parts.optimizer.table_weights]
        catalog.mark_scheduled([one for one in tables if one.name in catalog.retuned])
        self.is_resumed = progress.target is not None
        if self.is_resumed:
            parts.say(f"continues at {progress.at.describe()}" + ", with loaded weights" * has_loaded)
        elif member.join().clock and parts.given.stage is not None:
            parts.say(f"starts stage {parts.given.stage!r} at step {progress.at.steps}")
        if parts.weights.has_loaded_early:
            parts.say("keeps its trained weights, and ignores those that the script loaded before the first loop")

    def _note_stage(self, at: Position) -> None:
        if not self.has_committed and (stage := self._parts.given.stage) is not None:
            self._parts.member.describe({"stage": stage, "stages": json.loads(at.stages)})
        self.has_committed = True

    def _refuse_alone(self, has_stepped: bool) -> None:
        member = self._parts.member
        raise RuntimeError(
            f"run {member.name!r} has more to train, but only rank {member.rank} has started: start all ranks, with a "
            "new launch_id="
        )

    def _check(self, is_after_batch: bool) -> None:
        if self._others is not None and is_after_batch:
            self._others.after_batch(has_stepped=self._parts.steps.count() > 0)
        elif self._others is not None:
            self._others.between_batches()
        if len(self._parts.optimizer.attached_schedulers()) != len(self._schedulers):
            raise RuntimeError(
                "a scheduler was created after the run's first loop began, so a restart would lose its state: create "
                "it before, and join phases with SequentialLR"
            )
