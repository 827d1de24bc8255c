"""``run_trainer(keep=)``: more state of a trainer, its callbacks and its script.

Plain values and generators are stored by name, so a restart may add entries. Objects with a ``state_dict()`` go to
`Run.keep`, which needs the same ones in each start.
"""

from __future__ import annotations

import copy
import types
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import nn
from torch.utils.data import DataLoader

from evershard._local_state.snapshot import pack
from evershard._run.loaders.generators import KINDS
from evershard._run.loaders.loader_traits import is_stateful

_FORMS = (
    "a name of the trainer's attribute, a tuple such as (callback, 'count'), a dict, a list, a random generator, or an "
    "object with state_dict()"
)


class Attribute(NamedTuple):
    """Where a kept value is."""

    owner: object
    name: str

    def get(self) -> object:
        return getattr(self.owner, self.name)


def check_entries(entries: object) -> None:
    """Checks the form of the option. The attributes need to exist only when training starts."""
    if not isinstance(entries, list):
        raise TypeError(f"keep= takes a list, not a {type(entries).__name__}: each entry is {_FORMS}")
    for entry in entries:
        if isinstance(entry, tuple):
            is_valid = len(entry) > 1 and not isinstance(entry[0], str)
            is_valid = is_valid and all(isinstance(name, str) for name in entry[1:])
        else:
            is_valid = isinstance(entry, (str, dict, list, *KINDS)) or _has_state(entry)
        if not is_valid:
            raise TypeError(f"keep= cannot take this {type(entry).__name__}: each entry is {_FORMS}")


class Kept:
    """The entries of one trainer. The labels that are the keys of `values` and `generators` are a stored format."""

    def __init__(self, trainer: object, entries: Sequence[object]):
        self.values: dict[str, Attribute] = {}
        self.generators: dict[str, object] = {}
        self.objects: list[object] = []
        #: By label: the class of the last value that could be saved.
        self._checked: dict[str, type] = {}
        for label, attribute in _attributes(trainer, entries):
            if not hasattr(attribute.owner, attribute.name):
                raise AttributeError(
                    f"keep= names {attribute.name!r}, which this {type(attribute.owner).__name__} lacks when training "
                    "starts: correct the name, or give the attribute a first value in the constructor"
                )
            value = attribute.get()
            if isinstance(value, KINDS):
                self.generators[label] = value
            elif _has_state(value):
                self.objects.append(value)
            else:
                self.values[label] = attribute
        self.save()

    def save(self) -> dict[str, object]:
        """Copies of the plain values."""
        saved = {label: copied(attribute.get()) for label, attribute in self.values.items()}
        for label, value in saved.items():
            if self._checked.get(label) is not type(value):
                _require_plain(self.values[label], value)
                self._checked[label] = type(value)
        return saved

    def load(self, saved: dict[str, object]) -> None:
        for label, attribute in self.values.items():
            if label in saved:
                current = attribute.get()
                loaded = _refilled(current, copied(saved[label]))
                if loaded is not current:
                    setattr(attribute.owner, attribute.name, loaded)


def _has_state(value: object) -> bool:
    return is_stateful(value) and not isinstance(value, DataLoader)


def _attributes(trainer: object, entries: Sequence[object]) -> Iterator[tuple[str, Attribute]]:
    """Objects of one class are numbered in the order of their first entries."""
    numbers: dict[str, dict[int, int]] = {}

    def label_of(owner: object) -> str:
        if owner is trainer:
            return "trainer"
        kind = type(owner).__name__
        of_kind = numbers.setdefault(kind, {})
        return f"{kind}.{of_kind.setdefault(id(owner), len(of_kind))}"

    for entry in entries:
        if isinstance(entry, (str, tuple)):
            owner, *names = (trainer, entry) if isinstance(entry, str) else entry
            yield from ((f"{label_of(owner)}.{name}", Attribute(owner, name)) for name in names)
        else:
            yield label_of(entry), Attribute(types.SimpleNamespace(entry=entry), "entry")


def _require_plain(attribute: Attribute, value: object) -> None:
    try:
        pack(value)
    except TypeError:
        raise TypeError(
            f"keep= cannot save {attribute.name!r}, a {type(value).__name__}: a kept value consists of tensors, "
            "arrays, numbers and strings, in dicts, lists and tuples, or has state_dict() when training starts"
        ) from None


def copied(value: object) -> object:
    """Unlike ``deepcopy``, this accepts a tensor of an autograd graph, such as a loss."""
    if isinstance(value, torch.Tensor):
        return value.detach().clone()
    if isinstance(value, dict):
        result = copy.copy(value)
        for key, one in value.items():
            result[key] = copied(one)
        return result
    if type(value) is list or type(value) is tuple:
        return type(value)(map(copied, value))
    return copy.copy(value) if hasattr(value, "__setitem__") or isinstance(value, set) else value


def _refilled(current: object, saved: object) -> object:
    """Loads in place, because other code may refer to the same object, and a ``defaultdict`` must stay one."""
    if isinstance(current, dict) and isinstance(saved, dict):
        entries = {key: _refilled(current.get(key), one) for key, one in saved.items()}
        current.clear()
        current.update(entries)
    elif isinstance(current, list) and isinstance(saved, list):
        current[:] = saved
    elif isinstance(current, nn.Parameter) and isinstance(saved, torch.Tensor):
        current.data.copy_(saved)
    else:
        return saved
    return current
