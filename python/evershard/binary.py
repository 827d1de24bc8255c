"""Finds the server program, ``evershard``."""

from __future__ import annotations

import importlib.metadata
import os
import pathlib
import sys
from collections.abc import Iterator

from evershard.errors import InvalidArgument

#: In each script that a client-only install has in place of a program (python/hatch_build.py).
_PLACEHOLDER = b"\nfrom evershard.binary import run_omitted\n"


def find_binary() -> str:
    """The ``evershard`` command, which has the tools beside it. In a client-only install, it is a placeholder.

    Raises:
        InvalidArgument: it was not found; the message says where it was looked for.
    """
    for path in _candidates():
        return path
    raise InvalidArgument(
        "the evershard binary was not found: set EVERSHARD_BIN, put it on PATH, or run `make build` in the checkout"
    )


def find_server() -> str:
    """Like `find_binary`, but skips placeholders."""
    first = find_binary()
    return _find_omitted("evershard") if _is_placeholder(first) else first


def run_omitted(name: str) -> None:
    """What a placeholder does: runs the program that it would otherwise hide, or says how to get it."""
    try:
        path = _find_omitted(name)
        os.execv(path, [path, *sys.argv[1:]])
    except (InvalidArgument, OSError) as error:
        sys.exit(f"{name}: {error}")


def _find_omitted(name: str) -> str:
    for server in _candidates():
        path = server if name == "evershard" else os.path.join(os.path.dirname(server), name)
        if _is_executable(path) and not _is_placeholder(path):
            return path
    raise InvalidArgument(
        f"this is a client-only install, without the program `{name}`. To get the server and its tools, repeat the "
        "`pip install` without EVERSHARD_WHEEL_CLIENT_ONLY and with `--force-reinstall --no-deps --no-cache-dir`, "
        "or set EVERSHARD_BIN to the `evershard` of a full install. `es.connect` needs no local server"
    )


def _candidates() -> Iterator[str]:
    """Every ``evershard`` command, in order of preference."""
    named = os.environ.get("EVERSHARD_BIN")
    if named:
        if not os.access(named, os.X_OK):
            raise InvalidArgument(f"EVERSHARD_BIN={named} is not an executable file")
        yield named
        return
    for distribution in importlib.metadata.distributions(name="evershard"):
        for file in distribution.files or ():
            if file.name == "evershard" and os.access(file.locate(), os.X_OK):
                yield os.path.realpath(file.locate())
    yield from filter(_is_executable, (os.path.join(folder, "evershard") for folder in os.get_exec_path()))
    # The checkout whose .venv runs this. Another account could write to the folders around any other environment.
    prefix = pathlib.Path(sys.prefix)
    built = prefix.parent / "bin" / "evershard"
    if _is_executable(str(built)) and built.stat().st_uid == prefix.stat().st_uid:
        yield str(built)


def _is_executable(path: str) -> bool:
    return os.path.isfile(path) and os.access(path, os.X_OK)


def _is_placeholder(path: str) -> bool:
    try:
        with open(path, "rb") as file:
            return _PLACEHOLDER in file.read(8192)
    except OSError:
        # A binary can be executable without being readable.
        return False
