"""Saves each file before a tested command first changes it, and restores it afterwards.

Run as a program, it restores the files of the sandbox that it is in, and lists them. ``files/`` there has::

    KEY.json   a path, and what it was before the command touched it. It is written last.
    KEY.copy   the contents of a regular file
    KEY.link   a hard link to it, where possible, so that it returns with its inode and owner
"""

from __future__ import annotations

import contextlib
import fcntl
import filecmp
import glob
import hashlib
import json
import os
import shutil
import stat
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any

_RESTORED, _CREATED, FAILED = "Changed by the script, and restored", "Created by the script, and kept", "NOT RESTORED"
_SHARED = "Appended to by the script, and kept because another process is writing there"
_LISTED_MAX = 100


class Journal:
    """All processes of the command share it. Paths are absolute, and have no symbolic link before their end."""

    def __init__(self, sandbox: str):
        self._directory = os.path.join(sandbox, "files")
        self._ignored = (sandbox + "/", "/proc/", "/sys/")
        self._thread = threading.local()

    def before_write(self, path: str) -> None:
        if self.covers(path) and not os.path.exists(self._file(path, "json")):
            with self._locked(path):
                self._save(path)

    def before_remove(self, path: str, is_directory: bool) -> None:
        if self.covers(path) and os.path.lexists(path) and _is_directory(path) == is_directory and not _children(path):
            with self._locked(path):
                if self._save(path)["mode"] is None:
                    os.remove(self._file(path, "json"))

    def before_rename(self, source: str, destination: str) -> None:
        if (self.covers(source) or self.covers(destination)) and os.path.lexists(source):
            with self._locked(source):
                old, new = self._save(source), self._save(destination)
                # A newer source may be a temporary file of native code, whose result later starts need.
                is_older = old["mode"] is not None and old["times"][1] <= os.stat(__file__).st_mtime_ns
                if is_older or old.get("is_moved"):
                    self._write({**new, "is_moved": True})
            for name in _children(source):
                self.before_rename(os.path.join(source, name), os.path.join(destination, name))

    def restore(self) -> dict[str, str]:
        """Returns what has become of each path, and continues after a failure. The command must have ended."""
        names = [name for name in os.listdir(self._directory) if name.endswith(".json")]
        records = sorted((_load(os.path.join(self._directory, name)) for name in names), key=lambda one: one["path"])
        old = [one for one in records if one["mode"] is not None]
        directories = [one for one in old if stat.S_ISDIR(one["mode"])]
        # Of two names of one file, the first that was saved has the original contents.
        files = sorted((one for one in old if not stat.S_ISDIR(one["mode"])), key=lambda one: -one["saved"])
        new = [one for one in reversed(records) if one["mode"] is None]
        outcomes, written = {}, _open_for_writing()
        displaced = tuple(one["path"] + "/" for one in files)
        for record in new:
            if (record.get("is_moved") or record["path"].startswith(displaced)) and _is_there(record["path"]):
                with contextlib.suppress(OSError):
                    _remove(record["path"])
        for record in (*directories, *files):
            try:
                if self._is_shared_log(record, written):
                    outcomes[record["path"]] = _SHARED
                elif self._put_back(record):
                    outcomes[record["path"]] = _RESTORED
            except OSError as error:
                outcomes[f"{record['path']} ({error}; see {self._file(record['path'], '*')})"] = FAILED
        for path in (one["path"] for one in new):
            if _is_there(path):
                outcomes[path + "/" * os.path.isdir(path)] = _CREATED
        return outcomes

    def covers(self, path: str) -> bool:
        return not path.startswith(self._ignored) and "/__pycache__/" not in path + "/"

    def _file(self, path: str, suffix: str) -> str:
        return os.path.join(self._directory, f"{hashlib.sha256(os.fsencode(path)).hexdigest()[:32]}.{suffix}")

    @contextlib.contextmanager
    def _locked(self, path: str) -> Iterator[None]:
        """An error keeps the script from changing `path`. A finalizer or signal handler may enter again."""
        try:
            with contextlib.ExitStack() as stack:
                if not getattr(self._thread, "has_lock", False):
                    self._thread.has_lock = True
                    stack.callback(setattr, self._thread, "has_lock", False)
                    lock = stack.enter_context(open(os.path.join(self._directory, "lock"), "a"))
                    fcntl.flock(lock, fcntl.LOCK_EX)
                    # Closing would not unlock it after another thread's fork.
                    stack.callback(fcntl.flock, lock, fcntl.LOCK_UN)
                yield
        except OSError as error:
            raise OSError(
                error.errno,
                f"the test cannot copy {path} before the script changes it ({error}): make it readable, and point "
                "TMPDIR to a disk with enough space",
            ) from None

    def _save(self, path: str) -> dict[str, Any]:
        """Returns the record of the first call. Its mode is None if the path was not there before the command."""
        if os.path.exists(self._file(path, "json")):
            return _load(self._file(path, "json"))
        # evershard-chaos runs this module with that interpreter.
        with contextlib.suppress(FileExistsError):
            os.symlink(sys.executable, os.path.join(self._directory, "python"))
        record: dict[str, Any] = {"path": path, "mode": None, "saved": time.monotonic_ns()}
        if os.path.lexists(path) and not self._is_in_new_directory(path):
            found = os.lstat(path)
            record.update(mode=found.st_mode, inode=found.st_ino, times=[found.st_atime_ns, found.st_mtime_ns])
            if stat.S_ISLNK(found.st_mode):
                record["target"] = os.readlink(path)
            elif stat.S_ISREG(found.st_mode):
                shutil.copyfile(path, self._file(path, "copy"))
                with contextlib.suppress(OSError):
                    os.link(path, self._file(path, "link"))
        self._write(record)
        return record

    def _is_in_new_directory(self, path: str) -> bool:
        while (path := os.path.dirname(path)) != "/":
            if os.path.exists(self._file(path, "json")):
                return not stat.S_ISDIR(_load(self._file(path, "json"))["mode"] or 0)
        return False

    def _write(self, record: dict[str, Any]) -> None:
        with open(self._file(record["path"], "new"), "w") as file:
            json.dump(record, file)
        os.replace(file.name, self._file(record["path"], "json"))

    def _is_shared_log(self, record: dict[str, Any], written: set[str]) -> bool:
        """Whether the file has only grown, and cutting it would also take the lines of a running program."""
        path = record["path"]
        if path not in written or not stat.S_ISREG(record["mode"]):
            return False
        with open(self._file(path, "copy"), "rb") as old, open(path, "rb") as new:
            return all(new.read(len(block)) == block for block in iter(lambda: old.read(1 << 20), b""))

    def _put_back(self, record: dict[str, Any]) -> bool:
        """Returns whether the path had changed."""
        path, mode = record["path"], record["mode"]
        if not (stat.S_ISDIR(mode) or stat.S_ISLNK(mode) or stat.S_ISREG(mode)):
            return False
        link, is_same = self._file(path, "link"), os.path.lexists(path)
        if is_same:
            is_same = stat.S_IFMT(os.lstat(path).st_mode) == stat.S_IFMT(mode)
            if is_same and stat.S_ISLNK(mode):
                is_same = os.readlink(path) == record["target"]
            elif is_same and stat.S_ISREG(mode):
                is_same = os.lstat(path).st_ino == record["inode"]
            if not is_same:
                _remove(path)
        if not is_same:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            if stat.S_ISDIR(mode):
                os.mkdir(path)
                os.chmod(path, stat.S_IMODE(mode))
            elif stat.S_ISLNK(mode):
                os.symlink(record["target"], path)
            elif os.path.exists(link):
                os.link(link, path)
        return (stat.S_ISREG(mode) and self._refill(record)) or not is_same

    def _refill(self, record: dict[str, Any]) -> bool:
        """Writes in place, because another process may have the file open. Returns whether it had changed."""
        path, copy, is_changed = record["path"], self._file(record["path"], "copy"), False
        if os.path.exists(path) and os.stat(path).st_mode != record["mode"]:
            os.chmod(path, stat.S_IMODE(record["mode"]))
        if not os.path.exists(path) or not filecmp.cmp(copy, path, shallow=False):
            shutil.copyfile(copy, path)
            is_changed = True
        if is_changed or os.stat(path).st_mtime_ns != record["times"][1]:
            # Only the owner may do this.
            with contextlib.suppress(PermissionError):
                os.chmod(path, stat.S_IMODE(record["mode"]))
                os.utime(path, ns=tuple(record["times"]))
            return True
        return False


