"""Sorts a script's values by their classes, and knows the objects that a restart finds again by a label."""

from __future__ import annotations

import argparse
import collections
import contextlib
import enum
import functools
import pathlib
import random
import sys
import weakref
from collections.abc import Callable, Mapping
from types import FunctionType, GeneratorType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler

from evershard._local_state.written import Digests
from evershard._torch.compat import reductions, variables

SCALARS = frozenset({type(None), bool, int, float})
PLAIN_TENSORS = (torch.Tensor, nn.Parameter)
CONTAINERS = (list, tuple, dict, collections.deque, set, frozenset)
GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
#: An object with one of these methods holds something of its process, as a file, a lock or a progress bar does.
_CLOSING = ("close", "shutdown", "finish", "terminate", "acquire", "is_alive", "add_done_callback", "is_set")
_OF_MODULES = ("torch.nn.modules.", "torch.optim.swa_utils:")
_TRAITS_MAX = 2000
#: The search opens no plain object of these packages.
_CLOSED = frozenset({*sys.stdlib_module_names, "torch", "numpy", "pandas", "scipy", "matplotlib", "_pytest"})


class Kind(enum.Enum):
    SCALAR = enum.auto()
    TEXT = enum.auto()
    TENSOR = enum.auto()
    ARRAY = enum.auto()
    CONTAINER = enum.auto()
    #: A library's data, such as a frame of pandas.
    REDUCED = enum.auto()
    GENERATOR = enum.auto()
    MODULE = enum.auto()
    LOADER = enum.auto()
    #: An optimizer, or a library's object with ``state_dict()``.
    STATEFUL = enum.auto()
    #: One of Python or a library.
    ITERATOR = enum.auto()
    CODE = enum.auto()
    OBJECT = enum.auto()
    #: What belongs to one process.
    RESOURCE = enum.auto()
    #: This package's own objects.
    IGNORED = enum.auto()


#: The slot that has such an object follows the changes inside it.
OWNED = (Kind.TENSOR, Kind.ARRAY, Kind.CONTAINER, Kind.REDUCED, Kind.GENERATOR, Kind.STATEFUL, Kind.ITERATOR)
_KINDS: tuple[tuple[Any, Kind], ...] = (
    ((random.SystemRandom, torch.Event, torch.Stream), Kind.RESOURCE),
    ((enum.Enum, torch.dtype, torch.device, range, np.dtype, *reductions.CONSTANTS), Kind.SCALAR),
    ((str, bytes, pathlib.PurePath), Kind.TEXT),
    ((np.number, np.bool_, np.datetime64), Kind.SCALAR),
    (GENERATORS, Kind.GENERATOR),
    (torch.Tensor, Kind.TENSOR),
    (np.ndarray, Kind.ARRAY),
    (CONTAINERS, Kind.CONTAINER),
    (nn.Module, Kind.MODULE),
    (DataLoader, Kind.LOADER),
    (torch.optim.Optimizer, Kind.STATEFUL),
    (GeneratorType, Kind.ITERATOR),
    ((FunctionType, MethodType, ModuleType, functools.partial, type), Kind.CODE),
)


class Traits:
    """What follows from a class."""

    def __init__(self, kind: type, script: variables.Script):
        #: This keeps its id from being reused.
        self.of = kind
        self.name = f"{variables.module_name_of(kind)}:{variables.qualified_name_of(kind)}"
        self.bases = variables.bases_of(kind)
        self.ours = [base for base in self.bases if variables.package_of(base) == "evershard"]
        has_own_base = any(map(script.has_class, self.bases))
        self.is_own = has_own_base or variables.derives(kind, (SimpleNamespace, argparse.Namespace))
        self.attributes = variables.Attributes(kind)
        self.is_data = variables.derives(kind, (Dataset, Sampler))
        self.has_state = self.has("state_dict") and self.has("load_state_dict")
        self.is_closable = any(map(self.has, _CLOSING))
        self.container: Any = next((base for base in CONTAINERS if variables.derives(kind, base)), None)
        self.kind = self._sort(has_own_base)
        #: Whether a restart may make one from its attributes.
        self.can_create = self.is_own or (self.kind is Kind.MODULE and self.name.startswith(_OF_MODULES))
        #: No commit can store it.
        self.is_foreign = self.kind is Kind.RESOURCE or (self.kind is Kind.OBJECT and not self.is_own)
        is_closed = variables.package_of(kind) in _CLOSED and not self.is_data
        self.can_open = self.attributes.exist and (self.is_own or not (is_closed or self.has_state))

    def has(self, member: str) -> bool:
        return variables.definer_of(self.of, member) is not None

    @functools.cached_property
    def files(self) -> list[str]:
        """Those that define it and its bases."""
        modules = (sys.modules.get(variables.module_name_of(base)) for base in self.bases)
        paths = (vars(module).get("__file__") for module in modules if type(module) is ModuleType)
        return list(dict.fromkeys(path for path in paths if type(path) is str))

    def _sort(self, has_own_base: bool) -> Kind:
        if self.of in SCALARS:
            return Kind.SCALAR
        found = next((sort for classes, sort in _KINDS if variables.derives(self.of, classes)), Kind.OBJECT)
        if self.ours and not (found is Kind.MODULE and has_own_base):
            return Kind.IGNORED
        if found is Kind.GENERATOR and self.of not in GENERATORS:
            overrides = (variables.definer_of(self.of, name) for name in ("getstate", "get_state", "bit_generator"))
            return found if all(base is None or base in GENERATORS for base in overrides) else Kind.RESOURCE
        if found is not Kind.OBJECT or self.is_own or self.is_data:
            return found
        names = {f"{variables.package_of(base)}.{variables.qualified_name_of(base)}" for base in self.bases}
        if names & (reductions.NAMED_CONSTANTS | reductions.NAMED_DATA):
            return Kind.REDUCED if names & reductions.NAMED_DATA else Kind.SCALAR
        if self.has_state:
            return Kind.STATEFUL
        if self.is_closable:
            return Kind.RESOURCE
        return Kind.ITERATOR if self.has("__next__") else found


