"""Tells the script's functions and classes from installed ones, and finds the objects that a function names."""

from __future__ import annotations

import contextlib
import os
import sys
import sysconfig
from collections.abc import Iterator
from types import CodeType, FunctionType

_PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
_INSTALLED = tuple(path + os.sep for path in (_PACKAGE, *map(sysconfig.get_path, ("stdlib", "purelib", "platlib"))))


def has(code: FunctionType | type) -> bool:
    """A notebook's module has no file, and a spawned process has another name for the main one."""
    name = str(code.__module__)
    path = getattr(sys.modules.get(name), "__dict__", {}).get("__file__")
    return name in ("__main__", "__mp_main__") or (isinstance(path, str) and not path.startswith(_INSTALLED))


def named_by(function: FunctionType) -> dict[str, object]:
    """Its globals, the variables of its closure and its default arguments."""
    known = function.__globals__
    found: dict[str, object] = {name: known[name] for name in _names_in(function.__code__) if name in known}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or ()):
        # The variable may be unbound.
        with contextlib.suppress(ValueError):
            found[name] = cell.cell_contents
    return {**found, "__defaults__": function.__defaults__, "__kwdefaults__": function.__kwdefaults__}


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _names_in(inner)
