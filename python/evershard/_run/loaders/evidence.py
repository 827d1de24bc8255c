"""What a restart knows of a loop's data. A *fact* is a description, its stored value and its present one."""

from __future__ import annotations

import contextlib
import copy
from typing import Any

from torch.utils.data import DataLoader

from evershard._local_state.snapshot import pack, unpack
from evershard._run.loaders.checksums import checksum
from evershard._run.loaders.loader_copies import spare_of
from evershard._run.loaders.loader_traits import batch_size_of, is_stateful, length_of
from evershard._run.loaders.sampler_epochs import parts_of
from evershard._run.stored.position import LoopStart
from evershard._torch.compat import local_state

#: Each commit copies a loader's states before its first and its last batch, unless they are larger.
_STATE_BYTES_MAX = 1 << 20
NO_STATE = "the loader's state before it is unknown or above 1 MiB"


def has_grown(loader: Any, start: LoopStart | None, ranks: int) -> bool:
    """Whether it has more batches of the same size than when its loop began."""
    if start is None or start["length"] is None or start["ranks"] != ranks:
        return False
    size = batch_size_of(loader)
    return bool((length_of(loader) or 0) > start["length"]) and start.get("batch_size", size) == size


def note_batch(start: LoopStart, index: int, batch: Any) -> None:
    note_checksum(start, index, checksum_of(index, batch))


def note_checksum(start: LoopStart, index: int, found: int) -> None:
    start["last" if index else "first"] = (index, found)


def checksum_of(index: int, batch: Any) -> int:
    """Only the first batch is worth a wait for its device."""
    return checksum(batch, reads_device=not index)


def packed(state: Any) -> bytes | None:
    """A copy of a loader's state, if it is small enough to keep for a comparison."""
    with contextlib.suppress(Exception):
        data = pack(state)
        return data if len(data) <= _STATE_BYTES_MAX else None
    return None


def _with_state(loader: Any) -> list[Any]:
    """Asking a DataLoader for its state would start its workers."""
    return list(filter(is_stateful, parts_of(loader)[1:])) if isinstance(loader, DataLoader) else [loader]


def first_state(loader: Any) -> bytes | None:
    if is_stateful(loader) and not local_state.has_prepared_pass(loader):
        # Some loaders have no state before their first batch.
        with contextlib.suppress(Exception):
            return packed([part.state_dict() for part in _with_state(loader)])
    return None


def at_start(loader: Any, start: LoopStart, shared: list[Any]) -> Any:
    """A copy with the state in which the loop began."""
    if (saved := start.get("state")) is None:
        raise ValueError(NO_STATE)
    spare = spare_of(loader, shared)
    for part, state in zip(_with_state(spare), unpack(saved)):
        part.load_state_dict(state)
    return spare


def without_workers(loader: Any) -> Any:
    """A shallow copy that leaves the persistent workers alone."""
    spare = copy.copy(loader)
    vars(spare)["persistent_workers"] = False
    return spare


def marks_of(start: LoopStart) -> list[Any]:
    return [one for one in map(start.get, ("first", "last")) if one]


def compared(mark: tuple[int, int], batch: Any) -> tuple[str, str, str]:
    return fact_of(mark, checksum_of(mark[0], batch))


def fact_of(mark: tuple[int, int], found: int) -> tuple[str, str, str]:
    return f"the checksum of batch {mark[0]}", f"{mark[1]:08x}", f"{found:08x}"


def sizes_of(loader: Any, start: LoopStart, may_grow: bool = True) -> list[tuple]:
    """Leaves out the length of a loader with a state, other than a DataLoader, which may depend on that state."""
    size, length = batch_size_of(loader), length_of(loader)
    facts: list[tuple] = [("the batch size", start.get("batch_size", size), size)]
    is_fixed = isinstance(loader, DataLoader) or not is_stateful(loader)
    if is_fixed and length is not None and start["length"] is not None and (length < start["length"] or not may_grow):
        facts.append(("the number of batches", start["length"], length))
    return facts
