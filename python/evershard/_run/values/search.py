"""Lists what a script can reach when its first loop begins. It runs none of the script's code.

It follows variables into containers, modules, loaders, closures and objects. It opens a library's object only if the
script or the model refers to it directly, or if it is a dataset or a sampler. Each object belongs to the first name
that reaches it.
"""

from __future__ import annotations

import collections
import enum
import functools
import hashlib
import random
import sys
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from types import CellType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from evershard._run.loaders.kept_iterator import KeptIterator
from evershard._run.values import holders, sealing
from evershard._run.values.holders import Holder
from evershard._run.values.kinds import OWNED, PLAIN_TENSORS, SCALARS, Kind, Traits
from evershard._run.values.slots import ENTRIES_MAX, Entries, Look, Slot
from evershard._torch.compat import libraries, memory, variables

_DEPTH_MAX = 8
_CLAIM_DEPTH_MAX = 4
#: How many objects it opens, besides modules.
_OBJECTS_MAX = 2000
#: The objects in a longer container are parts of that value, and no holders.
_ITEMS_MAX = 64
#: It recognizes another order of a list up to this length, by the ids of its items.
_ORDER_MAX = 1 << 21
_TENSORS_MAX = 2048
_GLOBAL_GENERATORS = (torch.default_generator, *(getattr(one, "__self__", 0) for one in (random.seed, np.random.rand)))
_LOADER_PARTS = ("dataset", "sampler", "batch_sampler", "collate_fn", "generator", "base_dataloader")
#: A module that has one of these from another package than PyTorch is taken to save its attributes.
_SAVING_METHODS = ("get_extra_state", "state_dict", "_save_to_state_dict")
#: Gets a random generator's label, the generator, and whether it is in a loader. Returns whether the run keeps it.
Adopt = Callable[[str, object, bool], bool]


class Scope(NamedTuple):
    """What the search covers of a trainer."""

    #: Objects that are opened whatever their class, each with a name in case the script has none for it.
    opened: Sequence[tuple[str, object]] = ()
    #: Objects whose attributes are kept or do not matter, and those that save what they need by themselves.
    trusted: Sequence[object] = ()
    saving: Sequence[object] = ()
    #: By the id of an object: single attributes that are trusted.
    trusted_attributes: Mapping[int, Collection[str]] = MappingProxyType({})
    #: Further values that are kept with their parts.
    kept: Sequence[object] = ()


class _Way(NamedTuple):
    """How the search has reached a value."""

    label: str
    path: str
    depth: int = 0
    parent: Holder = Holder()

    def inside(self, step: str) -> _Way:
        return _Way(self.label + step, self.path + step, self.depth + 1, self.parent)


