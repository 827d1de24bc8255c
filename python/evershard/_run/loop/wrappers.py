"""Continues the counts of ``enumerate``, ``islice`` and ``zip`` around a loop, and refuses what no restart continues.

Such a refusal comes before the loop's first step, in every start. A loop that takes no step is never continued.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import re
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch

from evershard._run.loaders.kept_iterator import KeptIterator
from evershard._run.loop import loop_source
from evershard._run.loop.loop import Loop
from evershard._run.stored.differences import Differences
from evershard._torch.compat import iterators, uncompiled
from evershard._torch.compat.iterators import Site, Wrapper

#: Skipping items of these has no other effect.
_SKIPPABLE = (itertools.count, *map(type, (iter([0]), iter((0,)), iter(range(1)), iter(np.ones(1)))))
_COUNTING_REMEDY = "give run.batches() the result of that call, or use limit=, run.batch and run.step"


class _Refusal(NamedTuple):
    #: Asked at the next step.
    applies: Callable[[], bool]
    cause: str
    remedy: str


class _Found(NamedTuple):
    """The names of some wrappers of one loop."""

    #: These cannot be advanced, and those begin at ``run.step`` or ``run.batch``.
    obstacles: list[str]
    counting: list[str]


class Wrappers:
    """Those of one start."""

    def __init__(self, differences: Differences, optimizer: torch.optim.Optimizer, harmless: Collection[str]):
        self._differences = differences
        self._optimizer = optimizer
        self._harmless = frozenset(re.findall(r"\w+|^\*$", "\n".join(harmless), re.MULTILINE))
        #: By the code and offset of each reader of a loop.
        self._found: dict[tuple[object, ...], _Found] = {}
        #: Whether the code before the latest loop may need the stored ``run.step`` to continue something by itself.
        self.needs_position = False
        self._refusals: dict[str, _Refusal] = {}
        self._hook: torch.utils.hooks.RemovableHandle | None = None

    def begin(self, loop: Loop | None, skipped: int, is_open: Callable[[], bool]) -> None:
        """A loop, or one over epochs for None, is about to yield its first item. A restart has `skipped` this many."""
        sites = loop_source.readers()
        call = None if loop is None else loop.source.caller
        consumer = next((site for site in sites if not site.is_generator), sites[-1])
        self.needs_position = self._has_harmless_count([consumer.file] if call is None else [consumer.file, call[0]])
        if len(sites) < 2 or loop_source.is_plain(sites[1], call):
            return
        if loop is not None and loop.is_on_other_thread:
            sites += iterators.readers(iterators.stack(loop.source.thread))
        key = tuple((site.code, site.offset) for site in sites)
        if skipped or key not in self._found:
            self._found[key] = _continue(sites, loop, skipped)
        self.needs_position |= bool(self._found[key].counting) or not loop_source.reads_at_once(consumer, call)
        place = f"{consumer.file}:{consumer.line}"
        for name in self._found[key].obstacles:
            cause = f"cannot return {name}() around the loop in {place} to its place in a restart"
            if skipped:
                self._differences.stop("values", cause, _COUNTING_REMEDY)
            self._refuse(_Refusal(is_open, cause, _COUNTING_REMEDY))
        if loop_source.may_collect(consumer):
            cause = f"cannot keep what the expression in {place} collects while it trains"
            remedy = "write a for statement that appends to a list, or adds to a variable"
            self._refuse(_Refusal(functools.partial(_is_collecting, consumer), cause, remedy))

    def close(self) -> None:
        self._refusals = {}
        if self._hook is not None:
            self._hook.remove()

    def _has_harmless_count(self, files: Sequence[str]) -> bool:
        """Whether a value that no restart writes back follows from ``run.step``, as the end of a budget may."""
        assigned = (word for file in files if self._harmless for word in loop_source.assigned_from_run(file))
        return "*" in self._harmless or not self._harmless.isdisjoint(assigned)

    def _refuse(self, refusal: _Refusal) -> None:
        self._refusals[refusal.cause] = refusal
        self._hook = self._hook or self._optimizer.register_step_pre_hook(self._before_step)

    def _before_step(self, *_: object) -> None:
        while self._refusals:
            applies, cause, remedy = self._refusals.popitem()[1]
            if applies():
                self._differences.stop("values", cause, remedy)


def _is_collecting(reader: Site) -> bool:
    sites = iterators.stack(threading.get_ident())
    return any(loop_source.collects(reader, now) for now in sites if now[:2] == reader[:2])


def _continue(sites: Sequence[Site], loop: Loop | None, skipped: int) -> _Found:
    """Advances the wrappers by `skipped` items."""
    lines = [(site.file, site.line) for site in sites[1:]] + ([] if loop is None else [loop.source.caller])
    obstacles: list[str] = []
    counting = []
    waiting = iterators.wrappers_of(sites)
    while waiting:
        # A reference to an inner wrapper would make it look shared.
        wrapper = waiting.pop(0)
        iterator = wrapper.iterator
        name = type(iterator).__name__
        if type(iterator) in iterators.JOINING:
            obstacles += [name] * (not _continue_others(wrapper, skipped))
        elif type(iterator) not in (enumerate, itertools.islice):
            continue
        elif loop_source.counts_from_run(name, lines):
            counting.append(name)
        elif not iterators.can_count():
            obstacles.append(name)
        elif type(iterator) is enumerate:
            obstacles += [name] * (not wrapper.is_in_step)
            iterators.advance(iterator, skipped * wrapper.is_in_step)
        elif not (bounds := iterators.slice_of(iterator)).is_plain or not wrapper.is_in_step:
            obstacles.append(name)
        elif bounds.stop > 0:
            if iterators.is_shared(iterator, 0):
                # The script takes one slice after another from one iterator.
                skipped %= bounds.stop
            elif loop is not None and skipped >= bounds.stop:
                loop.end_after(skipped)
            iterators.advance(iterator, min(skipped, bounds.stop - 1))
    return _Found(obstacles, counting)


def _continue_others(wrapper: Wrapper, skipped: int) -> bool:
    """For the other arguments of ``zip`` or ``map``. Those before the loop have yielded their first item already."""
    kinds = [(type(one), uncompiled.is_iterating(one)) for one in iterators.sources_of(wrapper.iterator)]
    for at, (kind, is_loop) in enumerate(kinds):
        if at in wrapper.positions or is_loop or kind is KeptIterator or kind is itertools.repeat:
            continue
        # Other code may have moved a shared one.
        is_own = kind in _SKIPPABLE and not iterators.is_shared(wrapper.iterator, at)
        if at < wrapper.positions[0] or not (is_own and wrapper.is_in_step):
            return False
        _skip(iterators.sources_of(wrapper.iterator)[at], skipped)
    return True


def _skip(iterator: Iterator[object], count: int) -> None:
    with contextlib.suppress(StopIteration):
        next(itertools.islice(iterator, count, count))
