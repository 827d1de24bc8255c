"""Finds the iterators that wrap a running generator, such as ``enumerate``, and sets their counts.

Python has no interface for that, and cannot advance a wrapper while a generator runs inside it. So this module finds
the wrappers on the heap, and writes their counts in memory. A self-test decides whether it may. It also reads the
positions of the plain iterators that a restart can advance.
"""

from __future__ import annotations

import bisect
import collections
import ctypes
import dis
import functools
import gc
import inspect
import itertools
import operator
import sys
import threading
from collections.abc import Iterator, Sequence
from types import CodeType, FrameType, GeneratorType
from typing import NamedTuple

_OF_ITERTOOLS = [kind for kind in vars(itertools).values() if isinstance(kind, type) and hasattr(kind, "__next__")]
_SEARCHED = frozenset(map(id, (GeneratorType, enumerate, zip, map, filter, *_OF_ITERTOOLS)))
#: These read several iterators.
JOINING = (zip, map, itertools.zip_longest)
#: These yield one item for each that they read.
_ONE_FOR_ONE = (enumerate, *JOINING, itertools.islice, itertools.starmap, itertools.takewhile)
#: What these yield is the same whenever it is read.
_FIXED = (type(iter(())), type(iter(range(0))))


class Site(NamedTuple):
    """Where a running function is. It keeps no variable alive."""

    #: The ``id()`` of its frame.
    frame: int
    code: CodeType
    offset: int
    line: int

    @property
    def file(self) -> str:
        return self.code.co_filename

    @property
    def is_generator(self) -> bool:
        return bool(self.code.co_flags & inspect.CO_GENERATOR)

    @property
    def is_in_comprehension(self) -> bool:
        """Only before Python 3.12 does a comprehension have a frame."""
        return self.code.co_name in ("<listcomp>", "<setcomp>", "<dictcomp>")

    @property
    def is_in_call(self) -> bool:
        return "CALL" in _instruction_at(self.code, self.offset).opname

    def span(self) -> tuple[tuple[int, int], tuple[int, int]] | None:
        """The line and column where its present expression begins and ends. Python 3.10 records no columns."""
        if sys.version_info < (3, 11):
            return None
        first, last, begin, end = next(itertools.islice(self.code.co_positions(), self.offset // 2, None))
        return None if first is None or last is None or begin is None or end is None else ((first, begin), (last, end))


class Wrapper(NamedTuple):
    """Nothing may keep it, because a ``break`` ends a loop by releasing its iterator."""

    iterator: Iterator[object]
    #: Those of its `sources_of` that lead to the loop.
    positions: list[int]
    #: Whether it reads one item for each item of the loop.
    is_in_step: bool


class Slice(NamedTuple):
    """The state of an ``islice``."""

    #: -1 if it has none.
    stop: int
    #: Whether it is at its first item, and takes each one.
    is_plain: bool


def stack(thread: int) -> list[Site]:
    """The running functions of this thread, innermost first."""
    frame: FrameType | None = sys._getframe(1)
    if thread != threading.get_ident():
        frame = sys._current_frames().get(thread)
    sites = []
    while frame is not None:
        sites.append(Site(id(frame), frame.f_code, frame.f_lasti, frame.f_lineno))
        frame = frame.f_back
    return sites


def readers(sites: Sequence[Site]) -> Sequence[Site]:
    """The start of a `stack`, up to the first function whose ``for`` passes none of its items on."""
    ends = (at for at, site in enumerate(sites) if _loop_at(site.code, site.offset).is_final)
    return sites[: next(ends, len(sites)) + 1]


def wrappers_of(sites: Sequence[Site]) -> list[Wrapper]:
    """Those around the generators and ``__next__`` methods of these `readers`, innermost first. It scans the heap."""
    objects = gc.get_objects()
    found = list(itertools.compress(objects, map(_SEARCHED.__contains__, map(id, map(type, objects)))))
    running = {id(one.gi_frame): id(one) for one in found if type(one) is GeneratorType and one.gi_running}
    candidates = [(one, sources_of(one)) for one in found if type(one) is not GeneratorType]
    wrappers: list[Wrapper] = []
    is_in_step = True
    for site in sites:
        loop = _loop_at(site.code, site.offset)
        if loop.is_final:
            continue
        is_in_step &= loop.is_one_for_one or not site.is_generator
        inner = {running[site.frame]} if site.frame in running else set()
        if site.code.co_name == "__next__":
            inner = {id(one) for _, sources in candidates for one in sources if _next_of(one) is site.code}
        while level := [(one, sources) for one, sources in candidates if not inner.isdisjoint(map(id, sources))]:
            added = [
                Wrapper(one, [n for n, it in enumerate(some) if id(it) in inner], is_in_step) for one, some in level
            ]
            is_in_step &= all(type(one.iterator) in _ONE_FOR_ONE and len(one.positions) == 1 for one in added)
            inner = {id(one.iterator) for one in added}
            wrappers += added
    return wrappers


def sources_of(wrapper: object) -> list[Iterator[object]]:
    """The iterators that it reads, in order."""
    parts = gc.get_referents(wrapper)
    if type(wrapper) in JOINING:
        parts = list(next(part for part in parts if type(part) is tuple))
    return [part for part in parts if not isinstance(part, type) and hasattr(type(part), "__next__")]


def is_shared(wrapper: object, position: int) -> bool:
    """Whether something else also refers to this one of its `sources_of`, such as a variable."""
    return _references(wrapper, position) > _references(zip(iter([])), 0)


def can_count() -> bool:
    """Whether `slice_of` and `advance` work on this Python."""
    return _layout() is not None


def slice_of(wrapper: object) -> Slice:
    layout = _layout()
    assert layout is not None
    words = _words_of(wrapper)
    return Slice(words[layout.stop], (words[layout.read], words[layout.wanted], words[layout.step]) == (0, 0, 1))


def advance(wrapper: object, count: int) -> None:
    """Makes an ``enumerate``, or a plain ``islice`` that is below its limit, count this many more items as read."""
    layout = _layout()
    assert layout is not None
    _advance(wrapper, count, layout)


def count_of(iterator: object) -> int | None:
    """A number that each item raises by 1, if skipping items has no other effect. A ``cycle`` counts two passes."""
    if type(iterator) is itertools.count:
        text = repr(iterator).removeprefix("count(").removesuffix(")")
        return int(text) if text.lstrip("-").isdigit() else None
    if type(iterator) is not itertools.cycle:
        return -operator.length_hint(iterator) if type(iterator) in (*_FIXED, type(iter([]))) else None
    if (index := _index_of_cycle()) is None:
        return None
    if not (kinds := [type(source) for source in sources_of(iterator)]):
        return _saved_by(iterator) + int(_words_of(iterator)[index])
    return _saved_by(iterator) if kinds[0] in _FIXED and not is_shared(iterator, 0) else None


def skip_to(iterator: Iterator[object], count: int) -> bool:
    """Advances it until `count_of` gives this `count`. Returns whether that is possible."""
    if (now := count_of(iterator)) is None:
        return False
    if type(iterator) is itertools.cycle and now > count >= _saved_by(iterator):
        now -= _saved_by(iterator)
    collections.deque(itertools.islice(iterator, max(count - now, 0)), 0)
    return now <= count


def _saved_by(cycle: object) -> int:
    return next(len(part) for part in gc.get_referents(cycle) if type(part) is list)


@functools.cache
def _index_of_cycle() -> int | None:
    """The position of the word that counts the items of a later pass."""
    if sys.implementation.name != "cpython":
        return None
    probe = itertools.cycle(range(50))
    collections.deque(itertools.islice(probe, 137), 0)
    found = [at for at, word in enumerate(_words_of(probe)) if word == 37]
    return found[0] if len(found) == 1 and not sources_of(probe) else None


class _Layout(NamedTuple):
    """The positions of words in memory: one of ``enumerate``, and four of ``islice``."""

    number: int
    read: int
    wanted: int
    stop: int
    step: int


@functools.cache
def _layout() -> _Layout | None:
    """Finds the words by their values, and then tests that a running wrapper obeys them."""
    if sys.implementation.name != "cpython":
        return None
    numbered = enumerate("", 9001)
    sliced = itertools.islice(itertools.count(), 1001, 7007, 113)
    next(sliced)
    known = [(numbered, 9001), (sliced, 1002), (sliced, 1114), (sliced, 7007), (sliced, 113)]
    positions = [[at for at, word in enumerate(_words_of(one)) if word == value] for one, value in known]
    if any(len(found) != 1 for found in positions):
        return None
    layout = _Layout(*(found[0] for found in positions))

    def letters() -> Iterator[str]:
        _advance(outer, 2, layout)
        _advance(inner, 2, layout)
        yield from "cde"

    inner = itertools.islice(letters(), 4)
    outer = enumerate(inner, 10)
    return layout if list(outer) == [(12, "c"), (13, "d")] else None


def _advance(wrapper: object, count: int, layout: _Layout) -> None:
    words = _words_of(wrapper)
    for position in (layout.number,) if type(wrapper) is enumerate else (layout.read, layout.wanted):
        words[position] += count


def _words_of(wrapper: object) -> ctypes.Array[ctypes.c_ssize_t]:
    assert type(wrapper) in (enumerate, itertools.islice, itertools.cycle)
    length = type(wrapper).__basicsize__ // ctypes.sizeof(ctypes.c_ssize_t)
    return (ctypes.c_ssize_t * length).from_address(id(wrapper))


def _references(wrapper: object, position: int) -> int:
    return sys.getrefcount(sources_of(wrapper)[position])


def _next_of(iterator: object) -> object:
    return getattr(inspect.getattr_static(type(iterator), "__next__", None), "__code__", None)


class _Loop(NamedTuple):
    """What a function does with the item that it waits for."""

    #: It is in a ``for`` that passes no item on.
    is_final: bool
    #: No other ``for`` around or inside that place has a ``yield``.
    is_one_for_one: bool


@functools.lru_cache(maxsize=1024)
def _instruction_at(code: CodeType, offset: int) -> dis.Instruction:
    """A frame may point to an instruction's prefix, or to the cache behind it."""
    steps = list(dis.get_instructions(code))
    at = bisect.bisect_right([step.offset for step in steps], offset) - 1
    return next(step for step in steps[max(at, 0) :] if step.opname != "EXTENDED_ARG")


@functools.lru_cache(maxsize=1024)
def _loop_at(code: CodeType, offset: int) -> _Loop:
    steps = list(dis.get_instructions(code))
    loops = [range(step.offset, step.argval) for step in steps if step.opname == "FOR_ITER"]
    own = next((loop for loop in loops if loop.start == _instruction_at(code, offset).offset), None)
    if own is None:
        return _Loop(is_final=False, is_one_for_one=not any(offset in loop for loop in loops))
    yields = [step.offset for step in steps if step.opname in ("YIELD_VALUE", "YIELD_FROM") and step.offset in own]
    delegates = any(step.opname in ("SEND", "YIELD_FROM") and step.offset in own for step in steps)
    is_nested = any(at in loop for loop in loops if loop is not own for at in yields)
    return _Loop(not yields and code.co_name != "__next__", not (is_nested or delegates))
