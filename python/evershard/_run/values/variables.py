"""Reads a script's variables and the attributes of its objects, without running any of its code.

So nothing here uses ``getattr`` or ``isinstance`` on the script's objects: both can reach a property or a proxy.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from types import FrameType, FunctionType, GeneratorType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any, NamedTuple

import torch
from torch import nn

from evershard._torch.compat import memory, private

_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
_PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(__file__))) + os.sep
#: These are libraries even if they are installed from a checkout.
_LIBRARIES = frozenset({"torch", "accelerate", "transformers", "trl", "lightning", "pytorch_lightning"})
#: What every module has.
MODULE_ATTRIBUTES = frozenset({*vars(nn.Module()), *private.NOT_COMPILED})
#: At most about this many elements of a tensor are read.
_ELEMENTS_MAX = 256

bases_of = vars(type)["__mro__"].__get__
members_of = vars(type)["__dict__"].__get__
_is_base_of: Callable[[object, type], bool] = vars(type)["__subclasscheck__"]
_module_name_of = vars(type)["__module__"].__get__


class Variable(NamedTuple):
    #: The function or module that has it.
    scope: str
    name: str
    value: object


class Script:
    """Tells the script's code from that of libraries. With `is_caller`, the script has called this package itself."""

    def __init__(self, is_caller: bool):
        main = getattr(sys.modules.get("__main__"), "__spec__", None)
        #: These count as the script's even if they are installed.
        self._packages = {"__main__", *([main.name.partition(".")[0]] if main else [])}
        for frame in _frames(sys._getframe()) if is_caller else ():
            if not frame.f_code.co_filename.startswith((_PACKAGE, _STANDARD_LIBRARY + "contextlib")):
                self._packages.add(str(frame.f_globals.get("__name__")).partition(".")[0])
                break

    def has_class(self, kind: type) -> bool:
        name = _module_name_of(kind)
        module = sys.modules.get(name) if type(name) is str else None
        return self.has_module(vars(module)) if type(module) is ModuleType else module is None

    def has_module(self, variables: Mapping[str, object]) -> bool:
        name = str(variables.get("__name__"))
        path = variables.get("__file__")
        return self._has_code(name, path) if type(path) is str else name == "__main__"

    def variables(self, thread: int) -> list[Variable]:
        """Those of the script's functions that this thread is running, innermost first, and then their globals."""
        found: list[Variable] = []
        modules: dict[int, dict[str, Any]] = {}
        for frame in _frames(sys._current_frames().get(thread)):
            code = frame.f_code
            if not self._has_code(str(frame.f_globals.get("__name__")), code.co_filename):
                continue
            modules[id(frame.f_globals)] = frame.f_globals
            # A generator on the stack is a wrapper of the run's batches, such as a prefetcher.
            if code.co_flags & inspect.CO_OPTIMIZED and not code.co_flags & inspect.CO_GENERATOR:
                scope = f"{code.co_filename}:{code.co_firstlineno}"
                found += [Variable(scope, name, value) for name, value in _locals_of(frame).items()]
        for one in modules.values():
            scope = str(one.get("__name__"))
            found += [Variable(scope, name, value) for name, value in without_dunders(one).items()]
        return found

    def _has_code(self, module: str, path: str) -> bool:
        package = module.partition(".")[0]
        if package in _LIBRARIES or path.startswith((_PACKAGE, "<frozen")):
            return False
        if "site-packages" in path or "dist-packages" in path:
            return package in self._packages
        return not path.startswith(_STANDARD_LIBRARY)


def derives(kind: type, classes: type | tuple[type, ...]) -> bool:
    """Unlike ``issubclass``, it asks no metaclass, which might hash or compare the script's class."""
    if type(classes) is not tuple:
        return _is_base_of(classes, kind)
    return any(_is_base_of(one, kind) for one in classes)


def package_of(kind: type) -> str:
    return str(_module_name_of(kind)).partition(".")[0]


def definer_of(kind: type, name: str) -> type | None:
    """The class from which this one has a method or other member."""
    return next((base for base in bases_of(kind) if name in members_of(base)), None)


