"""Which changing values belong to one process, and start again. docs/guide/restarts.md has the table of these rules."""

from __future__ import annotations

import datetime
import functools
import os
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from evershard._run.values import holders, syntax
from evershard._run.values.kinds import Kind, Known, reference_to
from evershard._run.values.slots import Look, Slot
from evershard._torch.compat import variables

_CLOCKS = (time.time, time.monotonic, time.perf_counter)
FLAGS = (bool, np.bool_)
#: How many objects of earlier starts this process remembers.
_LEFT_MAX = 64
#: By the process, the run and the object's id: the object, and its stamp before the first start has changed it.
_left: dict[tuple[int, str, int], tuple[Callable[[], object], object]] = {}


class Rules:
    """What the script's code says about one name. `files` may assign it, and `origins` covers the whole script."""

    def __init__(self, slot: Slot, files: dict[str, syntax.Syntax], origins: syntax.Origins):
        holder = slot.owner.holder
        name = slot.name
        sources = files.values()
        keys = {(scope, name) for scope in holder.scopes}
        if isinstance(holder, holders.ClosureHolder):
            keys |= {key for file in sources for key in file.assignments if key[1] == name}
        #: It follows from a clock, or from a handle of the process.
        self.is_timer = origins.is_timer(keys)
        #: As a flag, it may follow from one and ends the training, or it says that a hook is installed.
        self.is_limit = origins.may_be_limit(keys) or bool(keys & origins.installing)
        self.is_set_outside = bool(keys & origins.set_outside)
        #: The block that tests it assigns it.
        self.is_guard = any(keys & file.guards for file in sources)
        is_attribute = isinstance(holder, holders.ObjectHolder)
        has_source = any(file.assignments for file in sources)
        is_unread = is_attribute and has_source and not any(name in file.read for file in sources)
        definer = None if holder.traits is None else variables.definer_of(holder.traits.of, name)
        is_property = definer is not None and isinstance(variables.members_of(definer)[name], functools.cached_property)
        #: The script creates it if it is None, or never reads it.
        self.is_cache = is_unread or is_property or any(keys & file.lazy for file in sources)
        is_assigned = any(key in file.assignments for file in sources for key in keys)
        #: False for an attribute that only a library assigns.
        self.is_scripts = not is_attribute or is_assigned or (holder.is_own and not has_source)
        #: Reading a sample may add to it.
        self.is_filled = not self.is_scripts or bool(keys & origins.filled)
        #: The script cannot give the variable another object, adds to it and sums it over the ranks, or loads its file.
        self.is_constant = holder.has_variables and origins.is_constant((holder.scopes[0], name))
        self.is_summed = bool(keys & origins.summed)
        self.is_loaded = bool(keys & origins.loaded)
        lines = [f"{path}:{line}" for path in files for key in sorted(keys) if (line := files[path].line_of(key))]
        #: The file and line of its last assignment, or else the files that may change it.
        self.line = lines[-1] if lines else " or ".join(files)


class Judge:
    """Applies the rules to the slots of one start. `run` identifies its run and rank."""

    def __init__(self, known: Known, run: str):
        self._known = known
        self._run = run
        #: Those of the script's functions that have run its loops.
        self.files: set[str] = set()
        self._readings = [clock() for clock in _CLOCKS]
        self._syntax = functools.cache(syntax.of_file)

    def rules_of(self, slot: Slot) -> Rules:
        if not isinstance(rules := slot.rules, Rules):
            has_file = self._known.script.has_file
            paths = self.files.union(filter(has_file, slot.owner.holder.files))
            handlers = variables.signal_handlers()
            program = paths.union(filter(has_file, self._known.files), (path for path, _ in handlers))
            functions = frozenset(function for _, function in handlers)
            origins = syntax.origins_of(tuple(map(self._syntax, sorted(program))), functions)
            rules = slot.rules = Rules(slot, {path: self._syntax(path) for path in sorted(paths)}, origins)
        return rules

    def has_survived(self, value: object, stamp: object) -> bool:
        """A script that retries in the same process still has its logs and generators, unless it has reset them."""
        found = _left.get((os.getpid(), self._run, id(value)))
        return found is not None and found[0]() is value and found[1] != stamp

    def note_survivor(self, value: object, first_stamp: object) -> None:
        key = (os.getpid(), self._run, id(value))
        if key not in _left or _left[key][0]() is not value:
            _left[key] = (reference_to(value), first_stamp)
        if len(_left) > _LEFT_MAX:
            del _left[next(iter(_left))]

    def after_look(self, look: Look) -> None:
        earlier = self._readings
        self._readings = [clock() for clock in _CLOCKS]
        opened = {slot.owner for slot in look.touched if self._has_opened(slot)}
        made = {slot.owner for slot in look.touched if slot.first_traits is None and slot.traits.is_foreign}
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


def began_empty(slot: Slot) -> bool:
    """Whether it was None or did not exist at the first loop."""
    return slot.first_traits is None or slot.first_traits.of is type(None)
