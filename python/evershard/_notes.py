"""The notes of a run: JSON at fixed ids of its state table. This is a stored format, and needs no PyTorch to read.

_local_state/table.py writes them, and has the rest of that table.
"""

from __future__ import annotations

import enum
import hashlib
import json
from collections.abc import Callable
from typing import Any

import numpy as np

DIM = 4096
#: Each float holds three bytes as an integer, which is exact and finite.
ROW_BYTES = 3 * DIM
FIRST_NOTE = 0xFFFF_FFFF_FFFF_0000
_NOTE_ROWS = 256
_NAME_BYTES_MAX = 128

#: The content of a note, as ``json.loads`` returns it.
Fields = dict[str, Any]


class Note(enum.IntEnum):
    """A stored format. Writing a note of up to 12 KiB is atomic."""

    #: The run's random id, the launch that has joined it last, digests of its ``launch_id`` values, and how it began.
    IDENTITY = 0
    #: Its name, stages and tables. ``evershardctl run`` reads this one.
    DESCRIPTION = 1
    #: The uploaded states, for a reader that cannot ask the job.
    INDEX = 2
    #: What ``load_state_dict()`` and writes to a weight have changed since the last commit.
    LOADS = 3
    #: Set once independent workers have applied ``start_from``.
    WARM = 4
    #: The start of the ranks in which one has left its ``with`` block by an exception.
    LEFT = 5
    #: The task of a plain ``srun`` that has opened the run last.
    TASK = 6
    #: The drafts of a stage that changes the model, and the description that holds from its first commit on.
    NEXT = 7
    #: The rows that the script has written after the last ``step()``, until the tables have them.
    TRAILING_WRITES = 8


def table_name(job: str) -> str:
    name = f"evershard.state.{job}"
    if len(name.encode()) <= _NAME_BYTES_MAX:
        return name
    return f"evershard.state.{hashlib.blake2b(job.encode(), digest_size=16).hexdigest()}"


def ids_of(note: Note) -> np.ndarray:
    return np.uint64(FIRST_NOTE + note * _NOTE_ROWS) + np.arange(_NOTE_ROWS, dtype=np.uint64)


def bytes_of(floats: np.ndarray) -> bytes:
    return floats.astype("<u4").view(np.uint8).reshape(-1, 4)[:, :3].tobytes()


def text_of(note: Note, pull: Callable[[np.ndarray], bytes]) -> bytes:
    """`pull` returns the bytes of some rows."""
    text = b""
    for row in ids_of(note)[:, None]:
        text += pull(row) or b"\0"
        if text.endswith(b"\0"):
            break
    return text.rstrip(b"\0")


def read(note: Note, pull: Callable[[np.ndarray], bytes]) -> Fields:
    """Empty if it is absent or partly written."""
    try:
        return dict(json.loads(text_of(note, pull)))
    except json.JSONDecodeError:
        return {}


def description(read_note: Callable[[Note], Fields], workers: Callable[[], list[Fields]]) -> Fields:
    """The one that belongs to the run's last commit. A process may have died before it could move that to its note."""
    following = read_note(Note.NEXT)
    if "description" in following:
        # A following cluster has no jobs.
        first = (workers() or [read_note(Note.INDEX)])[0]
        if first.get("clock", 0) >= following["clock"]:
            return dict(following["description"])
    return read_note(Note.DESCRIPTION)
