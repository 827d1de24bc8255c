"""The second phase of opening a run, when its first loop begins: it joins the job and loads the state."""

from __future__ import annotations

import threading
import warnings
from collections.abc import Callable
from typing import Any, ClassVar

from evershard._local_state import call
from evershard._local_state.objects import Objects
from evershard._local_state.tracker import Tracker
from evershard._run.loaders.kept_iterator import ItemCount
from evershard._run.loaders.loaders import Loaders
from evershard._run.loaders.replays import Replays
from evershard._run.loop.checkpoint_waits import CheckpointWaits
from evershard._run.loop.commit import Committer
from evershard._run.loop.epoch_data import EpochData
from evershard._run.loop.generator_states import GeneratorStates
from evershard._run.loop.loops import Started
from evershard._run.loop.observer import Observer
from evershard._run.loop.other_optimizers import OtherOptimizers
from evershard._run.loop.progress import Progress
from evershard._run.loop.wrappers import Wrappers
from evershard._run.start import catching_up, residence, restoring, settings, watching
from evershard._run.start.contents import Contents
from evershard._run.start.model_change import ModelChange
from evershard._run.start.parts import Parts
from evershard._run.start.recovery import NeededPoints, RecoveryPoints
from evershard._run.stored import description, ownership
from evershard._run.stored.lineage import Lineage
from evershard._run.stored.saved import is_live
from evershard._run.values.keeping import Values
from evershard._torch.ranks import pace
from evershard.errors import LocalStateLost, StateWarning


