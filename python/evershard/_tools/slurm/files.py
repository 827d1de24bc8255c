"""Operations on a file system that other nodes share."""

from __future__ import annotations

import errno
import os
from pathlib import Path


def write(path: Path, text: str) -> None:
    with open(path, "w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def is_gone(path: Path) -> bool:
    """Any other error of the storage proves nothing. NFS answers ``stat`` from its cache, but not ``open``."""
    try:
        os.close(os.open(path, os.O_RDONLY))
    except OSError as error:
        return error.errno in (errno.ENOENT, errno.ESTALE)
    return False
