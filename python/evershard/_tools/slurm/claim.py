"""Gives the directory to one start of one job, without trusting file locks.

Each start has a folder ``start-N``, whose number is higher than that of any earlier one. A rename creates it together
with its content, so of two starts only one gets a number. The winner then removes the earlier folders.

A start changes what later ones read only by renames from or into its own folder. Once that folder is gone, the file
system itself refuses them, however long the start was frozen.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import re
import secrets
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from evershard._tools.slurm import files, say
from evershard._tools.slurm.job import Start
from evershard.errors import Conflict, Corrupt, InvalidArgument

LOCK = "slurm.lock"
_START = "start.json"
_ENDED = "ended"
#: Follows the job's id in the lock file. A job of release 0.8.0 has only its lock.
_HAS_CLAIM = " with a claim"
#: NFS frees the locks of a lost host after 90 s.
_WAIT_SECONDS = 180.0
_POLL_SECONDS = 2.0


class Busy(Conflict):
    """Another job is using the directory."""


class Superseded(Conflict):
    """A later start has taken the directory."""


class Claim:
    """Creating one takes the directory. `state_of` gives another job's state in Slurm, or "" after its end."""

    def __init__(self, directory: Path, start: Start, state_of: Callable[[str], str]):
        self._directory = directory
        self._start = start
        self._state_of = state_of
        self.number = 0
        self._lock = os.open(directory / LOCK, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            self._take()
        except BaseException:
            os.close(self._lock)
            raise

    @property
    def path(self) -> Path:
        return self._directory / f"start-{self.number}"

    def require(self) -> None:
        if files.is_gone(self.path / _START):
            raise Superseded(f"a later start has taken {self._directory}, so this one ends")

    def publish(self, name: str, text: str) -> None:
        """Replaces a file of the directory, atomically and durably."""
        with self._fenced():
            files.write(self.path / f"{name}.new", text)
            os.replace(self.path / f"{name}.new", self._directory / name)
        files.sync(self._directory)

    def discard(self, path: Path) -> None:
        """Deletes a file or folder of the directory, if it exists. What cannot be deleted yet goes with this folder."""
        trash = self.path / f"trash-{secrets.token_hex(4)}"
        with contextlib.suppress(FileNotFoundError), self._fenced():
            trash.mkdir()
            os.rename(path, trash / path.name)
        shutil.rmtree(trash, ignore_errors=True)

    def release(self) -> None:
        with contextlib.suppress(OSError):
            files.write(self.path / _ENDED, "")
        os.close(self._lock)

    @contextlib.contextmanager
    def _fenced(self) -> Iterator[None]:
        try:
            yield
        except OSError:
            self.require()
            raise

    def _take(self) -> None:
        deadline = time.monotonic() + _WAIT_SECONDS
        has_said = False
        while True:
            is_late = time.monotonic() > deadline
            latest = max(self._numbers(), default=0)
            has_lock = self._try_lock()
            user = self._find_user(latest, has_lock, is_late)
            if user is None:
                if self._try_claim(latest + 1):
                    break
                continue
            fcntl.flock(self._lock, fcntl.LOCK_UN)
            # Someone has just submitted a first start, and can act on the error.
            if is_late or (not self._start.restarts and self._is_other_running(user)):
                raise Busy(
                    f"job {user} is using {self._directory}: wait for its end, or pass another --dir. In a job array, "
                    "put $SLURM_ARRAY_TASK_ID into the path"
                )
            if not has_said:
                has_said = True
                say(f"waits, because job {user} is using {self._directory}")
            time.sleep(_POLL_SECONDS)
        os.ftruncate(self._lock, 0)
        os.pwrite(self._lock, f"{self._start.job}{_HAS_CLAIM}".encode(), 0)
        os.fsync(self._lock)
        for number in self._numbers():
            if number < self.number:
                self.discard(self._directory / f"start-{number}")

    def _find_user(self, latest: int, has_lock: bool, is_late: bool) -> str | None:
        """The job that this start must leave the directory to."""
        locker = os.pread(self._lock, 64, 0).decode(errors="replace").strip()
        if not latest or (locker and not locker.endswith(_HAS_CLAIM)):
            locker = locker.removesuffix(_HAS_CLAIM)
            if not has_lock or self._is_other_running(locker):
                return locker
        holder = self._holder(latest)
        own = self._start
        if holder is None:
            return None
        if holder == own or holder.cluster != own.cluster:
            # Slurm knows nothing that would help.
            return None if has_lock else holder.job
        if holder.job == own.job:
            if own.restarts < holder.restarts and self._start.is_outdated():
                raise Superseded(f"a later start has taken {self._directory}, so this one ends")
            return None
        state = self._state_of(holder.job)
        is_saving = state == "COMPLETING" and not is_late
        return holder.job if is_saving or state in ("RUNNING", "SUSPENDED", "STOPPED") else None

    def _is_other_running(self, job: str) -> bool:
        return job not in ("", self._start.job) and self._state_of(job) == "RUNNING"

    def _holder(self, number: int) -> Start | None:
        """None if that start has ended."""
        folder = self._directory / f"start-{number}"
        try:
            holder = Start(**json.loads((folder / _START).read_bytes()))
            if tuple(map(type, holder)) != (str, str, int):
                raise TypeError(holder)
        except FileNotFoundError:
            return None
        except (ValueError, TypeError, RecursionError) as error:
            raise Corrupt(f"cannot read {folder / _START} ({error!r}): if no job uses it, delete it") from None
        return None if (folder / _ENDED).exists() else holder

    def _numbers(self) -> list[int]:
        found = (re.fullmatch(r"start-([1-9][0-9]{0,17})", name) for name in os.listdir(self._directory))
        return [int(one[1]) for one in found if one]

    def _try_claim(self, number: int) -> bool:
        self.number = number
        draft = self._directory / f"claim-{secrets.token_hex(8)}"
        draft.mkdir(0o700)
        try:
            files.write(draft / _START, json.dumps(self._start._asdict()))
            os.rename(draft, self.path)
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                raise
            return False
        finally:
            shutil.rmtree(draft, ignore_errors=True)
        if max(self._numbers(), default=0) == number:
            return True
        # The number was free only because later starts have come and gone since this one has looked.
        shutil.rmtree(self.path, ignore_errors=True)
        return False

    def _try_lock(self) -> bool:
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        except OSError as error:
            problem = f"cannot lock a file in {self._directory} ({error})"
            raise InvalidArgument(f"{problem}: use another file system") from None
        return True
