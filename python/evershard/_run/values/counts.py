"""Continues the counts of ``enumerate`` and ``islice`` around a loop that a restart continues.

Python cannot set their counts, and cannot advance them while a generator such as a progress bar is running inside. So
from the start of a trained run until it has arrived, the script's modules get stand-ins for these names and for
``zip``. Those are built from ``itertools`` alone, so a ``break`` closes the loop as promptly as without them.
"""

from __future__ import annotations

import builtins
import collections
import contextlib
import itertools
import operator
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import ModuleType
from typing import Any, NamedTuple

from evershard._run.loaders.kept_iterator import KeptIterator
from evershard._run.loaders.loader_traits import INDEXED
from evershard._run.loop.loop import Loop, RunBatches
from evershard._run.stored.differences import Differences
from evershard._run.values import syntax, variables

#: None of these can be a run's loop, or read from one.
_PLAIN: tuple[type, ...] = (*INDEXED, dict, set, str, bytes, type({}.items()), type({}.keys()), type({}.values()))
_SWAP = operator.itemgetter(1, 0)


class _Wrapper(NamedTuple):
    function: str
    #: Where the script has called it.
    line: tuple[str, int]
    #: The iterators that must skip an item for each trained batch. None if the wrapper cannot continue.
    counters: Sequence[Iterator[Any]] | None
    #: Of ``islice``: its limit, and the id of its argument if that is an iterator.
    stop: int | None = None
    source: int = 0


#: Each wrapper that has begun its first item since the last loop, with the frame that reads it and the place there.
_begun: collections.deque[tuple[_Wrapper, tuple[int, tuple[int, int]]]] = collections.deque(maxlen=32)
#: The starts that have not arrived, and each name that is replaced for them, with its own value.
_waiting: set[Counts] = set()
_replaced: list[tuple[dict[str, Any], str, object]] = []


def _probe(wrapper: _Wrapper) -> Iterator[Any]:
    """An empty iterator that notes when it is read."""

    def note() -> None:
        if _waiting:
            _begun.append((wrapper, variables.caller_site()))

    return iter(note, None)


def _enumerate(iterable: Iterable[Any], start: int = 0) -> Iterator[Any]:
    if type(iterable) in _PLAIN:
        return enumerate(iterable, start)
    counter = itertools.count(operator.index(start))
    probe = _probe(_Wrapper("enumerate", variables.caller_line(), [counter]))
    return map(_SWAP, zip(itertools.chain(probe, iter(iterable)), counter))


def _islice(iterable: Iterable[Any], /, *bounds: Any) -> Iterator[Any]:
    if type(iterable) in _PLAIN:
        return itertools.islice(iterable, *bounds)
    source = iter(iterable)
    plain = itertools.islice(source, *bounds)
    limits = slice(*bounds)
    if limits.start or limits.step not in (None, 1):
        return itertools.chain(_probe(_Wrapper("islice", variables.caller_line(), None)), plain)
    if limits.stop is None:
        return plain
    turns = itertools.repeat(source, limits.stop)
    wrapper = _Wrapper("islice", variables.caller_line(), [turns], limits.stop, id(iterable) * (source is iterable))
    return itertools.chain(_probe(wrapper), map(next, turns))


def _zip(*iterables: Any, **options: Any) -> Iterator[Any]:
    """Each argument may be the loop. Those before it have yielded their first item by the time that this shows."""
    if all(type(iterable) in _PLAIN for iterable in iterables):
        return zip(*iterables, **options)
    sources = [iter(iterable) for iterable in iterables]
    parts = list(sources)
    for at, iterable in enumerate(iterables):
        kinds = (RunBatches, KeptIterator, itertools.repeat)
        others = [n for n, other in enumerate(iterables) if other is not iterable and type(other) not in kinds]
        can_skip = all(n > at and type(iterables[n]) in (*INDEXED, itertools.count) for n in others)
        if type(iterable) not in _PLAIN:
            counters = [sources[n] for n in others] if can_skip else None
            parts[at] = itertools.chain(_probe(_Wrapper("zip", variables.caller_line(), counters)), sources[at])
    return zip(*parts, **options)


def _stand_ins(names: dict[str, Any]) -> dict[str, object]:
    found: dict[str, object] = {}
    for name, stand_in in (("enumerate", _enumerate), ("zip", _zip)):
        if name not in names:
            found[name] = stand_in
    for name, value in list(names.items()):
        if value is itertools.islice:
            found[name] = _islice
        elif value is itertools:
            found[name] = module = ModuleType("itertools")
            vars(module).update(vars(itertools), islice=_islice)
    return found


class Counts:
    """Those of one start. `run_id` is the ``id()`` of its `Run`."""

    def __init__(self, differences: Differences, run_id: int):
        self._differences = differences
        self._run_id = run_id
        #: Innermost first: the wrappers around the loop that begins, and if each counts on from an earlier one.
        self._around: list[tuple[_Wrapper, bool]] = []

    def install(self, thread: int) -> None:
        script = variables.Script(is_caller=True)
        modules = [vars(module) for module in list(sys.modules.values()) if type(module) is ModuleType]
        found = [*(call.globals for call in script.calls(thread)), *filter(script.has_module, modules)]
        _waiting.add(self)
        for names in found:
            for name, stand_in in _stand_ins(names).items():
                _replaced.append((names, name, names.get(name, getattr(builtins, name, None))))
                names[name] = stand_in

    def close(self) -> None:
        """Later calls do nothing."""
        self._around = []
        if self in _waiting:
            _waiting.remove(self)
            while _replaced and not _waiting:
                names, name, own = _replaced.pop()
                names[name] = own
                if own is getattr(builtins, name, None):
                    del names[name]
            _begun.clear()

    def enter(self, calls: Callable[[], list[variables.Call]]) -> None:
        """A loop over epochs or batches begins. Its wrappers are those that still wait for their first item."""
        self._around = []
        if self not in _waiting or not _begun:
            return
        sites = {(id(call.frame), call.site): call for call in calls()}
        has_zip = False
        for wrapper, site in reversed(_begun.copy()):
            if (call := sites.get(site)) is None or (wrapper.function == "zip" and has_zip):
                continue
            has_zip |= wrapper.function == "zip"
            values = {**call.globals, **(variables.locals_of(call.frame) if call.has_locals else {})}
            runs = {"run", *(name for name, value in values.items() if id(value) == self._run_id)}
            file, line = wrapper.line
            if wrapper.function == "zip" or not syntax.of_file(file).counts_from_run(line, wrapper.function, runs):
                self._around.append((wrapper, wrapper.source in map(id, values.values())))
        _begun.clear()

    def skip(self, count: int, loop: Loop | None) -> None:
        """A restart has left out this many epochs, or batches of `loop`."""
        around = self._around
        self._around = []
        for wrapper, is_shared in around if count else ():
            if wrapper.stop is not None and is_shared:
                # The script takes one slice after another from one iterator.
                count %= wrapper.stop
            elif wrapper.stop is not None and loop is not None and count >= wrapper.stop:
                loop.end_after(count)
            if wrapper.counters is None:
                file, line = wrapper.line
                cause = f"cannot return {wrapper.function}() in {file}:{line} to its place after {count} items"
                remedy = "give run.batches() the result of that call, or use limit= and run.batch"
                self._differences.stop("values", cause, remedy)
            for counter in wrapper.counters or ():
                with contextlib.suppress(StopIteration):
                    next(itertools.islice(counter, count, count))
