"""Reads and writes a script's variables and the attributes of its objects, without running any of its code.

So nothing here uses ``getattr`` or ``isinstance`` on the script's objects: both can reach a property or a proxy.
"""

from __future__ import annotations

import contextlib
import ctypes
import dis
import functools
import gc
import inspect
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from types import (
    CellType,
    CodeType,
    FrameType,
    FunctionType,
    GeneratorType,
    GetSetDescriptorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any, NamedTuple

import torch
from torch import nn

from evershard._torch.compat import private

_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
_PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(__file__))) + os.sep
#: These are libraries even if they are installed from a checkout.
_LIBRARIES = frozenset({"torch", "accelerate", "transformers", "trl", "lightning", "pytorch_lightning"})
#: What every module has.
MODULE_ATTRIBUTES = frozenset({*vars(nn.Module()), *private.NOT_COMPILED})
#: The dicts in which a module has its parameters, buffers and children.
MODULE_PARTS = ("_parameters", "_buffers", "_modules")

bases_of = vars(type)["__mro__"].__get__
members_of = vars(type)["__dict__"].__get__
_is_base_of: Callable[[object, type], bool] = vars(type)["__subclasscheck__"]
module_name_of = vars(type)["__module__"].__get__
qualified_name_of = vars(type)["__qualname__"].__get__
without_overrides = torch._C.DisableTorchFunction


class Variable(NamedTuple):
    #: The function or module that has it.
    scope: str
    name: str
    value: object


class Call(NamedTuple):
    """A running function of the script, or the code of one of its modules. Nothing may keep it."""

    frame: FrameType
    function: str
    file: str
    line: int
    #: Tells apart the places where any function of the script can be.
    site: tuple[int, int]
    globals: dict[str, Any]
    has_locals: bool

    @property
    def code(self) -> CodeType:
        return self.frame.f_code

    @property
    def names(self) -> tuple[str, ...]:
        return self.code.co_varnames


class Script:
    """Tells the script's code from that of libraries. With `is_caller`, the script has called this package itself."""

    def __init__(self, is_caller: bool):
        main = getattr(sys.modules.get("__main__"), "__spec__", None)
        #: These count as the script's even if they are installed.
        self._packages = {"__main__", *([main.name.partition(".")[0]] if main else [])}
        #: By the id of a code object: that object, and whether it is the script's.
        self._codes: dict[int, tuple[object, bool]] = {}
        for frame in _frames(sys._getframe()) if is_caller else ():
            if not frame.f_code.co_filename.startswith((_PACKAGE, _STANDARD_LIBRARY + "contextlib")):
                self._packages.add(str(frame.f_globals.get("__name__")).partition(".")[0])
                break

    def has_class(self, kind: type) -> bool:
        name = module_name_of(kind)
        # Under a profiler, that module is not the script.
        module = sys.modules.get(name) if type(name) is str and name != "__main__" else None
        return self.has_module(vars(module)) if type(module) is ModuleType else module is None

    def has_module(self, variables: Mapping[str, object]) -> bool:
        name = str(variables.get("__name__"))
        path = variables.get("__file__")
        return self._has_code(name, path) if type(path) is str else name == "__main__"

    def has_file(self, path: str) -> bool:
        """For a file that defines a class or function, and is not installed."""
        return self._has_code("", path)

    def calls(self, thread: int) -> list[Call]:
        """Those that this thread is running, innermost first."""
        found = []
        frame: FrameType | None = sys._getframe()
        if thread != threading.get_ident():
            frame = sys._current_frames().get(thread)
        while frame is not None:
            code = frame.f_code
            if (known := self._codes.get(id(code))) is None:
                known = (code, self._has_code(str(frame.f_globals.get("__name__")), code.co_filename))
                self._codes[id(code)] = known
            if known[1]:
                site = (id(code), frame.f_lasti)
                is_function = bool(code.co_flags & inspect.CO_OPTIMIZED)
                line = frame.f_lineno
                found.append(Call(frame, code.co_name, code.co_filename, line, site, frame.f_globals, is_function))
            frame = frame.f_back
        return found

    def variables(self, thread: int) -> list[Variable]:
        """Those of the script's functions that this thread is running, innermost first, and then their globals."""
        calls = self.calls(thread)
        # A generator on the stack is a wrapper of the run's batches, such as a prefetcher.
        plain = [call for call in calls if call.has_locals and not call.frame.f_code.co_flags & inspect.CO_GENERATOR]
        found = [Variable(call.function, *pair) for call in plain for pair in locals_of(call.frame).items()]
        for names in {id(call.globals): call.globals for call in calls}.values():
            found += [Variable(str(names.get("__name__")), *pair) for pair in without_dunders(names).items()]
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
    return str(module_name_of(kind)).partition(".")[0]


