"""Deletes the server-side checkpoints whose framework files are gone.

A file refers to a checkpoint if it contains its name; no framework compresses its tensors. A checkpoint is
deleted only after it was seen in a file of the directory, because a state may be in memory or saved elsewhere.
The names seen are kept in the directory, so that the record survives a restart.
"""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import Any, NoReturn

from evershard import ctl

RECORD = ".evershard-checkpoints.json"
_NAME = re.compile(rb"torch-[0-9a-f]{24}")


class Pruner:
    """Watches one directory for one target."""

    def __init__(self, cluster: Any, url: str, directory: Path):
        self._cluster, self._url, self._directory = cluster, url, directory
        #: By path, modification time and size: the names in each file that was read.
        self._scanned: dict[tuple, set[str]] = {}

    def prune(self, unsaved: bool) -> list[str]:
        """Returns the names of the checkpoints that it deleted. With `unsaved`, they need not have been seen."""
        try:
            referenced = self._referenced()
        except FileNotFoundError:
            # The directory does not exist yet, or a file was moved during the scan and may have been missed.
            return []
        record = self._directory / RECORD
        seen = set(json.loads(record.read_text())) if record.exists() else set()
        gone = seen - referenced
        if gone or unsaved:
            existing = {checkpoint["name"] for checkpoint in ctl.checkpoints(self._cluster, self._url)}
            gone = {name for name in existing - referenced if name in gone or (unsaved and _NAME.match(name.encode()))}
        if gone:
            ctl.delete_checkpoints(self._cluster, self._url, sorted(gone))
        if referenced != seen:
            staged = record.with_name(f"{RECORD}.{os.getpid()}")
            with staged.open("w") as file:
                json.dump(sorted(referenced), file)
                file.flush()
                os.fsync(file.fileno())
            staged.replace(record)
        return sorted(gone)

    def _referenced(self) -> set[str]:
        target, scanned, visited = ctl.directory_of(self._url), {}, set()
        for parent, folders, files in os.walk(self._directory, onerror=_raise, followlinks=True):
            real = Path(parent).resolve()
            if real in visited or (target is not None and real == target.resolve()):
                folders.clear()
                continue
            visited.add(real)
            for path in (Path(parent, name) for name in files if not name.startswith(RECORD)):
                if path.is_symlink() and not path.exists():
                    continue
                status = path.stat()
                key = (path, status.st_mtime_ns, status.st_size)
                if status.st_size and path.is_file():
                    scanned[key] = self._scanned[key] if key in self._scanned else _names_in(path)
        self._scanned = scanned
        return set().union(*scanned.values())


def _raise(error: OSError) -> NoReturn:
    raise error


def _names_in(path: Path) -> set[str]:
    names: set[str] = set()
    tail = b""
    with path.open("rb") as file:
        while block := file.read(16 << 20):
            names.update(name.decode() for name in _NAME.findall(tail + block))
            tail = block[-32:]
    return names
