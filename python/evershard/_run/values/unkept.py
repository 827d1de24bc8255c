"""Prints the values that change and that a restart would reset, before any fault. It changes nothing.

A value counts if it existed when a loop began, has changed since, and is not kept. A temporary such as ``loss`` does
not exist yet at that point. A restart repeats the code between two outermost loops, so each of them starts over::

    for epoch in run.epochs(3):    begin_outer: the variables so far are *lasting*
        total = 0
        for b in run.batches(x):   begin_loop: compares the lasting values with those one epoch earlier
            ...                    after_batches: now and then, compares all values with those at the loop's start
"""

from __future__ import annotations

import collections
import contextlib
import gc
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from torch import nn

from evershard._run.loaders.loader_traits import INDEXED
from evershard._run.loop.loop import Loop
from evershard._run.loop.observer import Observer
from evershard._run.values import fingerprints, variables
from evershard._run.values.census import Census, Classes, Key, Root, Scope, Value
from evershard._run.values.unkept_report import Report
from evershard._run.values.variables import Variable

#: After these batches, counted from an outermost loop's first step, and then at this interval. The first is silent.
_LOOKS = (1, 2, 5, 15, 45, 135, 405)
_INTERVAL = 1000
#: After this many looks of each kind, a look is left out if all so far have taken more than this share of the CPU time.
_CERTAIN_LOOKS = 4
_TIME_SHARE = 0.003
_CREATED_MAX = 10_000
#: What reading an unusual object may raise. Other errors can be those of the script's signal handlers.
_OF_READING = (ArithmeticError, AttributeError, LookupError, ReferenceError, RuntimeError, TypeError, ValueError)
_CLOCKS = (time.time, time.monotonic, time.perf_counter)
_NONE = fingerprints.of_scalar(None)
#: The variables that loops of this process have created, and that a later loop or run finds in place.
_temporaries: set[Root] = set()

Values = dict[Key, Value]


class Subject(NamedTuple):
    """What the run knows of its script."""

    #: The ``id()`` of the `Run`, to which nothing here may refer.
    run_id: int
    model: nn.Module
    #: Returns the objects that the run keeps at the moment.
    kept: Callable[[], Iterable[object]]
    #: Under a trainer.
    scope: Callable[[], Scope] | None


class _Outer:
    """What is known within one outermost loop."""

    def __init__(self, present: set[Root], is_epochs: bool):
        self.present = present
        self.lasting = present - _temporaries
        self.is_epochs = is_epochs
        #: The variables that the looks follow, and the values that count. The first look chooses both.
        self.roots = set(self.lasting)
        self.watched: set[Key] | None = None
        #: The number of a loop within its epoch, and the values at its start.
        self.at_epoch: tuple[int, Values] | None = None
        #: The values that reading a batch changes. A restart inside the loop reads its batches again.
        self.replayed: set[Key] = set()
        #: The values that equal the number of the epoch, both at its start and its end.
        self.counting_epochs: set[Key] | None = None
        self.loops = 0
        self.batches = 0
        self.next_look = 1


