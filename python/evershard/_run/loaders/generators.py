"""The states of random generators, in a form that ``resume`` can keep."""

from __future__ import annotations

import array
import contextlib
import random
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import torch

from evershard._run.loaders.kept_iterator import ItemCount
from evershard._run.stored.position import Draws
from evershard._torch.compat import twisters
from evershard._torch.device import DeviceGenerator, generators_of

KINDS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random, ItemCount)
#: The numbers of generators that are known by a label begin here.
_LABELLED = 1 << 32


def state_of(generator: Any) -> Any:
    """Plain values that compare with ``==``. The modules `random` and ``np.random`` stand for their generators."""
    if isinstance(generator, ItemCount):
        return generator.wanted
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy().tobytes()
    if isinstance(generator, DeviceGenerator):
        kind, values = generator.get_state()
        return kind, values.numpy().tobytes()
    if isinstance(generator, np.random.Generator):
        return _mapped(generator.bit_generator.state, np.ndarray, _packed)
    if generator is random or isinstance(generator, random.Random):
        version, words, gaussian = generator.getstate()
        return version, array.array("I", words).tobytes(), gaussian
    return _mapped(generator.get_state(legacy=False), np.ndarray, _packed)


def set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, ItemCount):
        generator.wanted = max(state, generator.read)
    elif isinstance(generator, torch.Generator):
        generator.set_state(_tensor(state))
    elif isinstance(generator, DeviceGenerator):
        generator.set_state((state[0], _tensor(state[1])))
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = _mapped(state, tuple, _unpacked)
    elif generator is random or isinstance(generator, random.Random):
        generator.setstate((state[0], tuple(array.array("I", state[1])), state[2]))
    else:
        generator.set_state(_mapped(state, tuple, _unpacked))


class Generators:
    """The global generators, those of the model's devices, and those that the program has named.

    Their positions are a stored format, so `named` has None in the place of one that is no longer kept.
    """

    def __init__(self, named: Iterable[Any], parameters: Iterable[torch.Tensor]):
        self._of_devices = generators_of(parameters)
        places = [torch.default_generator, np.random, random, *named, *self._of_devices]
        self._by_number = {at: generator for at, generator in enumerate(places) if generator is not None}
        self.all = list(self._by_number.values())
        self._initial = {at: state_of(one) for at, one in self._by_number.items()}
        #: The initial states of those that the loops have drawn from. A script without a seed starts with others.
        self.drawn: Draws = {}
        #: The latest stamp and state of each.
        self._known: dict[int, tuple[object, object]] = {}

    def has(self, generator: Any) -> bool:
        return any(generator is one for one in self.all) or any(one.stands_for(generator) for one in self._of_devices)

    def add(self, label: str, generator: object) -> None:
        """Precedes the first loop. The label takes the place of a position, so a restart may add or drop such ones."""
        if not self.has(generator):
            at = _LABELLED + zlib.crc32(label.encode())
            self.all.append(generator)
            self._by_number[at] = generator
            self._initial[at] = self.drawn.get(at, state_of(generator))

    def get(self) -> Draws:
        """Leaves out those that the loops have not drawn from, which usually differ between the ranks."""
        changed = {}
        for at, generator in self._by_number.items():
            stamp, known = twisters.stamp_of(generator), self._known.get(at)
            if stamp is None or known is None or stamp != known[0]:
                known = self._known[at] = (stamp, state_of(generator))
            if known[1] != self._initial[at]:
                changed[at], self.drawn[at] = known[1], self._initial[at]
        return changed

    def get_random(self) -> Draws:
        """As `get`, without the kept iterators."""
        return {at: state for at, state in self.get().items() if not isinstance(self._by_number[at], ItemCount)}

    def item_counts(self) -> dict[int, int]:
        """The states of the kept iterators."""
        return {at: one.wanted for at, one in self._by_number.items() if isinstance(one, ItemCount)}

    @contextlib.contextmanager
    def replaying(self) -> Iterator[None]:
        """A kept iterator that this block reads stays where it is then, even if it had been read further ahead."""
        before = {one: one.read for one in self.all if isinstance(one, ItemCount)}
        yield
        for one in (one for one, read in before.items() if one.read != read):
            one.wanted = one.read

    def load_drawn(self, drawn: Draws) -> None:
        self.drawn = drawn
        self._initial = {at: drawn.get(at, state) for at, state in self._initial.items()}

    def set(self, states: Draws) -> None:
        for at, generator in self._by_number.items():
            set_state(generator, states.get(at, self._initial[at]))


def _tensor(state: bytes) -> torch.Tensor:
    return torch.from_numpy(np.frombuffer(state, np.uint8).copy())


def _mapped(value: Any, kind: type, function: Callable[[Any], Any]) -> Any:
    if isinstance(value, dict):
        return {key: _mapped(one, kind, function) for key, one in value.items()}
    return function(value) if isinstance(value, kind) else value


def _packed(values: np.ndarray) -> tuple[str, bytes]:
    return values.dtype.str, values.tobytes()


def _unpacked(packed: tuple[str, bytes]) -> np.ndarray:
    return np.frombuffer(packed[1], packed[0]).copy()
