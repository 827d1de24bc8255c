"""Keeps the list of a script's holders, and looks at them."""

from __future__ import annotations

import collections
import contextlib
import re
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from types import ModuleType

from evershard._run.values import holders, syntax
from evershard._run.values.encoding import Context
from evershard._run.values.rules import Judge
from evershard._run.values.search import Adopt, Scope, Search
from evershard._run.values.slots import Entries, Look, Phase, Slot
from evershard._torch.compat import liveness, variables


def matcher_of(harmless: Collection[str]) -> Callable[[str], bool]:
    """A name also covers the parts of its value."""
    pattern = re.compile("|".join(re.escape(name).replace(r"\*", ".*") + r"($|[.\[])" for name in harmless))
    return lambda name: bool(harmless and pattern.match(name))


class Watcher:
    """That of one start."""

    def __init__(self, context: Context, judge: Judge):
        self._context = context
        self._script = context.known.script
        #: The one that runs the script.
        self.thread = 0
        self.judge = judge
        #: Those of the search, without the frames.
        self.others: list[Entries] = []
        self._frames: dict[str, Entries] = {}
        self.by_label: dict[str, Entries] = {}
        #: The functions whose variables no look can see.
        self.unreadable: list[str] = []
        self._globals: dict[int, Entries] = {}
        #: The frames of the present look, and the sites of all calls.
        self._running: list[Entries] = []
        self.sites: tuple[tuple[int, int], ...] = ()
        self._temporaries: dict[tuple[object, ...], frozenset[str]] = {}

    def search(
        self, scope: Scope, kept: Mapping[str, object], functions: Iterable[object], adopt: Adopt
    ) -> list[tuple[Slot, object]]:
        """Returns `Search.owners`."""
        search = Search(Look(self._context), self.by_label, self.others, scope, adopt)
        for names in {id(call.globals): call.globals for call in self._script.calls(self.thread)}.values():
            self._globals[id(names)] = Entries(holders.GlobalsHolder("", names))
        with self.attached(), variables.without_overrides():
            search.run([*self._running, *self._globals.values()], kept, functions)
        return search.owners

    def add_module(self, module: ModuleType) -> None:
        with variables.without_overrides():
            Search(Look(self._context), self.by_label, self.others, Scope(), adopt=lambda *_: False).run_late(module)

    @contextlib.contextmanager
    def attached(self, phase: Phase | None = None, begins_loop: bool = False) -> Iterator[None]:
        """Makes the variables of the running functions readable. With a `phase`, it also finds their temporaries."""
        calls = self._script.calls(self.thread)
        self.sites = tuple([call.site for call in calls])
        self._running = []
        depths: dict[str, int] = collections.defaultdict(int)
        for call in reversed(calls):
            if call.has_locals:
                depths[call.function] += 1
                label = f"{call.function}({depths[call.function]})"
                entries = self._frames.get(label) or self._add_frame(label, call)
                entries.holder.call = call  # type: ignore[attr-defined]
                self._running.insert(0, entries)
            elif (found := self._globals.get(id(call.globals))) is not None:
                entries = found
            else:
                continue
            self.judge.files.add(call.file)
            if phase is not None:
                self._find_temporaries(entries, call, phase, begins_loop)
        try:
            yield
        finally:
            for entries in self._running:
                entries.holder.call = None  # type: ignore[attr-defined]

    def look(self, look: Look) -> None:
        """Inside `attached`."""
        for entries in (*self._running, *self.others):
            if (values := entries.holder.read()) is not None:
                entries.refresh(values, look)
        self.judge.after_look(look)

    def source(self) -> int:
        """A checksum of the running code, also where Python has no text of it."""
        calls = self._script.calls(self.thread)
        texts = map(syntax.text_of, dict.fromkeys(call.file for call in calls))
        return zlib.crc32(ascii([*texts, *(call.names for call in calls)]).encode())

    def returned(self) -> Iterator[Slot | None]:
        """The slots of the functions that are not running."""
        return (slot for one in self._frames.values() if one not in self._running for slot in one.slots.values())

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
        holder = holders.FrameHolder(label)
        holder.scopes = (call.function, "")
        holder.files = [call.file]
        self._context.known.files.update(holder.files)
        if not variables.is_readable(call.frame) and not self._context.is_harmless(call.function):
            self.unreadable.append(call.function)
        entries = self._frames[label] = self.by_label[label] = Entries(holder)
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
