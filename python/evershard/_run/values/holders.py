"""The things that have names with values: frames, modules, classes, closures, objects and small dicts."""

from __future__ import annotations

import collections
from collections.abc import Callable, Collection, Mapping, Sequence
from types import CellType
from typing import Any

from evershard._run.values.kinds import Traits, reference_to
from evershard._torch.compat import variables

_DICTS = (dict, collections.defaultdict, collections.Counter)


class Holder:
    """`label` identifies it in a stored state, and `path` is the script's expression for it, if it needs one."""

    #: Whether its names are variables, which raise if they are read before they are assigned.
    has_variables = False

    def __init__(self, label: str = "", path: str = ""):
        self.label = label
        self.path = path
        #: The scopes of its names for syntax.py, and the files that may assign them besides those on the stack.
        self.scopes: Sequence[str] = ("",)
        self.files: Sequence[str] = ()
        #: The names that are not followed, and if it has any, the only ones that are.
        self.skipped: Collection[str] = ()
        self.only: Collection[str] = ()
        #: What a message calls its values instead of their own names.
        self.title: str | None = None
        #: Whether it is a loader or a part of one, and whether it is a module of the model or inside one.
        self.is_in_data = False
        self.is_in_model = False
        self.is_own = True
        #: Whether it saves what it needs by itself, so that a value which cannot be stored is no loss.
        self.saves_itself = False
        #: Whether its values are kept all or not at all, because only their library knows what belongs together.
        self.is_indivisible = False
        self.traits: Traits | None = None

    def read(self) -> Mapping[str, Any] | None:
        """None if it no longer exists."""
        raise NotImplementedError

    def write(self, name: str, value: object, is_buffer: bool = False) -> bool:
        """Returns whether it has a place for that name."""
        raise NotImplementedError

    def delete(self, name: str) -> None:
        """Only an attribute can be deleted."""

    def is_buffer(self, name: str) -> bool:
        return False

    def step_to(self, name: str) -> str:
        """What leads from its path to this name."""
        return f".{name}" if self.path else name


class FrameHolder(Holder):
    """A function of the script. Each look sets `call`, and clears it afterwards."""

    has_variables = True
    call: variables.Call | None = None

    def read(self) -> Mapping[str, Any] | None:
        return None if self.call is None else variables.locals_of(self.call.frame)

    def write(self, name: str, value: object, is_buffer: bool = False) -> bool:
        return self.call is not None and variables.set_local(self.call.frame, name, value)


class DictHolder(Holder):
    """A small dict with text as its keys, such as a configuration. Only its changed entries are stored."""

    def __init__(self, label: str, path: str, find: Callable[[], Any]):
        super().__init__(label, path)
        self.find = find

    def read(self) -> Mapping[str, Any] | None:
        found = self.find()
        return None if found is None else entries_of(found)

    def write(self, name: str, value: object, is_buffer: bool = False) -> bool:
        if (found := self.find()) is not None:
            found[name] = value
        return found is not None

    def step_to(self, name: str) -> str:
        return super().step_to(name) if self.has_variables else f"[{name!r}]"


def module_label(name: str) -> str:
    return "<module model>" if name == "model" else name  # The run's model has the label "model".


class GlobalsHolder(DictHolder):
    has_variables = True

    def __init__(self, path: str, names: dict[str, Any]):
        super().__init__(module_label(str(names.get("__name__"))), path, lambda: names)
        self.files = [file] if type(file := names.get("__file__")) is str else []


class ClosureHolder(Holder):
    """The script's names for its values are those of the variables."""

    def __init__(self, label: str, cells: Mapping[str, CellType]):
        super().__init__(label)
        self._cells = cells

    def read(self) -> Mapping[str, Any] | None:
        return variables.contents_of(self._cells)

    def write(self, name: str, value: object, is_buffer: bool = False) -> bool:
        if name in self._cells:
            self._cells[name].cell_contents = value
        return name in self._cells


class ClassHolder(Holder):
    def __init__(self, label: str, path: str, kind: type):
        super().__init__(label, path)
        self._kind = kind

    def read(self) -> Mapping[str, Any] | None:
        return dict(variables.members_of(self._kind))

    def write(self, name: str, value: object, is_buffer: bool = False) -> bool:
        type.__setattr__(self._kind, name, value)
        return True


class ObjectHolder(Holder):
    """It does not keep an object alive that has weak references."""

    def __init__(self, label: str, path: str, owner: object, traits: Traits):
        super().__init__(label, path)
        self.traits = traits
        self.is_own = traits.is_own
        self.scopes = ["", *(variables.qualified_name_of(base).rpartition(".")[2] for base in traits.bases)]
        self._attributes = traits.attributes
        self.owner: Callable[[], Any] = reference_to(owner)

    def read(self) -> Mapping[str, Any] | None:
        owner = self.owner()
        return None if owner is None else self._attributes.of(owner)

    def write(self, name: str, value: object, is_buffer: bool = False) -> bool:
        if (owner := self.owner()) is not None:
            self._attributes.set(owner, name, value)
        return owner is not None

    def delete(self, name: str) -> None:
        self._attributes.delete(self.owner(), name)


class ModuleHolder(ObjectHolder):
    """Of a module that the run keeps, it has only what ``state_dict()`` lacks."""

    is_kept = False

    def read(self) -> Mapping[str, Any] | None:
        if (owner := self.owner()) is None:
            return None
        found = self._attributes.of(owner)
        if self.is_kept:
            for name in variables.unsaved_buffers(found):
                found[name] = dict.get(found[variables.MODULE_PARTS[1]], name)
            return found
        for part in map(found.get, variables.MODULE_PARTS):
            # The wrappers of TorchScript are no dicts.
            if type(part) is dict or type(part) is collections.OrderedDict:
                found.update(part)
        return found

    def write(self, name: str, value: object, is_buffer: bool = False) -> bool:
        if (owner := self.owner()) is None:
            return False
        parts = map(self._attributes.of(owner).get, variables.MODULE_PARTS)
        if (part := next((part for part in parts if isinstance(part, dict) and name in part), None)) is not None:
            part[name] = value
        elif is_buffer:
            owner.register_buffer(name, value, persistent=not self.is_kept)
        else:
            self._attributes.set(owner, name, value)
        return True

    def delete(self, name: str) -> None:
        delattr(self.owner(), name)

    def is_buffer(self, name: str) -> bool:
        buffers = self._attributes.of(self.owner()).get(variables.MODULE_PARTS[1])
        return isinstance(buffers, dict) and name in buffers

    def step_to(self, name: str) -> str:
        return f"[{name}]" if name.isdigit() else f".{name}"


def entries_of(mapping: Any) -> dict[str, Any]:
    """A copy, in the order of its iteration."""
    if type(mapping) in _DICTS:
        return dict.copy(mapping)
    return dict((collections.OrderedDict if type(mapping) is collections.OrderedDict else dict).items(mapping))
