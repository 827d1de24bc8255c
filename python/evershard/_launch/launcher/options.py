"""Checks the flags that torchrun passes to the backend."""

from __future__ import annotations

import math
import os
from typing import NamedTuple

from torch.distributed.elastic.rendezvous import RendezvousParameters

from evershard._sandbox import sandbox
from evershard.errors import InvalidArgument

_LEASE_SECONDS = 4.0
_LEASE_SECONDS_MIN = 1.0
_LEASE_SECONDS_MAX = 3600.0
#: torchrun's own default.
_TIMEOUT_SECONDS = 900.0
_KEYS = ("lease", "launch", "join_timeout", "timeout")


class Options(NamedTuple):
    endpoints: str
    name: str
    seats: int
    local_address: str | None
    lease: float
    #: The scheduler's id of this submission, or "".
    key: str
    #: How often the scheduler has started this submission again.
    requeues: int
    #: How long a host with a seat waits for missing hosts.
    join_timeout: float
    #: How long a host without ranks waits for the servers, or for the host of seat 0.
    timeout: float
    #: Whether ``check_resume`` or ``evershard-chaos`` runs the command.
    is_tested: bool


def read(given: RendezvousParameters) -> Options:
    if given.min_nodes != given.max_nodes:
        raise InvalidArgument(
            f"--rdzv-backend evershard refuses --nnodes {given.min_nodes}:{given.max_nodes}, because another number "
            f"of ranks changes the results: pass --nnodes {given.min_nodes}, and further hosts wait as spares"
        )
    # The first is torchrun's default.
    if given.run_id in ("none", ""):
        raise InvalidArgument(
            "--rdzv-backend evershard needs --rdzv-id: pass a name that only this job's hosts use. Under "
            "`accelerate launch`, set PET_RDZV_ID instead"
        )
    endpoints = given.endpoint or os.environ.get("EVERSHARD_ENDPOINTS")
    if not endpoints:
        raise InvalidArgument("--rdzv-backend evershard needs the servers' URLs in --rdzv-endpoint")
    if unknown := sorted(given.config.keys() - set(_KEYS)):
        raise InvalidArgument(f"--rdzv-backend evershard has no --rdzv-conf {unknown[0]}: use {', '.join(_KEYS)}")
    lease = _seconds(given, "lease", _LEASE_SECONDS)
    if not _LEASE_SECONDS_MIN <= lease <= _LEASE_SECONDS_MAX:
        raise InvalidArgument(
            f"--rdzv-conf lease={lease:g} must be from {_LEASE_SECONDS_MIN:g} to {_LEASE_SECONDS_MAX:g} seconds"
        )
    return Options(
        endpoints=endpoints,
        name=given.run_id,
        seats=given.max_nodes,
        local_address=given.local_addr,
        lease=lease,
        key=str(given.get("launch", "")),
        requeues=int(os.environ.get("SLURM_RESTART_COUNT") or 0),
        join_timeout=_seconds(given, "join_timeout", math.inf),
        timeout=_seconds(given, "timeout", _TIMEOUT_SECONDS),
        is_tested=bool(os.environ.get(sandbox.VARIABLE)),
    )


def _seconds(given: RendezvousParameters, key: str, default: float) -> float:
    text = given.get(key, default)
    try:
        seconds = float(text)
    except (TypeError, ValueError):
        seconds = math.nan
    if not seconds > 0:
        raise InvalidArgument(f"--rdzv-conf {key}={text} must be a number of seconds above 0")
    return seconds
