"""``fresh=True``: finds out what would refuse the new run, and only then discards the old one."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from evershard._run import arguments, quotas
from evershard._run.membership import Membership
from evershard._torch.ranks import on_first_rank
from evershard.errors import AccessDenied, Conflict, UnknownTable
from evershard.tensor import table_dtype_name


class LocalOptimizer:
    """Calls ``local=``. The optimizer that trains is made after the conversion and DDP's broadcast."""

    def __init__(self, local: Any, model: nn.Module):
        self._local, self._model = local, model
        self._trial: Any = None
        self._has_hooks = False

    def try_out(self, moving: list[Any]) -> None:
        """Precedes the conversion of these weights."""
        if self._local is None:
            return arguments.require_trained(self._model, False, is_converted=True, moving=moving)
        values = [(one, one.data) for one in moving if not one.is_meta]
        try:
            # An optimizer may allocate its state at once.
            for weight, data in values:
                weight.data = data[:0]
            with torch.random.fork_rng(devices=[]):
                hooks, self._trial = RemovableHandle.next_id, self._call()
            self._has_hooks = hooks != RemovableHandle.next_id
        finally:
            for weight, data in values:
                weight.data = data

    def make(self) -> Any:
        """A function that adds hooks or uses up an iterator works once. The conversion has adapted that result."""
        trial, self._trial = self._trial, None
        if trial is None:
            return None if self._local is None else self._call()
        if self._has_hooks:
            return trial
        try:
            made = self._call()
        except Exception:
            return trial
        pairs = zip(trial.param_groups, made.param_groups)
        return trial if any(old["params"] and not new["params"] for old, new in pairs) else made

    def _call(self) -> Any:
        made = self._local(list(self._model.parameters()))
        if made is not None and not hasattr(made, "param_groups"):
            raise TypeError(f"local= must return an optimizer, not a {type(made).__name__}")
        return made


def discard(
    job: Membership,
    local: LocalOptimizer,
    rule: Any,
    options: Mapping[str, Any],
    is_warm: bool,
    weights: dict[str, Any],
    device: torch.device,
) -> None:
    """Removes the job, before `convert` replaces the tables of these `weights`. All ranks must call this."""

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

    if job.found:
        local.try_out(list(weights.values()))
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