class Unkept(Observer):
    """Follows the loops of one start. Each method does nothing if the `report` wants nothing."""

    def __init__(self, subject: Subject, report: Report):
        self._subject = subject
        self.report = report
        self._is_on = report.is_wanted
        self._thread = threading.get_ident()
        self._classes = Classes(variables.Script(is_caller=subject.scope is None))
        self._outer = _Outer(set(), is_epochs=False)
        self._loop: Loop | None = None
        self._at_loop: Values | None = None
        #: If the loop before had the same data, and was another outermost one: the replayed values at its start.
        self._carried: Values = {}
        self._is_first_read = False
        #: By id: the name that an object had at the first look.
        self._names: dict[int, Variable] = {}
        #: The ids of the current batch and its parts, if a look is due.
        self._of_batch: set[int] = set()
        self._excused: set[Key] = set()
        #: The attributes that a loop has created. Like its temporaries, they do not count in a later one.
        self._created: set[Key] = set()
        self._looks: collections.Counter[str] = collections.Counter()
        self._seconds = 0.0
        self._cpu_began = time.process_time()
        self._began = [clock() for clock in _CLOCKS]

    def begin_outer(self, is_epochs: bool, thread: int) -> None:
        """`thread` is that of the script."""
        if self._is_on:
            with self._looking():
                earlier = self._outer
                self._thread = thread
                self._outer = _Outer({one[:2] for one in self._variables()}, is_epochs)
                self._carried = {key: one for key, one in (self._at_loop or {}).items() if key in earlier.replayed}
                self._at_loop = None

    def end_outer(self) -> None:
        if self._is_on:
            with self._looking():
                _temporaries.update({one[:2] for one in self._variables()} - self._outer.present)

    def begin_loop(self, loop: Loop) -> None:
        """Precedes the first read of its data."""
        if self._loop is None or self._loop.data is not loop.data or self._outer.is_epochs:
            self._carried = {}
        self._loop = loop
        self._at_loop = None
        self._is_first_read = False
        self._outer.loops += 1
        if self._may_look("loop"):
            with self._looking():
                self._begin_loop(loop)

    def after_read(self, loop: Loop, batch: object) -> None:
        if self._is_first_read and self._is_on:
            self._is_first_read = False
            with self._looking():
                self._outer.replayed.update(_changed(self._at_loop or {}, self._census()))
        if self._outer.batches + 1 == self._outer.next_look and self._is_on:
            with self._looking():
                self._of_batch = set(_ids_in(batch))

    def after_batches(self, loop: Loop, count: int) -> None:
        outer = self._outer
        outer.batches += loop.progress.open_steps > 0 or outer.batches > 0
        if outer.batches == outer.next_look:
            outer.next_look = next((one for one in _LOOKS if one > outer.batches), outer.batches + _INTERVAL)
            if self._may_look("batch"):
                with self._looking():
                    self._after_batch()
            self._of_batch = set()

    def end_epoch(self, epoch: int) -> bool:
        """The loop's variable is told from a counter of the script's own, which has advanced by now."""
        outer = self._outer
        if self._is_on and outer.counting_epochs is None and outer.at_epoch is not None:
            with self._looking():
                outer.counting_epochs = _equal_to(epoch, outer.at_epoch[1])
                if outer.counting_epochs:
                    outer.counting_epochs &= _equal_to(epoch, self._census())
        return False

    def _begin_loop(self, loop: Loop) -> None:
        outer = self._outer
        if outer.loops == 1:
            # At any later point, the new variables would include the temporaries.
            outer.roots.update({one[:2] for one in self._variables()} - outer.present)
        now = self._at_loop = self._census()
        _, epoch, number = loop.place
        if outer.at_epoch is None:
            outer.at_epoch = (number, dict(now))
            is_replayed = type(loop.data) not in INDEXED and not (loop.is_leased or loop.seeks)
            self._is_first_read = is_replayed and self._subject.scope is None
            self._name(_changed(self._carried, now), now)
        elif outer.at_epoch[0] == number:
            counters = (outer.counting_epochs or set()) & _equal_to(epoch, now)
            changed = [key for key in _changed(outer.at_epoch[1], now) if key[0] in outer.lasting]
            self._name([key for key in changed if key not in counters], now)

    def _after_batch(self) -> None:
        outer = self._outer
        now = self._census(is_whole=outer.batches == 1)
        # A variable of the loop may be left from earlier code.
        self._excused.update(key for key, one in now.items() if one.identity in self._of_batch and key[1] == key[0][1])
        if self._at_loop is None:
            self._at_loop = now
        elif outer.batches == 1:
            for before in (self._at_loop, outer.at_epoch[1] if outer.at_epoch else {}):
                _accept_first_values(before, now)
            outer.watched = {*(outer.watched or ()), *self._at_loop}
        else:
            sound = {key for key in outer.replayed if not (outer.is_epochs and key[0] in outer.lasting)}
            self._name([key for key in _changed(self._at_loop, now) if key not in sound], now)

    def _name(self, keys: Iterable[Key], now: Values) -> None:
        found = [now[key] for key in keys if key not in self._excused and not self._is_time(now[key])]
        if found:
            run = next((one.name for one in self._variables() if id(one.value) == self._subject.run_id), "run")
            self.report.add(found, run)

    def _is_time(self, value: Value) -> bool:
        """A reading of a clock is worth nothing after a restart."""
        seconds = value.fingerprint
        return type(seconds) is float and any(began <= seconds <= clock() for began, clock in zip(self._began, _CLOCKS))

    def _census(self, is_whole: bool = False) -> Values:
        """Unless it `is_whole`, it has only the values that existed at the first one."""
        outer = self._outer
        present = self._variables()
        scope = Scope() if self._subject.scope is None else self._subject.scope()
        census = Census(self._classes, scope, [one[:2] for one in present])
        kept = [*self._subject.kept(), *scope.kept]
        if self._loop is not None and self._loop.is_stateful:
            kept.append(self._loop.data)
        modules = [one for one in kept if issubclass(type(one), nn.Module)]
        for one in kept:
            census.claim(one)
        named = [("model", self._subject.model), *((f"<{type(one).__name__}>", one) for one in modules)]
        models = [self._variable_of(one, name, present) for name, one in named]
        opened = [self._variable_of(one, name, present) for name, one in scope.opened]
        data = None if self._loop is None else self._loop.data
        if outer.watched is None:
            outer.lasting.update(one[:2] for one in (*models, *opened))
            outer.lasting.update([("", "loader")] if self._subject.scope else [])
        for one in models:
            census.add_kept_module(one)
        followed = [one for one in present if one[:2] in outer.roots]
        census.add([*opened, *(one for one in followed if one[:2] in outer.lasting)], data)
        census.add([*(one for one in followed if one[:2] not in outer.lasting), Variable("", "loader", data)], data)
        if outer.watched is None:
            outer.watched = {key for key, one in census.values.items() if not one.is_result} - self._created
        elif len(self._created) < _CREATED_MAX:
            self._created.update(census.values.keys() - outer.watched)
        return {key: one for key, one in census.values.items() if is_whole or key in outer.watched}

    def _variable_of(self, value: object, default: str, present: Sequence[Variable]) -> Variable:
        """Its name must stay the same from look to look. The run holds the value, so its id does."""
        if id(value) not in self._names:
            found = next((one for one in present if one.value is value), Variable(f"#{id(value)}", default, None))
            self._names[id(value)] = found._replace(value=None)
        return self._names[id(value)]._replace(value=value)

    def _variables(self) -> list[Variable]:
        return self._classes.script.variables(self._thread)

    def _may_look(self, kind: str) -> bool:
        self._looks[kind] += 1
        is_cheap = self._seconds <= _TIME_SHARE * (time.process_time() - self._cpu_began)
        return self._is_on and (self._looks[kind] <= _CERTAIN_LOOKS or is_cheap)

    @contextlib.contextmanager
    def _looking(self) -> Iterator[None]:
        began = time.thread_time()
        # A look's many small objects would otherwise cause passes over the script's whole heap.
        collects = gc.isenabled()
        gc.disable()
        try:
            yield
        except _OF_READING as error:
            self._is_on = False
            self.report.give_up(error)
        finally:
            if collects:
                gc.enable()
            self._seconds += time.thread_time() - began


