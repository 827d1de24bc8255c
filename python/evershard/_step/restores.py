"""Reports when this process takes jobs back to a checkpoint, so that `restart_here` can tell that from an operator."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from evershard.errors import EvershardError

#: It gets True before each such request, because the process may not live to see the answer, and False if that fails.
listener: Callable[[bool], None] = lambda _: None  # noqa: E731


@contextlib.contextmanager
def announced(changes_jobs: bool) -> Iterator[None]:
    if not changes_jobs:
        yield
        return
    listener(True)
    try:
        yield
    except EvershardError:
        listener(False)
        raise
