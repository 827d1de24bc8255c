"""One look at the values that a script can reach and its run does not keep. It runs none of the script's code.

It follows variables into containers, modules, loaders, closures and objects of the script's own classes. It opens
another library's object only if that has a ``state_dict()``, belongs to a loader, or is named by a trainer's `Scope`.
"""

from __future__ import annotations

import argparse
import collections
import enum
import functools
import random
import sys
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from types import FunctionType, GeneratorType, MappingProxyType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, Sampler

from evershard._run.values import fingerprints, variables
from evershard._run.values.variables import Variable

#: The scope and name of a variable.
Root = tuple[str, str]
#: A variable, and the expression that leads from it to a value.
Key = tuple[Root, str]

_DEPTH_MAX = 6
_CLAIM_DEPTH_MAX = 4
#: How many objects one look opens, besides the modules of the kept models.
_OBJECTS_MAX = 2000
#: How many of a list's tensors and containers it opens.
_BULKY_ITEMS_MAX = 3
_GLOBAL_GENERATORS = (torch.default_generator, *(getattr(one, "__self__", 0) for one in (random.seed, np.random.rand)))
_LOADER_PARTS = ("dataset", "sampler", "batch_sampler", "collate_fn", "generator", "base_dataloader")
#: A module that has one of these from another package than PyTorch is taken to save its attributes.
_SAVING_METHODS = ("get_extra_state", "state_dict", "_save_to_state_dict")


class Means(enum.Enum):
    """What would keep a value."""

    STATE = enum.auto()
    #: As `STATE`, for a dict or a list, which a restart can fill in place.
    REFILL = enum.auto()
    KEEP = enum.auto()
    KEEP_ITERATOR = enum.auto()
    BUFFER = enum.auto()


class Value(NamedTuple):
    fingerprint: object
    #: What a message calls it. For a part of a container or of an object with a state, that is the whole.
    name: str
    means: Means
    #: Whether a library's code sets it.
    is_foreign: bool
    #: Whether it is a tensor that autograd has computed.
    is_result: bool
    identity: int


class Scope(NamedTuple):
    """What a look covers besides the script's variables and the model."""

    #: Objects that are opened whatever their class, each with a name in case the script has none for it.
    opened: Sequence[tuple[str, object]] = ()
    #: Objects whose attributes are kept or do not matter. For modules among them, this does not cover the children.
    trusted: Sequence[object] = ()
    #: By the id of an object: single attributes of that kind.
    trusted_attributes: Mapping[int, Collection[str]] = MappingProxyType({})
    #: Further values that are kept with their parts.
    kept: Sequence[object] = ()


class _Kind(enum.Enum):
    GENERATOR = enum.auto()
    TENSOR = enum.auto()
    ARRAY = enum.auto()
    CONTAINER = enum.auto()
    MODULE = enum.auto()
    LOADER = enum.auto()
    ITERATOR = enum.auto()
    CODE = enum.auto()
    OBJECT = enum.auto()
    IGNORED = enum.auto()


_KINDS: tuple[tuple[Any, _Kind], ...] = (
    (fingerprints.GENERATORS, _Kind.GENERATOR),
    (torch.Tensor, _Kind.TENSOR),
    (np.ndarray, _Kind.ARRAY),
    (fingerprints.CONTAINERS, _Kind.CONTAINER),
    (nn.Module, _Kind.MODULE),
    (DataLoader, _Kind.LOADER),
    ((FunctionType, MethodType, ModuleType, functools.partial, type), _Kind.CODE),
)


class _Traits:
    """What follows from a class."""

    def __init__(self, kind: type, script: variables.Script):
        def has(name: str) -> bool:
            return variables.definer_of(kind, name) is not None

        #: This keeps its id from being reused.
        self.of = kind
        bases = variables.bases_of(kind)
        ours = [base for base in bases if variables.package_of(base) == "evershard"]
        has_own_base = any(map(script.has_class, bases))
        is_ours = bool(ours) and not has_own_base
        self.attributes = variables.Attributes(kind)
        self.is_own = has_own_base or variables.derives(kind, (SimpleNamespace, argparse.Namespace))
        self.is_data = variables.derives(kind, (Dataset, Sampler))
        self.has_state = has("state_dict") and has("load_state_dict")
        self.kind = next((one for classes, one in _KINDS if variables.derives(kind, classes)), _Kind.OBJECT)
        if self.kind is _Kind.OBJECT and (ours or has("set_epoch")):
            # What ``set_epoch()`` derives from the epoch is the same after a restart.
            self.kind = _Kind.IGNORED
        elif self.kind is _Kind.OBJECT and has("__next__") and not self.has_state:
            self.kind = _Kind.ITERATOR
        #: For a module: whether its attributes need no look, and else the names that need none.
        self.is_settled = is_ours or variables.derives(kind, DistributedDataParallel) or _saves_attributes(bases)
        self.settled_names = variables.MODULE_ATTRIBUTES.union(*map(variables.members_of, ours))


