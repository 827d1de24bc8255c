"""Takes the servers' data out of the reach of a start that may still be running.

Its servers know the paths of their folders, and have some files open for writing. So each folder is renamed, and a new
one is built from it: sealed log segments and RocksDB's tables are linked, and all other files are copied. To a server,
the result is what a power cut would have left.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from evershard._tools.slurm import files
from evershard.errors import Unavailable

#: All that a server needs of its data directory.
PARTS = ("identity", "incarnations", "log", "replicas")
#: The segment that is being written, and the one that is prepared to follow it.
_OPEN_SEGMENTS = 2
_QUIET_SECONDS = 120.0
_RETRY_SECONDS = 1.0

_Versions = dict[Path, tuple[int, int]]


def set_aside(folder: Path, aside: Path) -> None:
    """It continues after an interruption. `folder` may have other files, which stay."""
    aside.mkdir(exist_ok=True)
    for name in PARTS:
        # A server that has lost a part may have made an empty one in its place.
        if not (aside / name).exists():
            with contextlib.suppress(FileNotFoundError):
                os.rename(folder / name, aside / name)
    files.sync(aside)


def duplicate(targets: Mapping[Path, Path]) -> None:
    """All copies show the same moment. Otherwise one server could have applied what the others have never stored."""
    deadline = time.monotonic() + _QUIET_SECONDS
    while True:
        with contextlib.suppress(_Changed):
            before = _read_versions(targets)
            for source, target in targets.items():
                _duplicate(source, target)
            if _read_versions(targets) == before:
                return
        if time.monotonic() > deadline:
            raise Unavailable(f"a server of an earlier start keeps writing to {min(targets)}: end it, or its node")
        time.sleep(_RETRY_SECONDS)


class _Changed(Exception):
    """A file has vanished."""


@contextlib.contextmanager
def _noticing_changes() -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as error:
        raise _Changed from error


def _read_versions(sources: Mapping[Path, Path]) -> _Versions:
    versions = {}
    with _noticing_changes():
        for path in (path for source in sources for path in source.rglob("*") if _is_needed(path)):
            # Opening makes NFS ask its server.
            descriptor = os.open(path, os.O_RDONLY)
            status = os.fstat(descriptor)
            os.close(descriptor)
            versions[path] = (status.st_size, status.st_mtime_ns)
    return versions


def _is_needed(path: Path) -> bool:
    """A server makes these again. It writes to its probe even while it is idle."""
    return not path.name.startswith(("spare-", "disk-probe", ".nfs", "LOG"))


def _duplicate(source: Path, target: Path) -> None:
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(0o700)
    segments = sorted(path for path in source.glob("log/*") if re.fullmatch(r"\d+\.log", path.name))
    sealed = set(segments[:-_OPEN_SEGMENTS])
    folders = [target]
    with _noticing_changes():
        for path in sorted(filter(_is_needed, source.rglob("*"))):
            copy = target / path.relative_to(source)
            if path.is_dir():
                copy.mkdir()
                folders.append(copy)
                continue
            is_table = path.suffix == ".sst" and path.parent.name.startswith("rocks")
            if not ((is_table or path in sealed) and _try_link(path, copy)):
                shutil.copyfile(path, copy)
                files.sync(copy)
    for folder in folders:
        files.sync(folder)


def _try_link(path: Path, copy: Path) -> bool:
    """Some file systems have no hard links."""
    try:
        os.link(path, copy)
    except OSError:
        return False
    return True