class Search:
    """It adds the holders to `by_label`, also under each further label of an object.

    It adds to `listed` those that a look must visit. Those are not the dicts, which their slots follow.
    """

    def __init__(self, look: Look, by_label: dict[str, Entries], listed: list[Entries], scope: Scope, adopt: Adopt):
        self._look = look
        self._known = look.context.known
        self._by_label = by_label
        self._listed = listed
        self._scope = scope
        self._adopt = adopt
        self._by_id: dict[int, Entries] = {}
        #: By id. The values keep the ids valid.
        self._seen: dict[int, object] = {id(one): one for one in (*_GLOBAL_GENERATORS, *scope.trusted)}
        self._queue: collections.deque[tuple[Entries, int]] = collections.deque()
        #: The slots that follow the changes inside their objects, with those.
        self.owners: list[tuple[Slot, Any]] = []
        self._objects_left = _OBJECTS_MAX
        self._is_late = False
        #: Functions whose further parts come last, so that they take no object's label.
        self._functions: collections.deque[tuple[FunctionType, _Way]] = collections.deque()

    def run(self, roots: Sequence[Entries], kept: Mapping[str, object], functions: Iterable[object]) -> None:
        """`roots` are the frames and their globals. `kept` has what the run keeps, by label."""
        names: dict[int, str] = {}
        for root in roots:
            self._add(root, 0, is_listed=not isinstance(root.holder, holders.FrameHolder))
            for name, value in (root.holder.read() or {}).items():
                names.setdefault(id(value), name)
        for label, module in kept.items():
            if self._known.traits_of(module).kind is Kind.MODULE:
                self._add_kept_module(module, _Way(label, names.get(id(module), label)))
        for label, value in kept.items():
            self._claim(value, label, 0)
        for value in (*self._scope.kept, *self._known.parts().values()):
            self._claim(value, None, 0)
        counts: collections.Counter[str] = collections.Counter()
        for name, value in self._scope.opened:
            counts[name] += 1
            way = _Way(f"{name}{counts[name]}", names.get(id(value), name))
            if id(value) not in self._seen:
                self._open(value, way, self._known.traits_of(value)).is_indivisible = False
        self._work()
        for at, function in enumerate(functions):
            self._visit(function, _Way(f"after_step[{at}]", "after_step"))
        self._finish()

    def run_late(self, module: ModuleType) -> None:
        """For a module that the script has imported after its first loop began."""
        self._is_late = True
        self._seen.update({id(one): one for one in (*self._known.objects(), *self._known.parts().values())})
        self._visit(module, _Way(holders.module_label(module.__name__), module.__name__))
        self._finish()

    def _finish(self) -> None:
        self._work()
        while self._functions:
            self._enter_function(*self._functions.popleft())
            self._work()
        for slot, value in self.owners:
            slot.watch(value, self._look)
            # A list of numbers is stored as it is.
            if type(value) is list and 1 < len(value) <= _ORDER_MAX and type(value[0]) not in SCALARS:
                slot.first_order = (ids_of(value), slot.stamp)
            if slot.traits.kind is Kind.CONTAINER and (tensors := tensors_in(value)):
                slot.first_tensors = list(map(weakref.ref, tensors))

    def _work(self) -> None:
        while self._queue:
            self._fill(*self._queue.popleft())

    def _add(self, entries: Entries, depth: int, is_listed: bool = True) -> None:
        self._listed += [entries] * is_listed
        self._by_label.setdefault(entries.holder.label, entries)
        # Further imports may register their classes there, and a restart repeats those.
        entries.holder.saves_itself |= self._is_late
        self._known.files.update(entries.holder.files)
        if isinstance(entries.holder, holders.GlobalsHolder):
            self._seen[id(entries.holder.find())] = entries
        self._queue.append((entries, depth))

    def _fill(self, entries: Entries, depth: int) -> None:
        holder = entries.holder
        values = holder.read() or {}
        is_dict = type(holder) is holders.DictHolder
        for at, (name, value) in enumerate(values.items()):
            entries.slots[name] = None
            if entries.follows(name, self._look.context):
                slot = entries.slots[name] = Slot(entries, name, value, self._known.traits_of(value))
                if is_dict:
                    slot.alias = _alias_of(name)
                    self._known.texts[f"{holder.label}#{at}"] = name
                    self._note_former(f"{holder.label}.", [name, f"#{at}"], slot.alias or name)
            elif type(name) is str and self._look.context.is_harmless(holder.path + holder.step_to(name)):
                self._claim(value, None if is_dict else f"{holder.label}.{name}", 0)
        for slot in filter(None, entries.slots.values()):
            way = _Way(f"{holder.label}.{slot.alias or slot.name}", slot.path, depth + 1, holder)
            self._visit(values[slot.name], way, slot)

    def _visit(self, value: Any, way: _Way, slot: Slot | None = None) -> None:
        if type(value) in SCALARS:
            return
        if type(value) is str:
            self._known.texts[way.label] = value
            return
        traits = self._known.traits_of(value)
        kind = traits.kind
        if id(value) in self._seen:
            if (entries := self._by_id.get(id(value))) is not None:
                self._by_label.setdefault(way.label, entries)
            if self._known.label_of(value) is not None and kind not in OWNED:
                self._known.add(way.label, value, is_settled=False)
        elif kind is Kind.GENERATOR and self._adopt(way.label, value, way.parent.is_in_data):
            self._seen[id(value)] = value
            self._known.add(way.label, value, is_settled=True, may_hold=True)
        elif kind in OWNED:
            self._own(value, way, slot, traits)
        elif kind not in (Kind.SCALAR, Kind.TEXT):
            self._known.add(way.label, value, is_settled=False)
            if way.depth <= _DEPTH_MAX and self._objects_left > 0:
                self._enter(value, way, traits)

    def _own(self, value: Any, way: _Way, slot: Slot | None, traits: Traits) -> None:
        if slot is not None:
            self._seen[id(value)] = value
            self._known.add_getter(way.label, id(value), slot.first_value)
        length = traits.container.__len__(value) if traits.kind is Kind.CONTAINER else sys.maxsize
        pairs = holders.entries_of(value) if traits.container is dict and length <= ENTRIES_MAX else None
        is_holder = pairs is not None and all(type(key) is str for key in pairs) and way.depth <= _DEPTH_MAX
        if slot is not None and is_holder:
            holder = holders.DictHolder(way.label, way.path, slot.first_value)
            self._inherit(holder, way.parent)
            holder.is_own = way.parent.is_own
            holder.saves_itself = way.parent.saves_itself or not way.parent.is_own
            slot.entries = Entries(holder)
            self._add(slot.entries, way.depth, is_listed=False)
            return
        self.owners += [] if slot is None else [(slot, value)]
        if length <= _ITEMS_MAX and way.depth <= _DEPTH_MAX and traits.container not in (set, frozenset):
            items = enumerate(traits.container.__iter__(value)) if pairs is None else pairs.items()
            for at, (key, item) in enumerate(list(items)):
                step = f"[{key!r}]" if type(key) in (int, str) else f"[#{at}]"
                if type(key) is str:
                    former, step = [step, f"[#{at}]"], f"[{_alias_of(key) or repr(key)}]"
                    self._note_former(way.label, former, step)
                self._visit(item, way.inside(step))

    def _note_former(self, parent: str, former: Sequence[str], present: str) -> None:
        self._known.former_labels.update({parent + step: parent + present for step in former if step != present})

    def _enter(self, value: Any, way: _Way, traits: Traits) -> None:
        parent = way.parent
        if traits.kind is Kind.CODE:
            self._enter_code(value, way)
        elif traits.kind is Kind.MODULE:
            self._open_module(value, way, traits, is_kept=False)
        elif traits.kind is Kind.LOADER:
            holder = self._open(value, way, traits)
            holder.is_in_data = True
            holder.is_indivisible = False
            holder.only = _LOADER_PARTS
            # A loader with a state keeps that of its parts.
            for part in map(traits.attributes.of(value).get, _LOADER_PARTS if traits.has_state else ()):
                if self._known.traits_of(part).has_state:
                    self._claim(part, None, 0)
        elif traits.kind is Kind.OBJECT and traits.can_open:
            is_direct = parent.is_own or isinstance(parent, holders.ModuleHolder)
            if traits.is_own or traits.is_data or is_direct or parent.is_in_data:
                self._open(value, way, traits)

    def _open(self, value: object, way: _Way, traits: Traits, kind: Any = holders.ObjectHolder) -> Any:
        holder = kind(way.label, way.path, value, traits)
        self._inherit(holder, way.parent)
        holder.files = traits.files
        holder.is_in_data |= traits.is_data or (traits.has("__iter__") and traits.has("__next__"))
        holder.is_indivisible = not (traits.is_own or holder.is_in_data or traits.kind is Kind.MODULE)
        holder.saves_itself = any(one is value for one in self._scope.saving)
        holder.skipped = set(self._scope.trusted_attributes.get(id(value), ()))
        if traits.has("set_epoch") and (traits.has("__iter__") or traits.is_data):
            # The run sets it.
            holder.skipped.add("epoch")
        self._seen[id(value)] = value
        self._known.add(way.label, value, is_settled=True, may_hold=True)
        self._objects_left -= traits.kind is not Kind.MODULE
        entries = self._by_id[id(value)] = Entries(holder)
        self._add(entries, way.depth)
        return holder

    @staticmethod
    def _inherit(holder: Holder, parent: Holder) -> None:
        holder.is_in_data = parent.is_in_data
        holder.is_in_model = parent.is_in_model
        holder.title = parent.title
        holder.files = holder.files or parent.files

    def _open_module(self, module: object, way: _Way, traits: Traits, is_kept: bool) -> None:
        # A module's children are as deep as itself.
        holder = self._open(module, way._replace(depth=min(way.depth, 1)), traits, holders.ModuleHolder)
        holder.is_kept = is_kept
        holder.is_in_model |= is_kept
        holder.skipped |= variables.MODULE_ATTRIBUTES.union(*map(variables.members_of, traits.ours))
        holder.skipped.update(libraries.derived_attributes(module))
        # `DenseParameters` turns parameters into attributes, and pulls them for each step.
        for layer in traits.attributes.of(module).get("_cluster_layers", ()):
            holder.skipped.update(layer.numbers)
        if variables.derives(traits.of, DistributedDataParallel):
            holder.only = ("module",)
        elif not is_kept:
            holder.skipped.discard("training")
        if not is_kept or libraries.is_metric(module):
            holder.title = holder.title or way.path
        bases = (base for base in traits.bases if variables.package_of(base) not in ("torch", "evershard"))
        holder.saves_itself |= is_kept and any(
            name in variables.members_of(b) for b in bases for name in _SAVING_METHODS
        )

    def _add_kept_module(self, module: Any, root: _Way) -> None:
        """Its parameters and buffers are kept, unlike its attributes."""
        waiting = [(module, root)]
        for part, way in waiting:
            if id(part) in self._by_id or part is None:
                continue
            traits = self._known.traits_of(part)
            attributes = traits.attributes.of(part)
            found = (attributes.get(name) for name in variables.MODULE_PARTS)
            parameters, buffers, children = (dict(some) if isinstance(some, dict) else {} for some in found)
            unsaved = variables.unsaved_buffers(attributes)
            for name, tensor in {**parameters, **buffers}.items():
                if tensor is not None and name not in unsaved:
                    self._claim(tensor, f"{way.label}.{name}", 0)
                    if type(tensor) in PLAIN_TENSORS and tensor.layout == torch.strided and tensor.numel():
                        self._known.memory.setdefault(tensor.data_ptr(), f"{way.label}.{name}")
            if traits.kind is Kind.MODULE and id(part) not in self._seen:
                self._open_module(part, way, traits, is_kept=True)
            else:
                self._seen[id(part)] = part
                self._known.add(way.label, part, is_settled=True)
            for name, child in children.items():
                waiting.append((child, way.inside(f"[{name}]" if name.isdigit() else f".{name}")))

    def _claim(self, value: Any, label: str | None, depth: int, is_replayed: bool = False) -> None:
        """Notes a kept object, whose state is taken to cover its parts. A restart replays what an iterator reads."""
        traits = self._known.traits_of(value)
        kind = traits.kind
        if kind in (Kind.SCALAR, Kind.TEXT) or (depth and (kind is Kind.CODE or type(value) is nn.Parameter)):
            return
        is_plain = kind in (Kind.OBJECT, Kind.LOADER, Kind.MODULE) and not (traits.has_state and kind is Kind.OBJECT)
        if label is not None:
            self._known.add(label, value, is_settled=kind is not Kind.CONTAINER, may_hold=kind is Kind.GENERATOR)
        if id(value) in self._seen or (is_plain and depth and not is_replayed and kind is not Kind.MODULE):
            return
        self._seen[id(value)] = value
        if depth < _CLAIM_DEPTH_MAX:
            is_replayed |= kind is Kind.ITERATOR or type(value) is KeptIterator
            for part in _claimed_parts(value, traits):
                self._claim(part, None, depth + 1, is_replayed)

    def _enter_code(self, code: Any, way: _Way) -> None:
        """A function, class or module has no state of its own, but may lead to some."""
        script = self._known.script
        self._seen[id(code)] = code
        if type(code) is FunctionType:
            self._functions.append((code, way))
        if type(code) is MethodType:
            self._visit(code.__self__, way.inside(".__self__"))
        elif type(code) is functools.partial:
            for name, part in {"func": code.func, "args": code.args, "keywords": code.keywords}.items():
                self._visit(part, way.inside(f".{name}"))
        elif type(code) is FunctionType and script.has_module(code.__globals__):
            # Several functions may share a cell. One that is also a variable of a running function has two slots.
            if cells := {name: cell for name, cell in variables.cells_of(code).items() if id(cell) not in self._seen}:
                self._seen.update({id(cell): cell for cell in cells.values()})
                self._add_holder(holders.ClosureHolder(way.label, cells), way, [variables.file_of(code)])
            self._enter_globals(code.__globals__, way)
        elif type(code) is ModuleType and script.has_module(vars(code)):
            self._enter_globals(vars(code), way)
        elif isinstance(code, type) and script.has_class(code) and not variables.derives(code, enum.Enum):
            traits = self._known.traits_of_class(code)
            members = variables.without_dunders(variables.members_of(code)).values()
            if any(self._known.traits_of(member).kind not in (Kind.CODE, Kind.OBJECT) for member in members):
                self._add_holder(holders.ClassHolder(traits.name, way.path, code), way, traits.files)
            for name, member in list(variables.members_of(code).items()):
                if type(member) is FunctionType:
                    self._functions.append((member, way._replace(label=traits.name).inside(f".{name}")))
            if type(module := sys.modules.get(variables.module_name_of(code))) is ModuleType:
                self._enter_globals(vars(module), way)

    def _enter_function(self, function: FunctionType, way: _Way) -> None:
        """What it wraps, its attributes and default arguments, and the modules that it imports."""
        script = self._known.script
        cells = variables.contents_of(variables.cells_of(function))
        inner = [one for one in (vars(function).get("__wrapped__"), *cells.values()) if type(one) is FunctionType]
        for at, one in enumerate(inner):
            self._visit(one, way._replace(label=f"{way.label}.__wrapped__{at}", depth=way.depth + 1))
        own = [one for one in (function, *inner) if script.has_module(one.__globals__)]
        # Only a function that names itself can give itself an attribute.
        is_named = any(function.__qualname__.rpartition(">.")[2] in variables.names_in(one) for one in own)
        if own and id(function) not in self._by_id and (is_named or variables.without_dunders(vars(function))):
            holder = self._open(function, way._replace(label=f"{way.label}.__dict__"), self._known.traits_of(function))
            holder.files = [variables.file_of(own[0])]
            holder.is_indivisible = False
        if function not in own:
            return
        given = variables.defaults_of(function).items()
        if defaults := {name: CellType(value) for name, value in given if self._is_new_state(value)}:
            holder = holders.ClosureHolder(f"{way.label}.__defaults__", defaults)
            self._add_holder(holder, way, [variables.file_of(function)])
        for module in map(sys.modules.get, variables.names_in(function)):
            if type(module) is ModuleType and script.has_module(vars(module)):
                self._enter_globals(vars(module), way)

    def _is_new_state(self, value: object) -> bool:
        traits = self._known.traits_of(value)
        may_change = traits.is_own or (traits.kind in OWNED and traits.container not in (tuple, frozenset))
        return may_change and id(value) not in self._seen

    def _enter_globals(self, names: dict[str, Any], way: _Way) -> None:
        module = str(names.get("__name__"))
        if id(names) not in self._seen and not (self._is_late and holders.module_label(module) in self._by_label):
            self._objects_left -= 1
            self._add(Entries(holders.GlobalsHolder(module.rpartition(".")[2], names)), way.depth)

    def _add_holder(self, holder: Holder, way: _Way, files: Sequence[str]) -> None:
        holder.files = files
        self._inherit(holder, way.parent)
        self._objects_left -= 1
        self._add(Entries(holder), way.depth)


