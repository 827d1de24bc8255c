"""One side of `make bench-compare`: a process with a build's own package and servers, which takes turns on request.

This module must not import `evershard`, because the process loads it before it selects the package.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

import runner


class Build(NamedTuple):
    #: The directory that contains `evershard/`.
    packages: Path
    server: Path
    #: Trains on FBGEMM's local tables, and starts no server.
    is_peer: bool = False


def select(build: Build) -> None:
    """Makes this process and its children use `build`. It must not have imported `evershard` yet."""
    sys.path.insert(0, str(build.packages))
    os.environ.update(PYTHONPATH=str(build.packages), EVERSHARD_BIN=str(build.server))
    import evershard as es

    if Path(es.__file__).parents[1] != build.packages:
        raise RuntimeError(f"imported {es.__file__} instead of the package in {build.packages}")


def serve(pipe: Connection, build: Build, name: str, turns: int, length: float, scale: float) -> None:
    select(build)
    import headlines

    import evershard as es

    with headlines.started(name, turns, length, scale, build.is_peer) as own:
        pipe.send(es.__version__)
        while pipe.recv():
            pipe.send(own.take())
    pipe.send("stopped")


class Side(NamedTuple):
    version: str
    take_turn: Callable[[], dict[str, float]]


@contextmanager
def started(build: Build, name: str, turns: int, length: float, scale: float) -> Iterator[Side]:
    """Returns when the workload `name` of `headlines` is warm."""
    with runner.child(serve, build, name, turns, length, scale) as (_, pipe):

        def ask(for_turn: bool) -> dict[str, float]:
            pipe.send(for_turn)
            return runner.receive(pipe)

        try:
            yield Side(runner.receive(pipe), lambda: ask(True))
        finally:
            # A killed process would leave its cluster's files. One that has failed has removed them.
            with suppress(OSError, RuntimeError):
                ask(False)
