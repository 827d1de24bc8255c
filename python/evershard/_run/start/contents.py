"""Lists the objects whose states a run keeps, and pairs them with the stored states by name.

The states are stored as a list, and other parts of a state refer to positions in it. So a restart first puts the
script's objects into the stored order. A state without names, as up to release 0.9.0, is paired by position.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any

import torch

from evershard._local_state.objects import Objects
from evershard._run.loaders.generators import KINDS, Generators
from evershard._run.loaders.kept_iterator import ItemCount
from evershard._run.loop.progress import Progress
from evershard._run.loop.script_changes import ScriptChanges, can_keep
from evershard._run.start import names, settings, stages
from evershard._run.start.migration import Misfit
from evershard._run.start.names import Label
from evershard._run.start.parts import Parts
from evershard._run.stored.position import Position
from evershard._run.values.keeping import Subject, Values
from evershard._run.values.search import Scope
from evershard._torch.compat import variables
from evershard._torch.optim import schedulers

#: The model and the run's optimizer come first, and need no names.
_FIRST_NAMED = 2


class Contents:
    """What one start keeps.

    Args:
        declared: the arguments of `Run.keep`.
        values: ``run.state``.
        thread: the one whose variables name the objects.
    """

    def __init__(
        self,
        parts: Parts,
        declared: Sequence[Any],
        values: dict[Any, Any],
        after_step: Sequence[tuple[Callable[[], object], int]],
        thread: int,
    ):
        self._parts = parts
        self._values = values
        optimizer = parts.optimizer
        others = [kept for kept in declared if not isinstance(kept, KINDS)]
        listed = (parts.module, optimizer, *optimizer.attached_schedulers(), *others)
        #: Those with a ``state_dict()``. Their states follow that of the progress.
        self.objects: list[Any] = list({id(kept): kept for kept in listed}.values())
        #: Random generators and kept iterators. None holds the place of one that the script no longer keeps.
        self._generators: list[Any] = [kept for kept in declared if isinstance(kept, KINDS)]
        self._labels = self._find_labels(thread)
        at, generators, changes = self._describe()
        is_driven = parts.given.driver is not None
        self.progress = Progress(
            at, optimizer.worker, parts.steps, self.objects, generators, changes, after_step, is_driven
        )
        subject = Subject(
            member=parts.member,
            team=parts.team,
            model=parts.module,
            kept=self._kept_by_label,
            parts=self._kept_parts,
            functions=[function for function, _ in after_step],
            scope=self._scope,
            has_copied=parts.weights.has_copied_early and not is_driven,
            has_copied_unloaded=parts.weights.has_copied_unloaded,
            has_called=parts.weights.has_called_early and not is_driven,
            lines=() if is_driven else parts.weights.early_lines,
            harmless=parts.given.harmless,
            differences=parts.differences,
            say=parts.say,
        )
        self.values = self.progress.values = Values(subject, self.progress)
        #: Those of the script. The load replaces the position's with the stored ones.
        self.settings = at.settings
        self.local_state = Objects([self.progress, *self.objects])
        self.local_state.fit = self._fit

    def _kept_by_label(self) -> dict[str, object]:
        """What the search for the script's values leaves out."""
        parts = self._parts
        found: dict[str, object] = {"model": parts.module, "run.model": parts.model, "run.optimizer": parts.optimizer}
        found["run.optimizer.local_optimizer"] = parts.local
        visible = [kept.iterator() if isinstance(kept, ItemCount) else kept for kept in self.progress.generators.all]
        for kept in (*self.objects[_FIRST_NAMED:], *self.progress.changes.schedulers, *visible):
            label = f"<{type(kept).__name__}>"
            found[label + "'" * sum(known.startswith(label) for known in found)] = kept
        return found

    def _kept_parts(self) -> dict[str, object]:
        """A load replaces these."""
        found: dict[str, object] = {"run.state": self._values}
        found.update({f"run.state[{key!r}]": part for key, part in self._values.items() if type(key) in (str, int)})
        for at, optimizer in enumerate(self.progress.changes.optimizers):
            found.update({f"group {n} of optimizer {at}": group for n, group in enumerate(optimizer.param_groups)})
        return found

    def _scope(self) -> Scope:
        driver = self._parts.given.driver
        scope = Scope() if driver is None else driver.watched()
        return scope._replace(trusted=[*scope.trusted, *self.progress.changes.metrics.values()])

    def _find_labels(self, thread: int) -> dict[int, Label]:
        """By the ``id()`` of each object and generator."""
        named = [*self.objects[_FIRST_NAMED:], *self._generators]
        script = variables.Script(is_caller=self._parts.given.driver is None)
        # The script has a variable for the result of keep(), and not for its count.
        visible = [kept.iterator() if isinstance(kept, ItemCount) else kept for kept in named]
        return dict(zip(map(id, named), names.labels_of(visible, script.variables(thread) if named else [])))

    def _describe(self) -> tuple[Position, Generators, ScriptChanges]:
        """The parts of the progress, which depend on the order of the objects."""
        parts = self._parts
        objects = self.objects
        optimizers = [kept for kept in objects[_FIRST_NAMED:] if isinstance(kept, torch.optim.Optimizer)]
        of_optimizers = (scheduler for optimizer in optimizers for scheduler in schedulers.of(optimizer))
        unlisted = [found for found in of_optimizers if id(found) not in map(id, objects) and can_keep(found)]
        listed = {index: kept for index, kept in enumerate(objects) if stages.is_scheduler(kept)}
        labels = {
            "objects": [self._labels[id(kept)] for kept in objects[_FIRST_NAMED:]],
            "roles": [stages.role_of(kept) for kept in objects[_FIRST_NAMED:]],
            "generators": [self._labels.get(id(kept)) for kept in self._generators],
        }
        at = Position(
            stages=json.dumps([parts.given.stage]),
            settings=settings.describe(parts.optimizer, parts.local, optimizers, [*listed.values(), *unlisted]),
            schedulers=list(listed),
            labels=json.dumps(labels) if any(labels.values()) else "",
        )
        changes = ScriptChanges(self._values, objects, parts.local, unlisted, parts.differences)
        return at, Generators(self._generators, parts.module.parameters()), changes

    def _fit(self, states: list[Any]) -> list[Any]:
        """Pairs of an object and the state to load into it."""
        name = self._parts.member.name
        stored = stages.require_position(name, self.progress, states)
        states = states[1:]
        if "labels" in stored:
            try:
                states = self._arrange(stored, states)
            except names.AmbiguousNames as error:
                raise ValueError(
                    f"run {name!r} cannot tell which stored states belong to {error}, because both their names and "
                    "their order have changed: restore the names, or the order of the calls of keep(), and change the "
                    "other after the next commit"
                ) from None
        # The next commit has today's names.
        stored["labels"] = self.progress.at.labels
        script = stages.Script(name, self._parts.given.stage, self.progress, self.objects, self._names())
        return stages.fit(script, self._parts.migration, stored, states)

    def _names(self) -> list[str]:
        """Those of the objects in ``migrate=``."""
        return ["", "run.optimizer", *(_name_of(self._labels[id(kept)]) for kept in self.objects[_FIRST_NAMED:])]

    def _arrange(self, stored: dict[str, Any], states: list[Any]) -> list[Any]:
        """Puts the objects and generators into the stored order. Returns the states for the objects of today."""
        before = list(map(id, (*self.objects, *self._generators)))
        labels = json.loads(stored["labels"] or '{"objects": [], "roles": [], "generators": []}')
        is_same_stage = json.loads(stored["stages"])[-1] == self._parts.given.stage
        old = {index: Label(*label) for index, label in enumerate(labels["objects"], _FIRST_NAMED)}
        new = dict(list(enumerate(self.objects))[_FIRST_NAMED:])
        if is_same_stage:
            self._arrange_generators(labels["generators"])
        else:
            # A new stage starts its schedulers and generators as the script sets them.
            old = {index: label for index, label in old.items() if index not in stored["schedulers"]}
            new = {index: kept for index, kept in new.items() if not stages.is_scheduler(kept)}
        roles = [stages.TRAINED, stages.OPTIMIZER, *labels["roles"]]
        pairs = names.match(old, {index: self._labels[id(kept)] for index, kept in new.items()})
        added = sorted(new.keys() - pairs.keys())
        dropped = sorted(old.keys() - set(pairs.values()))
        if len(old) == len(new):
            # The script has changed the classes of the others.
            pairs.update(zip(added, dropped))
        elif not is_same_stage or self._may_change(stored, new, pairs, dropped, roles):
            if not is_same_stage:
                self._note_change([self._labels[id(new[at])] for at in added], {at: old[at] for at in dropped}, roles)
                stages.forget(stored, roles, dropped)
            elif dropped:
                self._parts.say(f"has no place for the stored {', '.join(old[at].describe() for at in dropped)}")
            states = [*(state for at, state in enumerate(states) if at not in dropped), *[stages.NEW] * len(added)]
            stored["schedulers"] = [at - sum(gone < at for gone in dropped) for at in stored["schedulers"]]
            pairs.update({index: len(old) + len(self.objects) + index for index in added})
        # Otherwise `stages.fit` refuses the other number of objects.
        if len(pairs) == len(new):
            for place, index in zip(new, sorted(new, key=pairs.__getitem__)):
                self.objects[place] = new[index]
        if before != list(map(id, (*self.objects, *self._generators))):
            progress = self.progress
            progress.at, progress.generators, progress.changes = self._describe()
            self.settings = progress.at.settings
            self.local_state.reorder([progress, *self.objects])
        return states

    def _note_change(self, added: list[Label], dropped: dict[int, Label], roles: list[str]) -> None:
        """For a new stage. Raises if that would lose a module's parameters unasked."""
        migration = self._parts.migration
        migration.require(Misfit(_name_of(label)) for at, label in dropped.items() if roles[at] == stages.TRAINED)
        for label in added:
            migration.note("New", _name_of(label))
        for label in dropped.values():
            migration.note("Dropped", _name_of(label))

    @staticmethod
    def _may_change(
        stored: dict[str, Any], new: dict[int, Any], pairs: dict[int, int], dropped: list[int], roles: list[str]
    ) -> bool:
        """Within a stage.

        A schedule is a setting. And the rest of a state numbers the modules and optimizers, so none may move up.
        """
        has_new_schedule = any(stages.is_scheduler(new[at]) for at in new.keys() - pairs.keys())
        if has_new_schedule or any(at in stored["schedulers"] or roles[at] == stages.TRAINED for at in dropped):
            return False
        numbered = [pairs[at] for at in pairs if isinstance(new[at], (torch.nn.Module, torch.optim.Optimizer))]
        return not (dropped and numbered and min(dropped) < max(numbered))

    def _arrange_generators(self, labels: list[Any]) -> None:
        """Those that the script has added come last."""
        old = {index: Label(*label) for index, label in enumerate(labels) if label is not None}
        new = dict(enumerate(self._generators))
        pairs = names.match(old, {index: self._labels[id(kept)] for index, kept in new.items()})
        placed = {pairs[index]: kept for index, kept in new.items() if index in pairs}
        added = [kept for index, kept in new.items() if index not in pairs]
        self._generators = [*map(placed.get, range(len(labels))), *added]


def _name_of(label: Label) -> str:
    return label.names[0] if label.names else label.kind
