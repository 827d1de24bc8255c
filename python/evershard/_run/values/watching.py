"""Keeps the list of a script's holders, and looks at them."""

from __future__ import annotations

import collections
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from time import perf_counter
from types import ModuleType

from evershard._run.values import holders, variables
from evershard._run.values.encoding import Context
from evershard._run.values.rules import Judge
from evershard._run.values.search import Scope, Search
from evershard._run.values.slots import Entries, Epoch, Look, Phase, Slot
from evershard._run.values.stamps import Stamper
from evershard._torch.compat import liveness

#: The looks for these commits of a start are thorough. So are those between loops and at this interval, while they
#: take less than this share of the time, and those between loops that take less than this many seconds.
_THOROUGH_COMMITS = (1, 2, 4)
_THOROUGH_INTERVAL = 16
_TIME_SHARE = 0.005
_CHEAP_SECONDS = 0.01
#: Between loops, thorough looks may take this much longer in all, so that one pause of the process does not end them.
_SPARE_SECONDS = 5.0


def check_option(harmless: object) -> None:
    if not isinstance(harmless, (list, tuple, set)) or not all(isinstance(name, str) for name in harmless):
        raise TypeError(f"harmless= takes a list of names, such as ['budget', 'model.cache'], not {harmless!r}")


def matcher_of(harmless: Collection[str]) -> Callable[[str], bool]:
    """A name also covers the parts of its value."""
    if not harmless:
        return lambda name: False
    pattern = re.compile("|".join(re.escape(name).replace(r"\*", ".*") + r"($|[.\[])" for name in harmless))
    return lambda name: pattern.match(name) is not None