def definer_of(kind: type, name: str) -> type | None:
    """The class from which this one has a method or other member."""
    return next((base for base in bases_of(kind) if name in members_of(base)), None)


def without_dunders(members: Mapping[str, object]) -> dict[str, object]:
    return {name: one for name, one in list(members.items()) if type(name) is str and not name.startswith("__")}


class Attributes:
    """Reads what the instances of one class have in their ``__dict__`` and their slots."""

    def __init__(self, kind: type):
        # A lazy module loses its first base class when it gets its weights.
        definer = definer_of(nn.Module if _is_base_of(nn.Module, kind) else kind, "__dict__")
        found = None if definer is None else members_of(definer)["__dict__"]
        self._dict: Any = found if type(found) in (GetSetDescriptorType, MemberDescriptorType) else None
        slotted = [members_of(base) for base in bases_of(kind) if "__slots__" in members_of(base)]
        self._slots = [pair for members in slotted for pair in members.items() if type(pair[1]) is MemberDescriptorType]
        self.exist = self._dict is not None or bool(self._slots)

    def of(self, value: object) -> dict[str, Any]:
        found = {} if self._dict is None else dict.copy(self._dict.__get__(value))
        for name, slot in self._slots:
            with contextlib.suppress(AttributeError):
                found[name] = slot.__get__(value)
        return found

    def set(self, owner: object, name: str, value: object) -> None:
        if (slot := dict(self._slots).get(name)) is not None:
            slot.__set__(owner, value)
        elif self._dict is not None:
            self._dict.__get__(owner)[name] = value

    def delete(self, owner: object, name: str) -> None:
        if (slot := dict(self._slots).get(name)) is not None:
            slot.__delete__(owner)
        else:
            del self._dict.__get__(owner)[name]


def unsaved_buffers(attributes: Mapping[str, Any]) -> Any:
    """The names of a module's buffers that its ``state_dict()`` leaves out."""
    return attributes.get("_non_persistent_buffers_set", ())


def position_of(generator: GeneratorType[Any, Any, Any]) -> dict[str, object] | None:
    """The variables of a suspended generator. None if it runs, has ended, or belongs to this package."""
    frame = generator.gi_frame
    if generator.gi_running or frame is None or frame.f_code.co_filename.startswith(_PACKAGE):
        return None
    return {"": inspect.getgeneratorstate(generator), **locals_of(frame)}


def parts_of_iterator(iterator: object) -> list[object]:
    """What one of Python's own iterators, such as ``cycle``, refers to."""
    return gc.get_referents(iterator)


def cells_of(function: FunctionType) -> dict[str, CellType]:
    """The variables that it shares with the functions around it."""
    return dict(zip(function.__code__.co_freevars, function.__closure__ or ()))


def contents_of(cells: Mapping[str, CellType]) -> dict[str, object]:
    """Without the variables that are not assigned."""
    found = {}
    for name, cell in cells.items():
        with contextlib.suppress(ValueError):
            found[name] = cell.cell_contents
    return found


def defaults_of(function: FunctionType) -> dict[str, object]:
    names = function.__code__.co_varnames[: function.__code__.co_argcount]
    return dict(zip(reversed(names), reversed(function.__defaults__ or ())), **(function.__kwdefaults__ or {}))


def names_in(function: FunctionType) -> tuple[str, ...]:
    """The globals, attributes, imports and outer variables that it mentions."""
    return function.__code__.co_names + function.__code__.co_freevars


def version_of(tensor: torch.Tensor) -> int:
    return 0 if tensor.is_inference() else int(torch.Tensor._version.__get__(tensor))


