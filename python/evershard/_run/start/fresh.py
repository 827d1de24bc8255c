"""``fresh=True``: finds out what would refuse the new run, and only then discards the old one."""

from __future__ import annotations

import contextlib
import functools
import secrets
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from evershard._run.start import arguments, quotas
from evershard._run.stored.membership import Membership
from evershard._torch.ranks import on_first_rank
from evershard.errors import AccessDenied, Conflict, UnknownTable
from evershard.tensor import table_dtype_name


def _check_local(local: Any, model: nn.Module, moving: list[Any]) -> None:
    """Tries the options of a PyTorch optimizer. The script's own function may have effects, so it runs only once."""
    kind = local.func if isinstance(local, functools.partial) else local
    if local is None:
        arguments.require_trained(model, False, is_converted=True, moving=moving)
    elif isinstance(kind, type) and kind.__module__.startswith("torch.optim."):
        # Other errors may be due to the stand-in's device.
        with contextlib.suppress(RuntimeError):
            local([nn.Parameter(torch.zeros(1, 1))])


def discard(
    job: Membership,
    model: nn.Module,
    given: arguments.Arguments,
    is_warm: bool,
    weights: dict[str, Any],
    device: torch.device,
) -> None:
    """Removes the job, before `convert` replaces the tables of these `weights`. All ranks must call this."""
    rule, options = given.rule, given.convert or {}

    def remove_job() -> None:
        existing = sorted(weights.keys() & set(job.cluster.tables()))
        if existing:
            _check_tables(job, existing[0], max(one.shape[1] for one in weights.values()), rule, options)
        if existing or job.found:
            is_dynamic = any(map(options.get, ("admission", "eviction", "unbounded")))
            shapes = {
                name: (0 if is_dynamic or (one.is_meta and not is_warm) else len(one), one.shape[1])
                for name, one in weights.items()
            }
            quotas.require_room(job, shapes, rule, table_dtype_name(options.get("table_dtype", "f32")))
        if job.found:
            job.check_definition()
            job.cluster.remove_job(job.name)

    if job.found and given.driver is None:
        _check_local(given.local, model, list(weights.values()))
    on_first_rank(remove_job, device)


def _check_tables(job: Membership, existing: str, dim: int, rule: Any, options: Mapping[str, Any]) -> None:
    """The servers check a role and a definition before the table's name."""
    try:
        with contextlib.suppress(UnknownTable):
            job.cluster.drop_table(f"absent-{secrets.token_hex(16)}")
    except AccessDenied as error:
        remedy = "use another name, or a token that may drop tables"
        raise AccessDenied(f"fresh=True has left run {job.name!r} unchanged: {remedy} ({error})") from None
    rules = {key: options[key] for key in ("admission", "eviction") if key in options}
    with job.cluster._another() as other, contextlib.suppress(Conflict):
        other.create_table(existing, dim, rule, options.get("initializer"), **rules)
