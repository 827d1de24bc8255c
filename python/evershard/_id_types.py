"""Whether a table's ids come back as ``int64`` or ``uint64``.

The servers store ids as 64 bits. A table's definition records the type that its writers have used, and that only rises.
"""

from __future__ import annotations

import enum
import weakref
from typing import TYPE_CHECKING

import numpy as np

from evershard.errors import AccessDenied, DeadlineExceeded, InvalidArgument, Unavailable, UnknownTable

if TYPE_CHECKING:
    from numpy.typing import DTypeLike

    from evershard._evershard import Connection, TableHandle

#: Names of the package's own tables begin with this.
OWN_TABLES = "evershard."
#: Those of drafts do too, but a draft becomes a table of the script's model.
_DRAFTS = "evershard.draft."


class IdType(enum.IntEnum):
    """The values are those of the protocol."""

    UNKNOWN = 0
    SIGNED = 1
    UNSIGNED = 2


def declared(name: str, id_dtype: DTypeLike | None) -> IdType:
    """That of a table at its creation."""
    if name.startswith(OWN_TABLES) and not name.startswith(_DRAFTS):
        return IdType.UNSIGNED
    if id_dtype is None:
        return IdType.UNKNOWN
    text = id_dtype.__name__ if isinstance(id_dtype, type) else str(id_dtype).removeprefix("torch.")
    if text not in ("int64", "uint64"):
        raise InvalidArgument(f"id_dtype of table {name!r} must be 'int64' or 'uint64', not {id_dtype!r}")
    return IdType.SIGNED if text == "int64" else IdType.UNSIGNED


def typed(ids: np.ndarray, is_signed: bool) -> np.ndarray:
    """The same bits."""
    return ids.view(np.int64 if is_signed else np.uint64)


class IdTypes:
    """Records the types that one client's writes show."""

    def __init__(self) -> None:
        #: The tables of PyTorch modules, by name. Their ids are signed, but reach a write as ``uint64``.
        self.of_modules: set[str] = set()
        #: By table number. An older cluster ignores the request, which must not be repeated for each write.
        self._requested: dict[int, int] = {}

    def note_write(self, native: Connection, handle: TableHandle, given: object, flat: np.ndarray) -> None:
        """Precedes a write that can create rows. `flat` are the `given` ids as ``uint64``."""
        known = self._requested.get(handle.number) or handle.id_type
        name = handle.name
        if known == IdType.UNSIGNED or not len(flat) or name.startswith(OWN_TABLES):
            return
        shown = IdType.SIGNED if name in self.of_modules else _shown_by(given, flat)
        if shown > known:
            try:
                native.raise_id_type(handle, shown)
            except (AccessDenied, UnknownTable):
                # The write fails too, and an asynchronous one reports that later.
                return
            except Unavailable as error:
                problem = f"cannot record the id type of table {name!r}, so nothing was sent"
                raise DeadlineExceeded(f"{problem}: {error}") from None
            self._requested[handle.number] = shown


_by_cluster: weakref.WeakKeyDictionary[object, IdTypes] = weakref.WeakKeyDictionary()


def of(cluster: object) -> IdTypes:
    """Those of a cluster object."""
    return _by_cluster.get(cluster) or _by_cluster.setdefault(cluster, IdTypes())


def _shown_by(given: object, flat: np.ndarray) -> IdType:
    """An array shows its type if that is signed, and otherwise only by a large id. Python's integers have no type."""
    if isinstance(given, (list, tuple, range, int)):
        if not _has_top_bit(flat):
            return IdType.UNKNOWN
        numbers = np.asarray(given)
        # NumPy has no integer type for a list with negative and large ids.
        is_large = numbers.dtype.kind == "u" or (numbers.dtype.kind != "i" and np.asarray(given, object).max() >= 2**63)
        return IdType.UNSIGNED if is_large else IdType.SIGNED
    if _is_signed_array(given):
        return IdType.SIGNED
    return IdType.UNSIGNED if _has_top_bit(flat) else IdType.UNKNOWN


def _is_signed_array(given: object) -> bool:
    dtype = getattr(given, "dtype", None)
    if isinstance(dtype, np.dtype):
        return dtype.kind == "i"
    # NumPy cannot read a tensor that is on a device.
    is_signed = getattr(dtype, "is_signed", None)
    return is_signed if isinstance(is_signed, bool) else np.asarray(given).dtype.kind == "i"


def _has_top_bit(flat: np.ndarray) -> bool:
    return bool(flat.view(np.int64).min() < 0)