def is_view_of_parameter(tensor: torch.Tensor) -> bool:
    return tensor.requires_grad and tensor._base is not None and tensor._base.is_leaf


def file_of(function: FunctionType) -> str:
    return function.__code__.co_filename


def names_used_by(kind: type) -> set[str]:
    """The attributes and globals that the methods of this very class mention."""
    methods = (member for member in members_of(kind).values() if type(member) is FunctionType)
    return {name for method in methods for name in method.__code__.co_names}


def function_of(called: Any) -> FunctionType | None:
    """The one that a call of this object runs."""
    called = called.func if type(called) is functools.partial else called
    called = called.__func__ if type(called) is MethodType else called
    if (definer := definer_of(type(called), "__call__")) is not None and type(called) is not FunctionType:
        called = members_of(definer)["__call__"]
    return called if type(called) is FunctionType else None


def count_hooks(model: nn.Module, script: Script) -> int:
    """The script's own, on the modules and their parameters."""
    found = [one for module in model.modules() for name, one in vars(module).items() if name.endswith("_hooks")]
    with without_overrides():
        found += [one._backward_hooks for one in model.parameters()]
        found += [one._post_accumulate_grad_hooks for one in model.parameters()]
    functions = (function_of(hook) for hooks in found if isinstance(hooks, dict) for hook in hooks.values())
    return sum(function is not None and script.has_module(function.__globals__) for function in functions)


def signal_handlers() -> set[tuple[str, tuple[str, int]]]:
    """The file of each installed one, with its name and line as syntax.py has them."""
    found = set()
    for number in signal.valid_signals():
        if (handler := function_of(signal.getsignal(number))) is not None and not file_of(handler).startswith(_PACKAGE):
            code = handler.__code__
            name = code.co_name + str(code.co_firstlineno) * (code.co_name == "<lambda>")
            found.add((code.co_filename, (name, code.co_firstlineno)))
    return found


def is_readable(frame: FrameType) -> bool:
    """Before Python 3.13, ``f_locals`` fills the dict that ``locals()`` returns, and so would change a saved one."""
    return sys.version_info >= (3, 13) or not _use_of_locals(frame.f_code).is_saved


def locals_of(frame: FrameType) -> dict[str, object]:
    if sys.version_info >= (3, 13):
        return dict(frame.f_locals.items())
    if not is_readable(frame):
        return {}
    shared = frame.f_locals
    found = dict(shared)
    _release(frame, shared)
    return found


def set_local(frame: FrameType, name: str, value: object) -> bool:
    """Returns whether the function has such a variable."""
    code = frame.f_code
    if name not in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
        return False
    shared = frame.f_locals
    shared[name] = value
    if sys.version_info < (3, 13):
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
        _release(frame, shared)
    return True


def _release(frame: FrameType, shared: dict[str, object]) -> None:
    """The dict of ``f_locals`` would keep the values alive, and the end of a loop's iterator commits a ``break``."""
    for name in _use_of_locals(frame.f_code).unshown:
        shared.pop(name, None)


class _UseOfLocals(NamedTuple):
    #: Whether the function assigns the result of ``locals()`` to something.
    is_saved: bool
    #: The variables that are in no such result. A function that got one as an argument may still have it.
    unshown: tuple[str, ...]


@functools.lru_cache(maxsize=256)
def _use_of_locals(code: CodeType) -> _UseOfLocals:
    steps = [step for step in dis.get_instructions(code) if step.opname not in ("PRECALL", "EXTENDED_ARG")]
    calls = [at for at, step in enumerate(steps) if (step.opname, step.argval) == ("LOAD_GLOBAL", "locals")]
    shown: set[str] = set()
    if calls:
        starred = (code.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS)).bit_count()
        shown.update(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount + starred], code.co_freevars)
        shown.update(step.argval for step in steps[: calls[-1]] if step.opname in ("STORE_FAST", "STORE_DEREF"))
    is_saved = any(step.opname.startswith("STORE_") for at in calls for step in steps[at + 2 : at + 3])
    names = (*code.co_varnames, *code.co_cellvars, *code.co_freevars)
    return _UseOfLocals(is_saved, tuple(name for name in names if name not in shown))


def _frames(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back