def describe(outcomes: dict[str, str]) -> list[str]:
    """The lines of a report. They leave out new directories inside new directories."""
    lines, inner = [], {path for path in outcomes if path[-1] == "/" and os.path.dirname(path[:-1]) + "/" in outcomes}
    for title in (_RESTORED, _SHARED, _CREATED, FAILED):
        if paths := sorted(path for path, outcome in outcomes.items() if outcome == title and path not in inner):
            shown = [path if path.isprintable() else ascii(path) for path in paths[:_LISTED_MAX]]
            shown += [f"and {len(paths) - _LISTED_MAX} more"] * (len(paths) > _LISTED_MAX)
            lines += [f"{title}:", *(f"  {path}" for path in shown)]
    return lines


def _open_for_writing() -> set[str]:
    paths = set()
    for descriptor in glob.iglob("/proc/[0-9]*/fd/*"):
        with contextlib.suppress(OSError):
            if os.lstat(descriptor).st_mode & stat.S_IWUSR:
                paths.add(os.readlink(descriptor))
    return paths


def _load(path: str) -> dict[str, Any]:
    with open(path) as file:
        return dict(json.load(file))


def _is_there(path: str) -> bool:
    """False if a symbolic link has taken the place of one of its directories."""
    return os.path.lexists(path) and os.path.realpath(os.path.dirname(path)) == os.path.dirname(path)


def _is_directory(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _children(path: str) -> list[str]:
    return os.listdir(path) if _is_directory(path) else []


def _remove(path: str) -> None:
    """Fails for a directory with files, which may be another program's."""
    (os.rmdir if _is_directory(path) else os.remove)(path)


if __name__ == "__main__":
    _outcomes = Journal(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))).restore()
    print(*describe(_outcomes), sep="\n")
    sys.exit(FAILED in _outcomes.values())