def tensors_in(container: Any, depth: int = 0) -> list[object] | None:
    """With the arrays, in order. None if the container is large."""
    kind = type(container)
    if kind in PLAIN_TENSORS or kind is np.ndarray:
        return [container]
    if kind not in (list, tuple, dict, collections.OrderedDict) or depth > _CLAIM_DEPTH_MAX:
        return []
    if len(container) > _TENSORS_MAX >> 4 * depth:
        return None if not depth else []
    items = container.values() if isinstance(container, dict) else container
    return [found for item in items if type(item) not in SCALARS for found in tensors_in(item, depth + 1) or ()]


def ids_of(items: list[object]) -> np.ndarray:
    return np.frombuffer(memory.addresses_in(tuple(items)), np.int64)


def _alias_of(key: str) -> str | None:
    return None if sealing.is_name(key) else "#x" + hashlib.blake2b(ascii(key).encode(), digest_size=6).hexdigest()


def _claimed_parts(value: Any, traits: Traits) -> Iterable[object]:
    if traits.kind is Kind.CONTAINER:
        view = dict.values(value) if traits.container is dict else traits.container.__iter__(value)
        return list(view) if traits.container.__len__(value) <= ENTRIES_MAX else ()
    if traits.kind is Kind.ITERATOR and not traits.attributes.exist:
        is_generator = hasattr(traits.of, "send")
        return (variables.position_of(value) or {}).values() if is_generator else variables.parts_of_iterator(value)
    if type(value) is KeptIterator:
        return [value.source]
    if variables.derives(traits.of, torch.optim.Optimizer):
        return [part for part in traits.attributes.of(value).values() if issubclass(type(part), list)]
    is_opened = traits.kind in (Kind.OBJECT, Kind.STATEFUL, Kind.ITERATOR, Kind.LOADER)
    return traits.attributes.of(value).values() if is_opened else ()
