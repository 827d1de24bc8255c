"""Decides, before a model's call, whether PyTorch will record all of its writes.

A collective, a custom kernel or a write to a storage leaves a tensor's version as it is. Python code gets to one only
through a global name, its arguments, its closure, or an attribute that it names. This module follows all of those from
``forward``. It accepts PyTorch's operations and layers, plain data, and Python code that reaches nothing else.
"""

from __future__ import annotations

import builtins
import collections
import dis
import functools
import re
import types
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import nn

from evershard._torch.compat import private

#: Limits the cost for each call. A batch may refer to its whole dataset.
_VALUES_MAX = 1 << 12
_TORCHREC = ("torchrec.sparse.jagged_tensor.", "torchrec.modules.embedding_modules.")
#: Packages that never write to the program's ids, and whose objects are not searched.
_OPAQUE = ("evershard.", "torch.distributed.fsdp.", "torch.distributed.tensor.", *_TORCHREC)
_OPERATIONS = ("torch.nn.modules.", "torch.nn.functional.", "torch.functional.", *private.TENSOR_METHODS)
_NATIVE_OPERATIONS = ("math", "torch", *private.NATIVE_OPERATIONS)
_BUILTINS = (
    *(abs, all, any, bool, callable, dict, divmod, enumerate, filter, float, frozenset, hasattr, int, isinstance, iter),
    *(len, list, map, max, min, next, pow, print, range, reversed, round, set, slice, sorted, str, sum, super, tuple),
    zip,
)
_HARMLESS = set(
    map(id, (*_BUILTINS, torch.Tensor, torch.Size, torch.device, torch.is_tensor, torch.no_grad, torch.autocast))
)
_FIELD = type(vars(collections.namedtuple("Pair", "first"))["first"])
_ATOMS = {type(None), type(...), bool, int, float, str, bytes, range, slice, torch.device, torch.dtype, _FIELD}
_CONTAINERS = (tuple, list, set, frozenset, dict, collections.OrderedDict)
_NATIVE_BASES = {*_ATOMS, *_CONTAINERS, *torch.Tensor.__mro__[1:], torch.Size}
#: Attributes that give a tensor's memory another version or none, run hooks, or lead to attributes without their names.
_ESCAPES = {"data", "set_", "numpy", "backward", "data_ptr", "storage", "untyped_storage", "__globals__"} | {
    name for name in (*dir(torch), *dir(torch.Tensor), *dir(nn.Module)) if name[0] == "_" or "unsafe" in name
}
#: Special methods that a call of a model does not run, or that only compare and print.
_UNUSED = re.compile(
    r"__(init|new|post_init|init_subclass|class_getitem|annotate\w*|getnewargs|[gs]etstate|reduce\w*|copy|deepcopy"
    r"|replace|repr|str|eq|hash|dict|weakref)__"
)


class _Unknown(Exception):
    """The call may reach code that is not known to be harmless."""


def tensors_of(module: nn.Module, arguments: tuple) -> list[torch.Tensor] | None:
    """The tensors that the call can reach, except for those that need a gradient.

    Each write of the call to their memory changes one of their versions. None if that is not certain.
    """
    try:
        return _Search().run([module, arguments, *private.ambient_code()])
    except Exception:
        # Also for an object that cannot be inspected, which must cost only the shared read.
        return None