class Known:
    """The objects that existed when the first loop began. A stored value refers to one by its label.

    `parts` returns, by label, the containers and tensors that the run keeps at the moment, as in ``run.state``.
    """

    def __init__(self, script: variables.Script, parts: Callable[[], Mapping[str, object]]):
        self.script = script
        self.parts = parts
        self._traits: dict[int, Traits] = {}
        self._by_label: dict[str, Callable[[], object]] = {}
        self._labels: dict[int, str] = {}
        #: The ids of those that are watched or kept in another way, so that a stamp need not enter them.
        self._settled: set[int] = set()
        #: By address: the labels of the kept parameters and buffers.
        self.memory: dict[int, str] = {}
        self.digests = Digests()
        #: The files of all that the search has met.
        self.files: set[str] = set()
        #: Release 0.10.0 has stored a text as the label of a first value, and a key of a dict as it was or by position.
        self.texts: dict[str, str] = {}
        self.former_labels: dict[str, str] = {}
        #: The ids of the optimizers' parameters when the latest loop began.
        self.optimized: set[int] = set()
        #: The script's classes that the search has met, by `Traits.name`.
        self.classes: dict[str, type] = {}

    def traits_of(self, value: object) -> Traits:
        return self._traits.get(id(type(value))) or self.traits_of_class(type(value))

    def traits_of_class(self, kind: type) -> Traits:
        if id(kind) not in self._traits:
            if len(self._traits) > _TRAITS_MAX:
                self._traits.clear()
            traits = self._traits[id(kind)] = Traits(kind, self.script)
            self.classes.setdefault(traits.name, kind)
        return self._traits[id(kind)]

    def add(self, label: str, value: object, is_settled: bool, may_hold: bool = False) -> None:
        """Unless it `may_hold` the value, it leaves out one that has no weak references."""
        if isinstance(get := reference_to(value), weakref.ref) or may_hold:
            self.add_getter(label, id(value), get)
            if is_settled:
                self._settled.add(id(value))

    def add_getter(self, label: str, identity: int, get: Callable[[], object]) -> None:
        """`get` returns None once the object is no longer watched."""
        self._by_label.setdefault(label, get)
        self._labels.setdefault(identity, label)

    def label_of(self, value: object) -> str | None:
        label = self._labels.get(id(value))
        return label if label is not None and self._by_label[label]() is value else None

    def gradient_of(self, tensor: torch.Tensor) -> torch.Tensor | None:
        """Nothing uses that of a parameter without an optimizer, such as a teacher's. The run has the model's."""
        is_optimized = type(tensor) is nn.Parameter and id(tensor) in self.optimized and not self.is_settled(tensor)
        is_used = is_optimized or type(tensor) is torch.Tensor
        return tensor.grad if is_used and tensor.requires_grad and tensor.is_leaf else None

    def objects(self) -> list[object]:
        return [get() for get in list(self._by_label.values())]

    def is_settled(self, value: object) -> bool:
        return id(value) in self._settled and self.label_of(value) is not None

    def find(self, label: str) -> object:
        """None if this start has no such object."""
        get = self._by_label.get(label) or self._by_label.get(self.present(label))
        return self.parts().get(label) if get is None else get()

    def present(self, label: str) -> str:
        """Today's form of a label of release 0.10.0. A dict precedes those inside it."""
        for old, new in self.former_labels.items():
            if label.startswith(old) and label[len(old) :][:1] in ("", ".", "[", "#"):
                label = new + label[len(old) :]
        return label

    def find_class(self, name: str) -> type | None:
        """It imports nothing."""
        module, _, path = name.partition(":")
        found: Any = sys.modules.get(module)
        with contextlib.suppress(KeyError, TypeError):
            for part in path.split("."):
                found = vars(found)[part]
            return found if isinstance(found, type) else None
        return self.classes.get(name)


def reference_to(value: object) -> Callable[[], object]:
    """It is weak, if the value allows that."""
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value