def without_dunders(members: Mapping[str, object]) -> dict[str, object]:
    return {name: one for name, one in list(members.items()) if type(name) is str and not name.startswith("__")}


class Attributes:
    """Reads what the instances of one class have in their ``__dict__`` and their slots."""

    def __init__(self, kind: type):
        definer = definer_of(kind, "__dict__")
        found = None if definer is None else members_of(definer)["__dict__"]
        self._dict: Any = found if type(found) in (GetSetDescriptorType, MemberDescriptorType) else None
        slotted = [members_of(base) for base in bases_of(kind) if "__slots__" in members_of(base)]
        self._slots = [pair for members in slotted for pair in members.items() if type(pair[1]) is MemberDescriptorType]

    def of(self, value: object) -> dict[str, Any]:
        found = {} if self._dict is None else dict.copy(self._dict.__get__(value))
        for name, slot in self._slots:
            with contextlib.suppress(AttributeError):
                found[name] = slot.__get__(value)
        return found


class ModuleParts(NamedTuple):
    children: dict[str, nn.Module | None]
    #: Its parameters, and the buffers that its ``state_dict()`` has.
    saved: list[torch.Tensor | None]
    unsaved_buffers: dict[str, torch.Tensor | None]


def parts_of_module(attributes: dict[str, Any]) -> ModuleParts:
    """The wrappers of TorchScript are no dicts, and count as empty."""
    children, parameters, buffers = (_plain(attributes.get(name)) for name in ("_modules", "_parameters", "_buffers"))
    unsaved = {name: buffers.pop(name, None) for name in attributes.get("_non_persistent_buffers_set", ())}
    return ModuleParts(children, [*parameters.values(), *buffers.values()], unsaved)


def position_of(generator: GeneratorType[Any, Any, Any]) -> tuple[int, dict[str, object]] | None:
    """Where a suspended generator is, and its variables. None while it runs."""
    frame = generator.gi_frame
    if generator.gi_running:
        return None
    return (-2, {}) if frame is None else (frame.f_lasti, _locals_of(frame))


def closure_of(function: FunctionType) -> dict[str, object]:
    """The variables that it shares with the functions around it."""
    found = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or ()):
        with contextlib.suppress(ValueError):
            found[name] = cell.cell_contents
    return without_dunders(found)


def describe_tensor(tensor: torch.Tensor) -> tuple[object, bool]:
    """Something that differs if the tensor has changed, and whether autograd has computed it.

    Only a tensor in host memory is read. Its contents also show a change through ``.data``, which has no version.
    """
    if type(tensor) is not torch.Tensor and type(tensor) is not nn.Parameter:
        return id(tensor), False
    with torch._C.DisableTorchFunction(), private.no_dispatch():
        version = 0 if tensor.is_inference() else private.version_of(tensor)
        is_result = tensor.requires_grad and not tensor.is_leaf
        is_plain = tensor.is_cpu and tensor.layout == torch.strided
        if not is_plain or tensor.is_nested or tensor.is_quantized or not tensor.is_contiguous():
            return (id(tensor), version), is_result
        size = tensor.numel()
        item_size = tensor.element_size()
        data = memory.sample(tensor.data_ptr(), [size], [item_size], item_size, _ELEMENTS_MAX)
        return (size, hash(data), version if size >= _ELEMENTS_MAX else 0), is_result


def _plain(entries: Any) -> dict[str, Any]:
    return dict(dict.items(entries)) if issubclass(type(entries), dict) else {}


def _frames(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _locals_of(frame: FrameType) -> dict[str, object]:
    if sys.version_info >= (3, 13):
        return dict(frame.f_locals)
    # Here ``f_locals`` fills the dict that ``locals()`` returns. So it would change one that the function has saved.
    if "locals" in frame.f_code.co_names:
        return {}
    shared = frame.f_locals
    found = dict(shared)
    # That dict would also keep the values alive, and the end of a loop's iterator commits a ``break``.
    for name in (*frame.f_code.co_varnames, *frame.f_code.co_cellvars, *frame.f_code.co_freevars):
        shared.pop(name, None)
    return found