def _changed(before: Values, now: Values) -> list[Key]:
    return [key for key, one in now.items() if key in before and before[key].fingerprint != one.fingerprint]


def _equal_to(number: int, values: Values) -> set[Key]:
    return {key for key, one in values.items() if type(one.fingerprint) is int and one.fingerprint == number}


def _accept_first_values(before: Values, now: Values) -> None:
    """The first step sets up caches and a library's attributes, and does so again after a restart."""
    accepted = {key for key, one in before.items() if one.is_foreign or one.fingerprint == _NONE}
    wholes = {(key[0], before[key].name) for key in accepted}
    for key in accepted:
        if before[key].is_foreign and (key not in now or now[key].is_result):
            del before[key]
        elif key in now:
            before[key] = now[key]
    # What the step has put into these values is watched from now on.
    for key in now.keys() - before.keys() - accepted:
        if not now[key].is_result and (key[0], now[key].name) in wholes:
            before[key] = now[key]


def _ids_in(batch: object, depth: int = 0) -> Iterator[int]:
    """Leaves out scalars, because equal ones may be one object."""
    if fingerprints.of_scalar(batch) is None:
        yield id(batch)
    if depth < 2 and issubclass(type(batch), fingerprints.CONTAINERS):
        for _, part in fingerprints.items_of(batch)[1]:
            yield from _ids_in(part, depth + 1)
