"""Names the objects that a run keeps, so that each gets its own state back if the script changes their order.

An object's *label* has its class, and the expressions by which the script reaches it, such as ``ema`` or
``metrics['train']``. The labels are a stored format.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from evershard._torch.compat.variables import Attributes, Variable, derives, package_of

#: The bounds of the search: the parts of an expression, the entries of one container, and all values that it visits.
_DEPTH_MAX = 3
_ENTRIES_MAX = 256
_VISITS_MAX = 10_000
#: Each commit stores the labels, so an object has only its shortest names.
_NAMES_MAX = 4


class Label(NamedTuple):
    kind: str
    names: Sequence[str]

    def describe(self) -> str:
        return self.names[0] if self.names else f"a {self.kind}"


class AmbiguousNames(Exception):
    """The names do not determine which state belongs to which object. The argument lists those objects."""


def labels_of(objects: Sequence[object], variables: Sequence[Variable]) -> list[Label]:
    """Of two variables with one name, the later one counts, so no name belongs to two objects."""
    found: dict[int, list[str]] = {id(kept): [] for kept in objects}
    level = list({variable.name: variable.value for variable in variables}.items())
    visits = 0
    for depth in range(1, _DEPTH_MAX + 1):
        following: list[tuple[str, object]] = []
        for name, value in level:
            if id(value) in found:
                found[id(value)].append(name)
            if depth < _DEPTH_MAX and visits + len(following) < _VISITS_MAX:
                # An unusual object is left out.
                with contextlib.suppress(AttributeError, RuntimeError, TypeError):
                    following += [(name + step, part) for step, part in _parts_of(value)]
        visits += len(following)
        level = following
    return [Label(type(kept).__name__, found[id(kept)][:_NAMES_MAX]) for kept in objects]


def match(stored: dict[int, Label], current: dict[int, Label]) -> dict[int, int]:
    """For each key of `current` that has a counterpart: the key of that in `stored`.

    Names decide first. The other objects, which the script has renamed or cannot reach, are paired in order within
    their class.

    Raises:
        AmbiguousNames: the names contradict each other, or objects of one class were both renamed and reordered.
    """
    pairs: dict[int, int] = {}

    def candidates(key: int, counts: Callable[[str], bool]) -> list[int]:
        label = current[key]
        names = set(filter(counts, label.names))
        free = (old for old in stored if old not in pairs.values() and stored[old].kind == label.kind)
        return [old for old in free if not names.isdisjoint(stored[old].names)]

    # An object that the script keeps twice has two equal labels.
    for key, label in current.items():
        equal = [old for old in candidates(key, _is_any_name) if list(stored[old].names) == list(label.names)]
        if equal:
            pairs[key] = equal[0]
    # A loop's variable, or an index in a list, may now mean another object. The other names then decide.
    for counts in (_is_any_name, _has_no_index):
        size = -1
        while size < len(pairs):
            size = len(pairs)
            for key in current:
                if key not in pairs and len(found := candidates(key, counts)) == 1:
                    pairs[key] = found[0]
    if unclear := [key for key in current if key not in pairs and candidates(key, _is_any_name)]:
        raise AmbiguousNames(", ".join(current[key].describe() for key in unclear))
    named = set(pairs)
    for key, label in current.items():
        free = [old for old in stored if old not in pairs.values() and stored[old].kind == label.kind]
        if key not in pairs and free:
            pairs[key] = free[0]
    # After renaming a to b and b to c, the name b would point to the wrong state.
    for key in pairs.keys() - named:
        is_renamed = current[key].names and stored[pairs[key]].names
        peers = [peer for peer in named if current[peer].kind == current[key].kind]
        if is_renamed and (crossed := [peer for peer in peers if (peer < key) != (pairs[peer] < pairs[key])]):
            raise AmbiguousNames(", ".join(current[at].describe() for at in sorted([key, *crossed])))
    return pairs


def _is_any_name(name: str) -> bool:
    return True


def _has_no_index(name: str) -> bool:
    return not any(part[:1].isdigit() for part in name.split("[")[1:])


def _parts_of(value: Any) -> Iterator[tuple[str, object]]:
    """Runs none of the script's code. It skips this package's objects, whose lists have the order of the calls."""
    kind = type(value)
    if derives(kind, dict):
        if dict.__len__(value) <= _ENTRIES_MAX:
            entries = list(dict.items(value))
            yield from ((f"[{key!r}]", part) for key, part in entries if type(key) is int or type(key) is str)
    elif kind is list or kind is tuple:
        if len(value) <= _ENTRIES_MAX:
            yield from ((f"[{index}]", part) for index, part in enumerate(value))
    elif not derives(kind, (type, ModuleType, FunctionType)) and package_of(kind) not in ("evershard", "builtins"):
        yield from ((f".{name}", part) for name, part in Attributes(kind).of(value).items())