class Watcher:
    """`thread` runs the script."""

    def __init__(self, context: Context, thread: int):
        self._context = context
        self._script = context.known.script
        self.thread = thread
        self.judge = Judge(context.known, context.texts.files)
        self._stampers = (Stamper(context.known, is_thorough=False), Stamper(context.known, is_thorough=True))
        #: Those of the search, without the frames.
        self.others: list[Entries] = []
        self.frames: dict[str, Entries] = {}
        self.by_label: dict[str, Entries] = {}
        #: The functions whose variables no look can see.
        self.unreadable: list[str] = []
        self._globals: dict[int, Entries] = {}
        #: The frames of the present look, and the sites of all calls.
        self._running: list[Entries] = []
        self.sites: tuple[tuple[int, int], ...] = ()
        self._temporaries: dict[tuple[object, ...], frozenset[str]] = {}
        self._began = perf_counter()
        self._thorough_seconds = 0.0
        self._last_seconds = 0.0

    def search(
        self,
        scope: Scope,
        kept: Mapping[str, object],
        functions: Iterable[object],
        adopt: Callable[[str, object, bool], bool],
    ) -> Search:
        search = Search(Look(self._context, *self._stampers, Phase.OTHER, None), scope, adopt)
        for names in {id(call.globals): call.globals for call in self._script.calls(self.thread)}.values():
            self._globals[id(names)] = Entries(holders.GlobalsHolder(str(names.get("__name__")), "", names))
        self.attach()
        with variables.without_overrides():
            search.run([*self._running, *self._globals.values()], kept, functions)
        self.others = [entries for entries in search.entries if not isinstance(entries.holder, holders.FrameHolder)]
        self.by_label.update(search.by_label)
        return search

    def add_module(self, module: ModuleType) -> None:
        search = Search(Look(self._context, *self._stampers, Phase.OTHER, None), Scope(), adopt=lambda *_: False)
        with variables.without_overrides():
            search.run_late(module, self.by_label)
        for entries in search.by_label.values():
            # Further imports may register their classes here, and a restart repeats those.
            entries.holder.saves_itself = True
        self.others = [*self.others, *search.entries]
        self.by_label.update({label: one for label, one in search.by_label.items() if label not in self.by_label})

    def attach(self, phase: Phase | None = None, begins_loop: bool = False) -> None:
        """Finds the running functions, until `detach`. With a `phase`, it also finds their temporaries."""
        calls = self._script.calls(self.thread)
        self.sites = tuple([call.site for call in calls])
        self._running = []
        depths: dict[str, int] = collections.defaultdict(int)
        for call in reversed(calls):
            if call.has_locals:
                depths[call.function] += 1
                label = f"{call.function}({depths[call.function]})"
                entries = self.frames.get(label) or self._add_frame(label, call)
                entries.holder.call = call  # type: ignore[attr-defined]
                self._running.insert(0, entries)
            elif (found := self._globals.get(id(call.globals))) is not None:
                entries = found
                self.judge.files.add(call.file)
            else:
                continue
            if phase is not None:
                self._find_temporaries(entries, call, phase, begins_loop)

    def detach(self) -> None:
        for entries in self._running:
            entries.holder.call = None  # type: ignore[attr-defined]

    def look(self, phase: Phase, epoch: Epoch, is_thorough: bool, sees_settings: bool = False) -> Look:
        """Follows `attach`."""
        look = Look(self._context, *self._stampers, phase, epoch)
        look.is_thorough = is_thorough
        look.sees_settings = sees_settings
        began = perf_counter()
        with variables.without_overrides():
            for entries in (*self._running, *self.others):
                if (values := entries.holder.read()) is not None:
                    entries.refresh(values, look)
        if is_thorough:
            self._last_seconds = perf_counter() - began
            self._thorough_seconds += self._last_seconds
        self.judge.after_look(look)
        return look

    def is_thorough_due(self, commit: int | None) -> bool:
        """For the commit of a step with this number in the start, or else for a look between loops."""
        if commit is not None and commit % _THOROUGH_INTERVAL:
            return commit in _THOROUGH_COMMITS
        excess = self._thorough_seconds - _TIME_SHARE * (perf_counter() - self._began)
        if commit is not None:
            return excess <= 0
        return excess <= _SPARE_SECONDS or self._last_seconds < _CHEAP_SECONDS

    def returned(self) -> Iterator[Slot | None]:
        """The slots of the functions that are not running."""
        return (slot for one in self.frames.values() if one not in self._running for slot in one.slots.values())

    def drop(self, value: object) -> None:
        """Something else keeps this object from now on."""
        label = self._context.known.label_of(value)
        if (entries := self.by_label.get(label or "")) is not None and entries in self.others:
            self.others.remove(entries)
        for slot in self.slots() if label is not None and entries is None else ():
            if slot.identity == id(value) and not slot.is_rebound:
                slot.is_watched = slot.is_changed = False

    def slots(self) -> list[Slot]:
        return [slot for entries in (*self._running, *self.others) for slot in entries.slots.values() if slot]

    def _add_frame(self, label: str, call: variables.Call) -> Entries:
        holder = holders.FrameHolder(label, "")
        holder.scopes = (call.function, "")
        holder.files = [call.file]
        self.judge.files.add(call.file)
        self._context.texts.add_files(holder.files)
        if not variables.is_readable(call.frame) and not self._context.is_harmless(call.function):
            self.unreadable.append(call.function)
        entries = self.frames[label] = self.by_label[label] = Entries(holder)
        return entries

    def _find_temporaries(self, entries: Entries, call: variables.Call, phase: Phase, begins_loop: bool) -> None:
        """A loop that has ended with a ``break`` may continue, so it needs its variables until the next boundary."""
        of_loop = entries.temporaries_in_loop if phase is Phase.BODY else None
        if (found := self._temporaries.get((call.site, of_loop))) is None:
            found = liveness.temporaries(call.frame)
            found = self._temporaries[call.site, of_loop] = found if of_loop is None else found & of_loop
        entries.temporaries = found
        if begins_loop:
            entries.temporaries_in_loop = found
