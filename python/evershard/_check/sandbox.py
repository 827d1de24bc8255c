"""Redirects a script under ``check_resume`` to a throwaway cluster and directory. Otherwise it changes nothing.

`VARIABLE` names the directory. If that is missing, as on another host, the script fails rather than use its own.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from evershard.errors import InvalidArgument

#: A server that the script starts refuses an unknown variable of Evershard, unless it has this prefix.
VARIABLE = "EVERSHARD_TEST_RESUME"
PLAN = "plan.json"
#: What selects a cluster, or grants access to one.
HIDDEN = tuple(f"EVERSHARD_{name}" for name in ("CONTEXT", "TLS_CA", "TOKEN", "TOKEN_FILE"))


class Plan(NamedTuple):
    """What the check asks of one start of the script."""

    endpoints: list[str]
    #: Each rank appends a line for each step to ``RANK.steps`` here, and creates ``RANK.paused`` when it pauses.
    output: str
    #: It pauses in the last of this many steps, before or after its commit.
    steps: int
    commits_last: bool
    #: The process of the check.
    pid: int


def plan() -> Plan | None:
    """None outside a check."""
    if not os.environ.get(VARIABLE):
        return None
    try:
        return Plan(*json.loads(Path(os.environ[VARIABLE], PLAN).read_text()))
    except OSError as error:
        raise InvalidArgument(
            f"${VARIABLE} is set, but its check is over or runs on another host ({error}): give check_resume a "
            "command that stays on this host"
        ) from None


def connection(urls: Any, options: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """The arguments of a `Cluster`."""
    if (found := plan()) is None:
        return urls, options
    # The script may have set these itself.
    for name in HIDDEN:
        os.environ.pop(name, None)
    return found.endpoints, {key: one for key, one in options.items() if key not in ("tls_ca", "token", "token_file")}


def directory(name: str) -> Path | None:
    """A directory that lasts through the restarts. None outside a check."""
    if plan() is None:
        return None
    path = Path(os.environ[VARIABLE], name)
    path.mkdir(exist_ok=True)
    return path


def target(url: str) -> str:
    """The URL of a checkpoint target."""
    if not url or plan() is None or url.startswith(Path(os.environ[VARIABLE], "target-").as_uri()):
        return url
    path = directory(f"target-{hashlib.sha256(url.rstrip('/').encode()).hexdigest()[:16]}")
    return url if path is None else path.as_uri()


def arguments(words: Iterable[str]) -> list[str]:
    """Those of ``evershardctl``, which gets a target as ``--from=URL``."""
    return [f"--from={target(word[7:])}" if word.startswith("--from=") else word for word in words]