class _Search:
    def __init__(self) -> None:
        self._tensors: list[torch.Tensor] = []
        #: The attributes that the code names, and the attributes of the objects and classes that it can reach.
        self._names, self._spaces = {"forward"}, list[Mapping[str, Any]]()
        self._kinds: set[type] = set()

    def run(self, values: list[Any]) -> list[torch.Tensor]:
        seen: dict[int, Any] = {}
        while values:
            for value in values:
                if type(value) not in _ATOMS and id(value) not in seen:
                    seen[id(value)] = value
                    values += self._reached_from(value)
                    if len(values) > _VALUES_MAX:
                        raise _Unknown
            named = (space[name] for space in self._spaces for name in space.keys() & self._names)
            values = [one for one in named if type(one) not in _ATOMS and id(one) not in seen]
        return self._tensors

    def _reached_from(self, value: Any) -> Iterable[Any]:
        kind = type(value)
        if id(value) in _HARMLESS:
            return ()
        if kind is types.FunctionType:
            return self._reached_from_function(value)
        if kind is types.BuiltinFunctionType:
            _require(value.__module__ in _NATIVE_OPERATIONS and value.__name__ not in _ESCAPES)
            return ()
        if kind is types.MethodDescriptorType:
            _require(value.__objclass__ in torch.Tensor.__mro__ and value.__name__ not in _ESCAPES)
            return ()
        if kind is types.MethodType:
            return () if _is_in(type(value.__self__).__module__, _OPAQUE) else (value.__func__, value.__self__)
        if kind is property:
            return value.fget, value.fset
        if kind in (staticmethod, classmethod):
            return (value.__func__,)
        if issubclass(kind, type):
            _require(issubclass(value, Exception) or _is_in(value.__module__, _OPERATIONS))
            return ()
        if issubclass(kind, nn.Module) or not _is_in(kind.__module__, _OPAQUE):
            return self._reached_from_object(value)
        return ()

    def _reached_from_function(self, function: types.FunctionType) -> list[Any]:
        origin, code = function.__globals__.get("__name__"), function.__code__
        if _is_in(origin, (*_OPAQUE, *_OPERATIONS)):
            return []
        _require(not _is_in(origin, ("torch.",)))
        paths, names = _names_in(code)
        _require(names.isdisjoint(_ESCAPES))
        self._names |= names
        self._spaces.append(vars(function))
        reached = [function.__defaults__, function.__kwdefaults__, *(_resolve(function, path) for path in paths)]
        # The cell of `super()` has the class of an object that was reached.
        cells = zip(code.co_freevars, function.__closure__ or ())
        return reached + [cell.cell_contents for name, cell in cells if name != "__class__"]

    def _reached_from_object(self, value: Any) -> list[Any]:
        kind, reached = type(value), []
        if kind not in self._kinds:
            self._kinds.add(kind)
            for base in kind.__mro__:
                if base not in _NATIVE_BASES and not _is_in(base.__module__, _OPAQUE):
                    self._spaces.append(vars(base))
                    reached += _special_methods(base)
                if base is not nn.Module and _is_in(base.__module__, _OPERATIONS):
                    # A layer calls its private methods, which a subclass may replace.
                    self._names.update(name for name in vars(base) if name[0] == "_" != name[1])
        if kind.__dictoffset__:
            self._spaces.append(vars(value))
        if issubclass(kind, nn.Module):
            self._spaces.append(private.parameters_of(value))
            reached += private.used_by_call(value)
        elif issubclass(kind, torch.Tensor):
            _require(kind in (torch.Tensor, nn.Parameter) and not value.is_inference())
            if not value.requires_grad:
                self._tensors.append(value)
        elif issubclass(kind, _CONTAINERS):
            # A subclass's own methods must not run.
            native: Any = next(one for one in _CONTAINERS if issubclass(kind, one))
            _require(native.__len__(value) <= _VALUES_MAX)
            reached += [*native.__iter__(value), *(native.values(value) if native is dict else ())]
        return reached


def _require(is_known: bool) -> None:
    if not is_known:
        raise _Unknown


def _is_in(module: str | None, packages: tuple[str, ...]) -> bool:
    return f"{module}.".startswith(packages)


def _special_methods(kind: type) -> list[Any]:
    """Those that operators, calls and loops run without naming them. Any native class has an unknown one."""
    if kind in (torch.Tensor, nn.Parameter) or _is_in(kind.__module__, _OPERATIONS):
        return [vars(kind).get("__call__")]
    _require(not _is_in(kind.__module__, ("torch.", "builtins.")))
    special = (one for name, one in vars(kind).items() if name.startswith("__") and not _UNUSED.fullmatch(name))
    return [one for one in special if hasattr(type(one), "__get__") or callable(one)]


@functools.lru_cache(1024)
def _names_in(code: types.CodeType) -> tuple[list[list[str]], set[str]]:
    """The global names of a function and those within it, each with the attributes that follow, and all attributes."""
    paths: list[list[str]] = []
    names, path = set(), []
    for instruction in dis.get_instructions(code):
        operation, name = instruction.opname, instruction.argval
        if operation in ("IMPORT_NAME", "LOAD_BUILD_CLASS", "MATCH_CLASS"):
            # These get values in other ways.
            names.add("__globals__")
        elif operation == "LOAD_GLOBAL":
            paths.append(path := [name])
        elif "_ATTR" in operation or operation == "LOAD_METHOD":
            names.add(name)
            path.append(name)
        elif operation != "EXTENDED_ARG":
            path = []
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType):
            inner_paths, inner_names = _names_in(inner)
            paths, names = paths + inner_paths, names | inner_names
    return paths, names


def _resolve(function: types.FunctionType, path: list[str]) -> Any:
    """The first value along a path such as ``torch.nn.functional.relu`` that is not a Python module."""
    value, space = None, function.__globals__ if path[0] in function.__globals__ else vars(builtins)
    for name in path:
        _require(name in space)
        value = space[name]
        if type(value) is not types.ModuleType:
            break
        space = vars(value)
    return value
