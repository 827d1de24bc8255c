"""Predicts the ids of lookups from the inputs of a call or a batch, by what the previous one looked up.

Ids are predicted if they are a fixed selection from the inputs (selection.py), or the same as the last time. A lookup
uses a prediction only if its ids are exactly the predicted ones.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any

import numpy as np

from evershard._torch.device import Inputs, Path
from evershard._torch.pull.selection import Index, Run, Selection, find_selection

MANY_IDS_MIN = 1024
#: While the same lookups stay unexpected, they are searched for this many times, and then twice in each period. A
#: pipeline needs two searches in a row, because it predicts a batch before the previous one has run.
FIRST_SEARCHES, SEARCH_PERIOD = 4, 64

#: A module and the bytes of its ids.
Key = tuple[Any, bytes]


class _ManyIds(bytes):
    """Hashing all their bytes would take ten times as long as copying and comparing them."""

    __hash__ = bytes.__len__


def key_of(module: Any, ids: np.ndarray) -> Key:
    return module, ids.tobytes() if ids.size < MANY_IDS_MIN else _ManyIds(ids.tobytes())


def ids_in(key: Key) -> np.ndarray:
    return np.frombuffer(key[1], np.int64)


class Step:
    """One expected lookup: a selection, or the key of ids that stay the same."""

    def __init__(self, selection: Selection | None, key: Key | None = None):
        self._selection, self._key = selection, None if selection else key
        self.paths = [] if selection is None else selection.paths
        self._only_path = self.paths[0] if len(self.paths) == 1 else None
        #: In a pipeline, lookups with the same number are expected in the same call of one of the model's methods.
        self.call = 0
        #: Whether a call has made the lookup more than once.
        self.is_repeated = False

    def key_in(self, inputs: Inputs) -> Key | None:
        selection = self._selection
        if selection is None:
            return self._key
        only = None if self._only_path is None else inputs.ids[self._only_path]
        # Equal keys that are one object compare without reading their bytes.
        cache = {} if only is None else only.cache
        if selection.recipe not in cache:
            ids = selection.take(inputs)
            cache[selection.recipe] = None if ids is None else key_of(selection.module, ids)
        return cache[selection.recipe]


class Plan:
    """What the earlier calls or batches have shown.

    Args:
        known: modules that look up a whole input, each with the path to it.
    """

    def __init__(self, known: Iterable[tuple] = ()):
        #: The steps, and the paths that they read. One value, because other threads may call the same module.
        self.expected = _with_paths([Step(Selection(module, [Run(path)])) for module, path, *_ in known])
        #: The lookups that were not expected the last time, and the steps that were found for them.
        self.missed: dict[Key, Step | None] = {}
        #: How many times in a row some lookups were not expected, and the most of them since the last search.
        self.streak = self._missed_max = 0

    @property
    def searches(self) -> bool:
        """Whether the next unexpected lookups are searched for in the inputs."""
        return self.streak < FIRST_SEARCHES or self.streak % SEARCH_PERIOD < 2

    def update(self, prediction: Prediction, keeps_unused: bool = False) -> None:
        """Follows a call or a batch. With `keeps_unused`, one that confirmed no step leaves the steps as they are."""
        steps, missed = list(prediction.confirmed), prediction.missed
        if steps != self.expected[0] and (steps or not keeps_unused):
            self.expected = _with_paths(steps)
        is_worse = not self.searches and len(missed) > self._missed_max
        if self.searches or is_worse:
            self._missed_max = len(missed)
        self.missed, self.streak = missed, self.streak + 1 if missed and not is_worse else 0


def _with_paths(steps: list[Step]) -> tuple[list[Step], list[Path]]:
    return steps, list({path: None for step in steps for path in step.paths})


class Prediction:
    """The lookups that `plan` expects for these inputs.

    Args:
        earlier: shares its work on inputs that are equal.
    """

    def __init__(self, inputs: Any, plan: Plan, earlier: Prediction | None = None):
        self.inputs: Inputs = Inputs(inputs, None if earlier is None else earlier.inputs)
        self._plan, (self._steps, paths) = plan, plan.expected
        self._expected: dict[Key, dict[Step, None]] | None = None
        #: An ordered set.
        self.confirmed: dict[Step, None] = {}
        self.missed: dict[Key, Step | None] = {}
        # The program may take an input out of its container before the lookup.
        if plan.searches and (plan.missed or not self._steps):
            self.inputs.arrays()
        self.inputs.read(paths)
        self.is_empty = not self._steps

    def expected(self) -> dict[Key, dict[Step, None]]:
        """Each lookup with the steps that predict it. Another thread may make the first call."""
        if self._expected is None:
            expected: dict[Key, dict[Step, None]] = {}
            for step in self._steps:
                if key := step.key_in(self.inputs):
                    expected.setdefault(key, {})[step] = None
            self._expected = expected
        return self._expected

    @property
    def is_complete(self) -> bool:
        """Whether every step has been confirmed."""
        return not set(self._steps).difference(self.confirmed)

    @functools.cached_property
    def _index(self) -> Index:
        return Index(self.inputs)

    def learn(self, key: Key) -> bool:
        """Records where the ids of a lookup came from, and returns whether that is known."""
        steps = (self._expected or self.expected()).get(key)
        if steps is not None:
            for one in steps:
                one.is_repeated |= one in self.confirmed
            self.confirmed.update(steps)
            return True
        if (found := self.missed.get(key)) is not None:
            found.is_repeated = True
        elif key not in self.missed:
            selection = find_selection(key[0], ids_in(key), self._index) if self._plan.searches else None
            step = self.missed[key] = Step(selection, key) if selection or key in self._plan.missed else None
            if step is not None:
                self.confirmed[step] = None
        return self.missed[key] is not None
