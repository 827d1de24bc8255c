"""Which changing values belong to one process, and start again. docs/guide/restarts.md has the table of these rules."""

from __future__ import annotations

import datetime
import functools
import time
from collections.abc import Collection
from typing import Any, NamedTuple

import numpy as np

from evershard._run.values import holders, syntax, variables
from evershard._run.values.kinds import Kind, Known
from evershard._run.values.slots import Look, Slot

_CLOCKS = (time.time, time.monotonic, time.perf_counter)
FLAGS = (bool, np.bool_)


class Rules(NamedTuple):
    """What the script's code says about one name."""

    #: It follows from a clock, or from a handle of the process.
    is_timer: bool
    is_set_by_signal: bool
    is_filled_by_signal: bool
    #: The script tests it to end the process, and to leave a loop.
    exits: bool
    ends_loop: bool
    #: The script creates it if it is None, or never reads it.
    is_cache: bool
    #: False for an attribute that only a library assigns.
    is_scripts: bool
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
        for slot in look.touched:
            value: Any = slot.held
            if type(value) is datetime.datetime and 1970 < value.year < 9999:
                value = value.timestamp()
            is_fraction = type(value) is float and not value.is_integer()
            slot.is_clock_reading = is_fraction and any(a <= value <= b for a, b in zip(earlier, self._readings))
            # A flag that is set together with a new file or connection may say that it is open.
            slot.is_of_process |= type(value) in FLAGS and slot.owner in opened

    def starts_again(self, slot: Slot) -> bool:
        if slot.is_of_process or slot.is_clock_reading:
            return True
        rules = slot.rules or self.rules_of(slot)
        kind = slot.traits.kind
        if kind is Kind.SCALAR or kind is Kind.TEXT:
            return rules.is_timer or rules.is_set_by_signal or (rules.exits and slot.traits.of in FLAGS)
        if kind is Kind.CONTAINER:
            return rules.is_filled_by_signal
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

        assigning = [(file, key) for file in files for key in keys if key in file.assignments]
        stated = [(file, key) for file, key in assigning if file.computes(key) or key in file.of_process]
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
        assigned, containers = variables.set_by_signal_handlers()
        return Rules(
            is_timer=bool(stated) and all(key in file.of_process for file, key in stated),
            is_set_by_signal=name in assigned,
            is_filled_by_signal=name in containers,
            exits=any_has([file.exiting for file in files]),
            ends_loop=any_has([file.ending_loops for file in files]),
            is_cache=is_unread or is_property or any_has([file.lazy for file in files]),
            is_scripts=not is_attribute or bool(assigning) or (holder.is_own and not has_source),
            line=lines[-1] if lines else " or ".join(sorted(paths)),
        )


def began_empty(slot: Slot) -> bool:
    """Whether it was None or did not exist at the first loop."""
    return slot.first_traits is None or slot.first_traits.of is type(None)