class _Place(NamedTuple):
    """How a look has reached a value."""

    root: Root
    path: str
    depth: int = 0
    is_foreign: bool = False
    is_in_data: bool = False
    #: Inside a container or an object with a state: the name of that, and what would keep it.
    whole: tuple[str, Means] | None = None

    def inside(self, suffix: str, is_foreign: bool, whole: tuple[str, Means] | None = None) -> _Place:
        return _Place(self.root, self.path + suffix, self.depth + 1, is_foreign, self.is_in_data, self.whole or whole)


class Classes:
    """Remembers the traits of classes from look to look."""

    def __init__(self, script: variables.Script):
        self.script = script
        self._traits: dict[int, _Traits] = {}

    def traits_of(self, value: object) -> _Traits:
        key = id(type(value))
        if key not in self._traits:
            if len(self._traits) > _OBJECTS_MAX:
                self._traits.clear()
            self._traits[key] = _Traits(type(value), self.script)
        return self._traits[key]


class Census:
    """Call `claim`, then `add_kept_module`, then `add`. Each object is found under the first name that reaches it."""

    def __init__(self, classes: Classes, scope: Scope, present: Collection[Root]):
        #: A closure or an import must not lead to the script's `present` variables a second time.
        self._names = {name for _, name in present}
        self._scopes = {where for where, _ in present}
        self.values: dict[Key, Value] = {}
        self._traits_of = classes.traits_of
        self._script = classes.script
        self._opened = {id(one) for _, one in scope.opened}
        self._trusted = set(map(id, scope.trusted))
        self._trusted_attributes = scope.trusted_attributes
        self._seen = set(map(id, _GLOBAL_GENERATORS))
        self._kept_modules: set[int] = set()
        #: The loaders that keep the state of their parts.
        self._kept_loaders: set[int] = set()
        self._queue: collections.deque[tuple[object, _Place]] = collections.deque()
        self._objects_left = _OBJECTS_MAX
        self._visitors: dict[_Kind, Callable[[Any, _Place, _Traits], None]] = {
            _Kind.GENERATOR: self._visit_generator,
            _Kind.TENSOR: self._visit_tensor,
            _Kind.ARRAY: self._visit_array,
            _Kind.CONTAINER: self._visit_container,
            _Kind.MODULE: self._visit_module,
            _Kind.LOADER: self._visit_loader,
            _Kind.ITERATOR: self._visit_iterator,
            _Kind.CODE: self._visit_code,
            _Kind.OBJECT: self._visit_object,
        }

    def claim(self, value: Any, depth: int = 0, is_replayed: bool = False) -> None:
        """Notes a kept object, whose state is taken to cover its parts. A restart replays what an iterator reads."""
        traits = self._traits_of(value)
        if traits.kind is _Kind.LOADER and not is_replayed:
            self._kept_loaders.add(id(value))
            return
        if id(value) in self._seen or type(value) is nn.Parameter or traits.kind is _Kind.CODE:
            return
        is_replayed |= traits.kind is _Kind.ITERATOR
        is_plain = traits.kind is _Kind.OBJECT and not traits.has_state
        if is_plain and depth and not is_replayed:
            return
        self._seen.add(id(value))
        if depth < _CLAIM_DEPTH_MAX:
            for part in self._claimed_parts(value, traits):
                if fingerprints.of_scalar(part) is None:
                    self.claim(part, depth + 1, is_replayed)

    def add_kept_module(self, variable: Variable) -> None:
        """Its parameters and buffers are kept, unlike its attributes."""
        modules: list[tuple[object, _Place]] = [(variable.value, _Place(variable[:2], variable.name))]
        for module, place in modules:
            if id(module) in self._kept_modules:
                continue
            self._kept_modules.add(id(module))
            self._seen.add(id(module))
            traits = self._traits_of(module)
            attributes = traits.attributes.of(module)
            parts = variables.parts_of_module(attributes)
            self._seen.update(map(id, parts.saved))
            for name, child in parts.children.items():
                if child is not None:
                    modules.append((child, _Place(place.root, place.path + _child_suffix(name))))
            if traits.is_settled or id(module) in self._trusted:
                continue
            names = attributes.keys() - traits.settled_names
            names.difference_update(self._trusted_attributes.get(id(module), ()))
            # `DenseParameters` turns parameters into attributes, and pulls them for each step.
            for layer in attributes.get("_cluster_layers", ()):
                names.difference_update(layer.numbers)
            for name in sorted(names):
                self._offer(attributes[name], place.inside(f".{name}", not traits.is_own))
            for name, buffer in parts.unsaved_buffers.items():
                self._offer(buffer, place.inside(f".{name}", not traits.is_own, (f"{place.path}.{name}", Means.BUFFER)))

    def add(self, roots: Iterable[Variable], data: object = None) -> None:
        """`data` is that of the current loop, in case it is one of the `roots`."""
        # The attributes of the kept modules come after the variables, whose names are shorter.
        earlier = list(self._queue)
        self._queue.clear()
        for one in roots:
            self._offer(one.value, _Place(one[:2], one.name, is_in_data=one.value is data))
        self._queue.extend(earlier)
        while self._queue and self._objects_left:
            value, place = self._queue.popleft()
            if id(value) not in self._seen and id(value) not in self._trusted:
                traits = self._traits_of(value)
                if traits.kind is not _Kind.IGNORED:
                    self._visitors[traits.kind](value, place, traits)

    def _claimed_parts(self, value: Any, traits: _Traits) -> Iterable[object]:
        if traits.kind is _Kind.CONTAINER:
            return [one for _, one in fingerprints.items_of(value)[1]]
        if type(value) is GeneratorType:
            position = variables.position_of(value)
            return position[1].values() if position else ()
        if issubclass(type(value), torch.optim.Optimizer):
            return [one for one in traits.attributes.of(value).values() if issubclass(type(one), list)]
        is_opened = traits.kind in (_Kind.OBJECT, _Kind.ITERATOR, _Kind.LOADER)
        return traits.attributes.of(value).values() if is_opened else ()

    def _offer(self, value: object, place: _Place) -> None:
        if (fingerprint := fingerprints.of_scalar(value)) is not None:
            self._note(value, place, fingerprint)
        elif place.depth <= _DEPTH_MAX:
            self._queue.append((value, place))

    def _note(
        self, value: object, place: _Place, fingerprint: object, means: Means = Means.STATE, is_result: bool = False
    ) -> None:
        name, means = place.whole or (place.path, means)
        self.values[place.root, place.path] = Value(fingerprint, name, means, place.is_foreign, is_result, id(value))

    def _open(self, value: object) -> None:
        self._seen.add(id(value))
        self._objects_left -= 1

    def _visit_generator(self, value: object, place: _Place, _: _Traits) -> None:
        self._open(value)
        self._note(value, place, fingerprints.of_generator(value), Means.KEEP)

    def _visit_tensor(self, value: torch.Tensor, place: _Place, _: _Traits) -> None:
        self._open(value)
        fingerprint, is_result = variables.describe_tensor(value)
        self._note(value, place, fingerprint, is_result=is_result)

    def _visit_array(self, value: object, place: _Place, _: _Traits) -> None:
        self._open(value)
        self._note(value, place, fingerprints.of_array(value))

    def _visit_container(self, value: object, place: _Place, _: _Traits) -> None:
        self._open(value)
        length, items = fingerprints.items_of(value)
        scalars = [fingerprints.of_scalar(one) for _, one in items]
        means = Means.REFILL if issubclass(type(value), (dict, list)) else Means.STATE
        self._note(value, place, (length, hash(tuple(scalars))), means)
        others = [item for item, scalar in zip(items, scalars) if scalar is None]
        is_sequence = not issubclass(type(value), dict)
        bulky = 0
        for key, one in others if length == len(items) else others[:_BULKY_ITEMS_MAX]:
            is_bulky = self._traits_of(one).kind in (_Kind.TENSOR, _Kind.ARRAY, _Kind.CONTAINER)
            bulky += is_bulky and is_sequence
            if type(key) in (str, int) and not (is_bulky and bulky > _BULKY_ITEMS_MAX):
                whole = (place.path, means) if is_bulky else None
                self._offer(one, place.inside(f"[{key!r}]", place.is_foreign, whole))

    def _visit_module(self, module: object, place: _Place, traits: _Traits) -> None:
        """One that is not kept. The first of its tensors stand for all."""
        self._open(module)
        self._note(module, place, (id(traits.of),), Means.KEEP)
        attributes = traits.attributes.of(module)
        parts = variables.parts_of_module(attributes)
        whole = (place.path, Means.KEEP)
        for at, tensor in enumerate(parts.saved[:_BULKY_ITEMS_MAX]):
            self._offer(tensor, place.inside(f"#{at}", place.is_foreign, whole))
        for name, child in list(parts.children.items())[: 4 * _BULKY_ITEMS_MAX]:
            self._offer(child, place.inside(_child_suffix(name), place.is_foreign, whole)._replace(depth=place.depth))
        names = attributes.keys() - traits.settled_names
        for name in sorted(names) if traits.is_own and not traits.is_settled else ():
            self._offer(attributes[name], place.inside(f".{name}", False))

    def _visit_loader(self, loader: object, place: _Place, traits: _Traits) -> None:
        self._open(loader)
        attributes = traits.attributes.of(loader)
        place = place._replace(is_in_data=True)
        for name in filter(attributes.__contains__, _LOADER_PARTS):
            part = attributes[name]
            if id(loader) in self._kept_loaders and self._traits_of(part).has_state:
                self.claim(part)
            else:
                self._offer(part, place.inside(f".{name}", True))

    def _visit_iterator(self, iterator: object, place: _Place, traits: _Traits) -> None:
        self._open(iterator)
        attributes = traits.attributes.of(iterator)
        if (position := fingerprints.of_iterator(iterator, attributes)) is not None:
            self._note(iterator, place, position, Means.KEEP_ITERATOR)
        for name, one in attributes.items() if traits.is_own else ():
            self._offer(one, place.inside(f".{name}", False, (place.path, Means.KEEP_ITERATOR)))

    def _visit_code(self, code: Any, place: _Place, traits: _Traits) -> None:
        """A function, class or module has no state of its own, but may lead to some."""
        self._seen.add(id(code))
        if type(code) is MethodType:
            self._offer(code.__self__, place.inside(".__self__", place.is_foreign))
        elif type(code) is functools.partial:
            for name, one in {"func": code.func, "args": code.args, "keywords": code.keywords}.items():
                self._offer(one, place.inside(f".{name}", place.is_foreign))
        elif type(code) is FunctionType and self._script.has_module(code.__globals__):
            for name, one in variables.closure_of(code).items():
                # The script's name for it is that of the closure's variable.
                if name not in self._names:
                    self._offer(one, place._replace(path=name, depth=place.depth + 1, is_foreign=False))
            self._offer_module(code.__module__, place)
        elif type(code) is ModuleType and self._script.has_module(vars(code)):
            if vars(code).get("__name__") not in self._scopes:
                self._offer_members(code, vars(code), place)
        elif issubclass(type(code), type) and self._script.has_class(code):
            self._offer_members(code, variables.members_of(code), place)
            self._offer_module(variables.members_of(code).get("__module__"), place)

    def _offer_module(self, name: object, place: _Place) -> None:
        if type(name) is str and name in sys.modules:
            self._offer(sys.modules[name], _Place(place.root, name, place.depth + 1))

    def _offer_members(self, owner: object, members: Mapping[str, object], place: _Place) -> None:
        self._objects_left -= 1
        trusted = self._trusted_attributes.get(id(owner), ())
        for name, one in variables.without_dunders(members).items():
            if name not in trusted and self._traits_of(one).kind is not _Kind.CODE:
                self._offer(one, place.inside(f".{name}", False))

    def _visit_object(self, value: object, place: _Place, traits: _Traits) -> None:
        self._note(value, place, (id(traits.of),), Means.KEEP if traits.has_state else Means.STATE)
        is_whole = traits.is_own or traits.has_state or id(value) in self._opened
        if not (is_whole or traits.is_data or place.is_in_data):
            return
        self._open(value)
        whole = (place.path, Means.KEEP) if traits.has_state and id(value) not in self._opened else None
        place = place._replace(is_in_data=traits.is_data or place.is_in_data)
        trusted = self._trusted_attributes.get(id(value), ())
        for name, one in variables.without_dunders(traits.attributes.of(value)).items():
            if name not in trusted and (is_whole or self._may_draw(one)):
                self._offer(one, place.inside(f".{name}", not traits.is_own, whole))

    def _may_draw(self, value: object) -> bool:
        """Of a library's dataset, sampler or collator, only the generators count. None may become one."""
        traits = self._traits_of(value)
        if traits.kind is _Kind.CONTAINER:
            first = [self._traits_of(one) for _, one in fingerprints.items_of(value)[1][:1]]
            return any(one.is_data or one.is_own for one in first)
        return value is None or traits.is_data or traits.is_own or traits.kind in (_Kind.GENERATOR, _Kind.CODE)


def _saves_attributes(bases: Sequence[type]) -> bool:
    """A metric of torchmetrics does, and the run keeps the rest of it."""
    others = (base for base in bases if variables.package_of(base) not in ("torch", "evershard"))
    return any(name in variables.members_of(base) for base in others for name in _SAVING_METHODS)


def _child_suffix(name: str) -> str:
    return f"[{name}]" if name.isdigit() else f".{name}"
