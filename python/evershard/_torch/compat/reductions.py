"""Takes apart the plain data of some libraries by ``__reduce_ex__``, and builds it again without running a pickle.

A stored state can name only the classes and functions that this module allows, and only if they are imported already.
"""

from __future__ import annotations

import copyreg
import datetime
import decimal
import fractions
import re
import sys
import zoneinfo
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, cast

#: These never change.
_OF_TIME = (datetime.date, datetime.time, datetime.timedelta, datetime.timezone, zoneinfo.ZoneInfo)
CONSTANTS = (*_OF_TIME, decimal.Decimal, fractions.Fraction, complex, slice)
#: The same by package and name, and then the bases of those that can change.
NAMED_CONSTANTS = frozenset({"pandas.Period", "pandas.NAType", "pandas.Interval", "pandas.BaseOffset"})
NAMED_DATA = frozenset(
    {"pandas.NDFrame", "pandas.Index", "pandas.ExtensionArray", "scipy._spbase", "scipy.spmatrix", "torch.Distribution"}
)
#: The modules whose classes may be parts of those.
_MODULES = re.compile(
    r"datetime|decimal|fractions|zoneinfo|scipy\.sparse\._\w+|torch\.distributions\.\w+"
    r"|pandas(\.(_libs|api|arrays|tseries|core\.(arrays|dtypes|frame|indexes|internals|series))(\.\w+)*)?"
)
_FUNCTIONS = re.compile(r"\w*unpickle\w*|_new_\w*Index")
_NEW = "new"
_ARROW = "arrow"
_NEW_OBJECT: object = vars(copyreg)["__newobj__"]


class Unsupported(Exception):
    """The argument says why."""


class _Arrow(Protocol):
    type: object

    def to_pylist(self) -> list[object]: ...


class Reduction(NamedTuple):
    #: The name of a class or function, `_NEW` or `_ARROW`.
    maker: str
    arguments: Sequence[object]
    state: object = None


def is_part(kind: type) -> bool:
    """Whether its objects may be inside a reduced one."""
    return _is_allowed(kind) or _is_arrow(kind)


def hidden_bytes(value: object) -> int:
    """How much `reduce` would convert to objects."""
    return sys.getsizeof(value) if _is_arrow(type(value)) else 0


def reduce(value: object) -> Reduction:
    if _is_arrow(type(value)):
        # Its buffers would hide text.
        return Reduction(_ARROW, [cast(_Arrow, value).to_pylist(), str(cast(_Arrow, value).type)])
    if isinstance(value, zoneinfo.ZoneInfo):
        return Reduction(name_of(zoneinfo.ZoneInfo), [value.key])
    found = value.__reduce_ex__(4)
    if isinstance(found, str):
        return Reduction(name_of(type(value)), [])
    maker, arguments, state, *items = (*found, None)
    if any(part is not None for part in items):
        raise Unsupported(f"a {type(value).__name__} cannot be stored")
    if isinstance(value, (datetime.date, datetime.time)) and type(arguments[0]) is bytes:
        arguments = (bytearray(arguments[0]), *arguments[1:])
    return Reduction(_NEW if maker is _NEW_OBJECT else name_of(maker), arguments, state)


def build(reduction: Reduction, current: object) -> object:
    """It fills `current`, if that has the right class and the state is all there is."""
    maker, arguments, state = reduction
    if maker == _ARROW:
        if "pyarrow" not in sys.modules:
            raise Unsupported("the script has not imported pyarrow")
        arrow = sys.modules["pyarrow"]
        return arrow.chunked_array([arrow.array(arguments[0], arrow.type_for_alias(arguments[1]))])
    if maker != _NEW:
        made = find(maker)(*arguments)
    elif not (isinstance(kind := arguments[0], type) and _is_allowed(kind)):
        raise Unsupported("it names a class that cannot be stored")
    elif type(current) is kind and len(arguments) == 1:
        made = current
        vars(made).clear()
    else:
        made = kind.__new__(*arguments)  # type: ignore[call-overload]
    if state is not None and hasattr(made, "__setstate__"):
        made.__setstate__(state)
    elif isinstance(state, dict):
        vars(made).update(state)
    elif state is not None:
        raise Unsupported(f"a {type(made).__name__} cannot be stored")
    return made


def name_of(maker: object) -> str:
    if not _is_allowed(maker):
        raise Unsupported(f"{getattr(maker, '__name__', 'a part of it')} cannot be stored")
    return f"{maker.__module__}:{cast(type, maker).__name__}"


def find(name: str) -> Callable[..., object]:
    module, _, member = name.partition(":")
    found: object = vars(sys.modules[module]).get(member) if module in sys.modules else None
    if not (callable(found) and _is_allowed(found)):
        raise Unsupported(f"the script has not imported {module}.{member}, or it cannot be stored")
    return found


def contents_of(value: object) -> list[object]:
    """The arrays and plain values that differ if one of the `NAMED_DATA` has changed in place. It copies nothing."""
    package = type(value).__module__.partition(".")[0]
    if package == "scipy":
        # The others cache what a read has found out.
        return [part for name, part in vars(value).items() if not name.startswith("_has_")]
    # An index never changes.
    if package != "pandas" or hasattr(type(value), "get_loc"):
        return []
    if (manager := vars(value).get("_mgr")) is not None:
        return [*(block.values for block in manager.blocks), *map(id, manager.axes)]
    parts = (getattr(value, name, None) for name in ("_ndarray", "_pa_array", "_data", "_mask", "_sparse_values"))
    return [part for part in parts if part is not None]


def _is_allowed(maker: object) -> bool:
    if maker is complex or maker is slice:
        return True
    if not _MODULES.fullmatch(str(getattr(maker, "__module__", ""))):
        return False
    if isinstance(maker, type):
        return not hasattr(maker, "__enter__")
    return _FUNCTIONS.fullmatch(str(getattr(maker, "__name__", ""))) is not None


def _is_arrow(kind: type) -> bool:
    return kind.__module__ == "pyarrow.lib" and kind.__name__.endswith("Array")