class Start:
    """Collects what the script declares before its first loop, which calls `load`."""

    #: Makes the checks of _diagnostics/, which the run does not import. `evershard.torch` sets it.
    make_observers: ClassVar[Callable[[watching.LoadedRun], list[Observer]]]

    def __init__(self, parts: Parts):
        self._parts = parts
        self._thread = threading.get_ident()
        self.replays = Replays(parts.watchdog.beat, parts.say)
        self.kept: list[Any] = []
        self.after_step: list[tuple[Callable[[], Any], int]] = []
        #: Whether this start continues a stored position.
        self.is_resumed = False
        #: Whether the stored state is of another number of ranks.
        self.is_resized = False
        self.values: Values | None = None
        self._observers: list[Observer] = []
        self._waits: CheckpointWaits | None = None
        self._loss = ""

    def load(self, values: dict[Any, Any], may_restore: bool = True) -> Started:
        """Starts or restarts the run. `values` is ``run.state``.

        Afterwards `Progress.target` is the stored position, if there is one. `Loops` skips what precedes it, and
        `Progress.arrive` completes the restart there.
        """
        parts = self._parts
        member = parts.member
        if parts.steps.count():
            raise RuntimeError("the optimizer has stepped before the run's first loop: train inside run.batches()")
        if any(isinstance(one, ItemCount) and one.iterator() is None for one in self.kept):
            raise RuntimeError("keep() counts only what is read from its result: write stream = run.keep(stream)")

        # 1. Join the job. That fences this rank's previous worker, and yields the job's clock.
        worker = parts.optimizer.worker
        if parts.peers is not None:
            parts.peers.note_joined()
        # A start with drafts has done this before it made them.
        if not parts.drafts.numbers:
            member.settle()

        # 2. List what the run keeps. The load pairs the stored states with these objects, also in a new stage.
        contents = Contents(parts, self.kept, values, self.after_step, self._thread)
        progress = contents.progress
        self.values = contents.values
        kept = contents.local_state

        # 3. Choose between resident rows and a commit in each step. Return the tables to the last commit, if a
        # load_state_dict() has changed them since.
        with parts.team.patiently():
            parts.choose_residence(has_each_step_call=any(every == 1 for _, every in self.after_step))
            attached = parts.weights.recover(worker.clock, member.stage)

        # 4. Find the local state of that clock on a host or the cluster, and load it. Each tick keeps it from now on.
        tracker = None
        if member.is_alone:
            call.load_alone(worker, kept)
        elif (tracker := self._track(kept, attached, may_restore)) is None:
            return self._load_checkpoint(values)
        else:
            progress.token = tracker.keeper.runs[0]
            parts.watchdog.keeper = tracker.keeper

        # 5. Reconcile it with the tables, which may have later steps or the weights of a finished load.
        catching_up.catch_up(parts, progress)
        has_loaded = parts.weights.start(progress, tracker, parts.migration.changes_model)
        if parts.optimizer.tables_to_reset:
            lineage = Lineage(member.cluster, member.name)
            parts.optimizer.tables_to_reset = list(map(lineage.present_name, parts.optimizer.tables_to_reset))

        # 6. Copy it. The script repeats some code on its way to the position, and a second load undoes that.
        progress.hold()

        # 7. Compare the script's settings with the stored ones, prepare the commits, and record this start.
        self.is_resized = progress.at.carried.get("ranks", member.size) != member.size
        progress.at.settings = settings.compare(parts, progress.at.settings, contents.settings, self.is_resized)
        if parts.is_resident and tracker is not None:
            residence.begin(worker, parts.optimizer, parts.given, parts.team, progress.token)
        member.describe({"has_spans": parts.is_resident, "stepwise": parts.stepwise})
        started = self._assemble(contents)
        self._announce(progress, has_loaded)
        # These need the record of this start. The loops and the committer share this list.
        if tracker is not None and tracker.keeper.mirror is not None:
            self._observers.append(NeededPoints(parts, tracker.keeper.mirror, started.checkpoint_waits))
        elif tracker is not None and not member.rank:
            self._observers.append(RecoveryPoints(parts))
        return started

    def is_still_finished(self, progress: Progress | None) -> bool:
        """A start that is refused before it arrives leaves a finished run as it was."""
        member = self._parts.member
        is_waiting = progress is None or progress.target is not None
        return member.has_trained and member.had_finished and is_waiting and not self._parts.weights.loads

    def get_values(self) -> Values:
        assert self.values is not None
        return self.values

    def close(self) -> None:
        if self.values is not None:
            self.values.close()
        for observer in self._observers:
            observer.close()
        if self._waits is not None:
            self._waits.close()
        self._parts.drafts.discard()
        self._parts.member.close()

    def _track(self, kept: Objects, attached: Any, may_restore: bool) -> Tracker | None:
        """Loads the state, and keeps it at each tick. Returns None if the run must restore a checkpoint first."""
        member, given = self._parts.member, self._parts.given
        replaces_live = is_live(member.found if given.is_distributed else member.found[member.rank :][:1])
        worker = member.join()
        if_lost = given.if_lost or "restore"
        try:
            options = (given.directory, replaces_live, given.mirror, self._parts.is_resident)
            return call.start(worker, kept, attached, if_lost, *options)
        except LocalStateLost as error:
            # Drafts have the rows from before a restore.
            if not may_restore or if_lost != "restore" or self._parts.drafts.numbers:
                raise
            self._loss = str(error)
        return None

    def _load_checkpoint(self, values: dict[Any, Any]) -> Started:
        parts = self._parts
        if parts.peers is not None:
            parts.peers.expect_restore()
        parts.say(restoring.restore(parts, self._loss))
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

    def _assemble(self, contents: Contents) -> Started:
        progress = contents.progress
        kept = contents.local_state
        objects = contents.objects
        parts = self._parts
        member = parts.member
        agreement = parts.agreement
        marks = GeneratorStates(member, progress.at, parts.given.is_distributed, parts.differences)
        if agreement is not None:
            agreement.start(progress.token, kept, progress.at.own_layers, member.join().clock > 0)
            if (measured := pace.of(member.worker)) is not None:
                agreement.inform(measured)
        loaders = Loaders(progress.generators, progress.at.carried, member, self.replays, parts.differences)
        others = OtherOptimizers(member.name, parts.optimizer, objects)
        changes_model = parts.migration.changes_model
        observers: list[Observer] = [ModelChange(parts, progress)] if changes_model else []
        self._observers = observers
        epoch_data = EpochData(progress, loaders)
        observers.append(epoch_data)
        observers.append(watching.ScriptChecks(parts, others))
        observers += Start.make_observers(watching.LoadedRun(parts, progress, objects, others, contents.values.lost))
        tables = description.describe(member.name, parts.module)["tables"]
        writes = ownership.Writes(member.cluster, member.name, tables)
        committer = Committer(
            member, progress, parts.steps, agreement, parts.weights, marks, writes, others, observers, parts.differences
        )
        committer.must_commit = changes_model
        self._waits = CheckpointWaits(parts.given.step_timeout, parts.watchdog.beat, agreement)
        wrappers = None if progress.is_driven else Wrappers(parts.differences, parts.optimizer, parts.given.harmless)
        return Started(
            progress, committer, observers, marks, loaders, epoch_data, self._waits, parts.overlaps, wrappers
        )

    def _announce(self, progress: Progress, has_loaded: bool) -> None:
        """Records this start on the cluster, and prints where it continues."""
        parts, member = self._parts, self._parts.member
        member.identify(is_new=False)
        if not parts.migration.changes_model:
            member.describe(description.describe(member.name, parts.module))
        # The first step then gives these tables the script's rule.
        catalog, tables = member.cluster._catalog, [weight.table for weight in parts.optimizer.table_weights]
        catalog.mark_scheduled([one for one in tables if one.name in catalog.retuned])
        self.is_resumed = progress.target is not None
        if self.is_resumed:
            parts.say(f"continues at {progress.at.describe()}" + ", with loaded weights" * has_loaded)
        elif member.join().clock and parts.given.stage is not None:
            parts.say(f"starts stage {parts.given.stage!r} at step {progress.at.steps}{parts.migration.describe()}")
        if parts.weights.has_loaded_early:
            parts.say("keeps its trained weights, and ignores those that the script loaded before the first loop")
