"""Which changing values belong to one process, and start again. docs/guide/restarts.md has the table of these rules."""

from __future__ import annotations

import datetime
import functools
import time
from collections.abc import Collection
from typing import Any, NamedTuple

import numpy as np

from evershard._run.values import holders, syntax
from evershard._run.values.kinds import Kind, Known, Traits
from evershard._run.values.slots import Look, Slot
from evershard._torch.compat import variables

_CLOCKS = (time.time, time.monotonic, time.perf_counter)
FLAGS = (bool, np.bool_)


class Rules(NamedTuple):
    """What the script's code says about one name."""

    #: It follows from a clock, or from a handle of the process.
    is_timer: bool
    #: As a flag, it may follow from one and ends the training, or it says that a hook is installed.
    is_limit: bool
    is_set_outside: bool
    #: The block that tests it assigns it.
    is_guard: bool
    #: The script creates it if it is None, or never reads it.
    is_cache: bool
    #: False for an attribute that only a library assigns.
    is_scripts: bool
    #: The script cannot give the variable another object, adds to it and sums it over the ranks, or loads its file.
    is_constant: bool
    is_summed: bool
    is_loaded: bool
    #: The file and line of its last assignment, or else the files that may change it.
    line: str


class Judge:
    """Applies the rules to the slots of one start."""

    def __init__(self, known: Known):
        self._known = known
        #: Those of the script's functions that have run its loops.
        self.files: set[str] = set()
        self._readings = [clock() for clock in _CLOCKS]
        self._syntax = functools.cache(syntax.of_file)

    def rules_of(self, slot: Slot) -> Rules:
        if slot.rules is None:
            slot.rules = self._find(slot)
        rules: Rules = slot.rules
        return rules

    def after_look(self, look: Look) -> None:
        earlier = self._readings
        self._readings = [clock() for clock in _CLOCKS]
        opened = {slot.owner for slot in look.touched if self._has_opened(slot)}
        made = {slot.owner for slot in look.touched if slot.first_traits is None and _is_foreign(slot.traits)}
        for slot in look.touched:
            value: Any = slot.held
            if type(value) is datetime.datetime and 1970 < value.year < 9999:
                value = value.timestamp()
            is_fraction = type(value) is float and not value.is_integer()
            slot.is_clock_reading = is_fraction and any(a <= value <= b for a, b in zip(earlier, self._readings))
            # A flag that is set together with a new file or connection may say that it is open.
            if type(value) in FLAGS:
                slot.is_of_process |= slot.owner in opened or (slot.owner in made and self.rules_of(slot).is_guard)

    def starts_again(self, slot: Slot) -> bool:
        if slot.is_of_process or slot.is_clock_reading:
            return True
        rules = slot.rules or self.rules_of(slot)
        kind = slot.traits.kind
        if kind is Kind.SCALAR or kind is Kind.TEXT:
            return rules.is_timer or rules.is_set_outside or (rules.is_limit and slot.traits.of in FLAGS)
        if kind is Kind.CONTAINER:
            return rules.is_set_outside
        return kind is Kind.RESOURCE or kind is Kind.IGNORED

    def _has_opened(self, slot: Slot) -> bool:
        traits = slot.traits
        if traits.kind not in (Kind.RESOURCE, Kind.OBJECT, Kind.CODE) or not began_empty(slot):
            return False
        is_variable = slot.owner.holder.has_variables
        if traits.is_closable:
            return slot.first_traits is not None or not is_variable
        return not is_variable and not self.rules_of(slot).is_scripts

    def _find(self, slot: Slot) -> Rules:
        holder = slot.owner.holder
        name = slot.name
        paths = self.files.union(filter(self._known.script.has_file, holder.files))
        files = [self._syntax(path) for path in sorted(paths)]
        keys = {(scope, name) for scope in holder.scopes}
        if isinstance(holder, holders.ClosureHolder):
            keys |= {key for file in files for key in file.assignments if key[1] == name}

        def any_has(sets: list[Collection[syntax.Key]]) -> bool:
            return any(key in found for found in sets for key in keys)

        is_assigned = any_has([file.assignments for file in files])
        lines = [
            f"{path}:{line}"
            for path in sorted(paths)
            for key in sorted(keys)
            if (line := self._syntax(path).line_of(key))
        ]
        is_attribute = isinstance(holder, holders.ObjectHolder)
        has_source = any(file.assignments for file in files)
        is_unread = is_attribute and has_source and not any(name in file.read for file in files)
        definer = None if holder.traits is None else variables.definer_of(holder.traits.of, name)
        is_property = definer is not None and isinstance(variables.members_of(definer)[name], functools.cached_property)
        handlers = variables.signal_handlers()
        own = filter(self._known.script.has_file, self._known.files)
        program = tuple(map(self._syntax, sorted(paths.union(own, (path for path, _ in handlers)))))
        origins = syntax.origins_of(program, frozenset(function for _, function in handlers))
        return Rules(
            is_timer=origins.is_timer(keys),
            is_limit=origins.may_be_limit(keys) or not keys.isdisjoint(origins.installing),
            is_set_outside=not keys.isdisjoint(origins.set_outside),
            is_guard=any_has([file.guards for file in files]),
            is_cache=is_unread or is_property or any_has([file.lazy for file in files]),
            is_scripts=not is_attribute or is_assigned or (holder.is_own and not has_source),
            is_constant=holder.has_variables and origins.is_constant((holder.scopes[0], name)),
            is_summed=not keys.isdisjoint(origins.summed),
            is_loaded=any_has([file.loaded for file in program]),
            line=lines[-1] if lines else " or ".join(sorted(paths)),
        )


def _is_foreign(traits: Traits) -> bool:
    """No commit can store it."""
    return traits.kind is Kind.RESOURCE or (traits.kind is Kind.OBJECT and not traits.is_own)


def began_empty(slot: Slot) -> bool:
    """Whether it was None or did not exist at the first loop."""
    return slot.first_traits is None or slot.first_traits.of is type(None)
