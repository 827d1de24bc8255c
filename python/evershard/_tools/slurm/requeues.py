"""A start that ends without success is requeued, unless it is the third in a row without a commit.

A start that repeats the last one's steps, and ends at the same clocks, has committed nothing. Three things do not count
as such a start, because they say nothing about the command: a preemption, a wait for the directory, and a stop of a
command that has no steps. A command that fails before its job has ever committed is not tried again, because it may
not be written to run twice.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import json
import os
from pathlib import Path
from typing import NamedTuple

from evershard._tools.slurm import files

FRUITLESS_MAX = 3


class Cause(enum.Enum):
    """Why a start has ended without success."""

    #: The command or the servers have failed.
    FAILURE = enum.auto()
    #: The time limit, a warning signal or a lost node.
    STOP = enum.auto()
    #: A preemption, or another job in the directory.
    TURN = enum.auto()


class Ending(NamedTuple):
    cause: Cause
    #: See `Commits`.
    reached: list[int]
    may_lack_steps: bool = False


@dataclasses.dataclass
class Tally:
    """What the starts of one job hand on."""

    has_committed: bool = False
    #: The starts in a row without a commit.
    fruitless: int = 0
    #: The clocks at which the last start with commits has ended.
    reached: list[int] = dataclasses.field(default_factory=list)
    #: The number of the start in which a command with spares has succeeded.
    finished_in: int | None = None
    #: Whether the job has requeued itself during a preemption. Slurm 24.11 then requeues it once more when it ends.
    is_marked: bool = False
    #: The commands that have succeeded since, each with the number of that start.
    succeeded: dict[str, int] = dataclasses.field(default_factory=dict)

    def count(self, ending: Ending) -> bool:
        """Returns whether the job is requeued."""
        self.has_committed |= bool(ending.reached)
        if ending.reached and ending.reached != self.reached:
            self.fruitless = 0
            self.reached = ending.reached
            return True
        if ending.cause == Cause.TURN or (ending.cause == Cause.STOP and ending.may_lack_steps):
            return True
        self.fruitless += 1
        return self.fruitless < FRUITLESS_MAX and (self.has_committed or ending.cause == Cause.STOP)


class TallyFile:
    """Storage that fails, or a damaged file, only makes the count begin again.

    Args:
        owner_mark: nothing is written unless this file exists, because the directory may be someone else's.
    """

    def __init__(self, path: Path, is_first_start: bool, owner_mark: Path | None = None):
        self._path = path
        self._owner_mark = owner_mark
        self.tally = Tally()
        with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
            found = Tally(**json.loads(path.read_bytes()))
            # Slurm uses the ids of its jobs again.
            if is_first_start:
                self.tally = Tally(finished_in=found.finished_in)
            elif all(map(isinstance, (found.fruitless, found.has_committed, found.succeeded), (int, bool, dict))):
                self.tally = found

    def note_commit(self) -> None:
        """Slurm may end the start, which is then never counted."""
        self.tally.has_committed = True
        self._write(dataclasses.replace(self.tally, fruitless=0))

    def note_end(self, start: int, succeeded: str | None, has_spares: bool) -> None:
        """Follows a command after which no start is due. It keeps only what a later command or start must know."""
        earlier = self.tally
        self.tally = Tally()
        if succeeded is not None:
            self.tally.finished_in = start if has_spares else None
            if earlier.is_marked:
                self.tally.is_marked = True
                self.tally.succeeded = {**earlier.succeeded, succeeded: start}
        self._save_or_remove()

    def take_success(self, start: int, command: str) -> bool:
        """Whether this is the extra start after the command's success. There is only one, so it is then forgotten."""
        if self.tally.succeeded.get(command, start) == start:
            return False
        del self.tally.succeeded[command]
        self.tally.is_marked = False
        self.tally.finished_in = None
        self._save_or_remove()
        return True

    def save(self) -> None:
        self._write(self.tally)

    def _write(self, tally: Tally) -> None:
        draft = self._path.with_name(f"{self._path.name}.{os.getpid()}")
        with contextlib.suppress(OSError):
            if self._owner_mark is not None and not self._owner_mark.exists():
                return
            self._path.parent.mkdir(0o700, parents=True, exist_ok=True)
            files.write(draft, json.dumps(dataclasses.asdict(tally)))
            os.replace(draft, self._path)

    def _save_or_remove(self) -> None:
        if self.tally != Tally():
            self.save()
            return
        with contextlib.suppress(OSError):
            self._path.unlink()
