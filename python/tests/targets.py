"""Faults of a checkpoint target that is a directory."""

import ctypes
import os

_AT_FDCWD = -100
_RENAME_EXCHANGE = 2


def replace_with_file(directory, aside):
    """Moves the directory to `aside`, and leaves a file in its place, so that writes to it fail.

    This is one system call, because a running server would create the directory again between two.
    """
    directory.mkdir(exist_ok=True)
    aside.touch(exist_ok=False)
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.renameat2(_AT_FDCWD, bytes(aside), _AT_FDCWD, bytes(directory), _RENAME_EXCHANGE) != 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), str(directory))
