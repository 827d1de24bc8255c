"""Finds the server program, ``evershard``."""

from __future__ import annotations

import importlib.metadata
import os
import pathlib
import shutil
import sys

from evershard.errors import InvalidArgument


def find_binary() -> str:
    """The ``evershard`` binary.

    Raises:
        InvalidArgument: it was not found; the message says where it was looked for.
    """
    named = os.environ.get("EVERSHARD_BIN")
    if named:
        if not os.access(named, os.X_OK):
            raise InvalidArgument(f"EVERSHARD_BIN={named} is not an executable file")
        return named
    for distribution in importlib.metadata.distributions(name="evershard"):
        for file in distribution.files or ():
            if file.name == "evershard" and os.access(file.locate(), os.X_OK):
                return os.path.realpath(file.locate())
    on_path = shutil.which("evershard")
    if on_path:
        return on_path
    for start in _checkouts():
        candidate = start / "bin" / "evershard"
        if os.access(candidate, os.X_OK):
            return str(candidate)
    raise InvalidArgument(
        "the evershard binary was not found: set EVERSHARD_BIN, put it on PATH, or run `make build` in the checkout"
    )


def _checkouts() -> list[pathlib.Path]:
    """Folders that may be a checkout: around the working directory, and the one whose .venv runs this."""
    here = pathlib.Path.cwd()
    return [here, *here.parents, pathlib.Path(sys.prefix).parent]
