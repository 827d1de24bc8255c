"""Checks the arguments of `Run`, before it creates or discards anything."""

from __future__ import annotations

import dataclasses
import numbers
import operator
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Literal

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from evershard._local_state.mirror import check_option
from evershard._run.start import migration
from evershard._run.start.driver import Driver
from evershard._run.stored import differences
from evershard._run.stored.layers import is_sharded
from evershard._torch.grad import Remote
from evershard._torch.layers import find_members
from evershard._torch.ranks import world_size
from evershard.errors import InvalidArgument

_INDEPENDENT = "independent workers (distributed=False, or a staleness other than 0)"


@dataclasses.dataclass(frozen=True)
class Arguments:
    """As `Run` documents them."""

    rule: Any
    local: Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer] | None
    dense: Any
    fresh: bool
    launch_id: str | None
    step_timeout: float | None
    overlap: bool | None
    resident: bool | None
    cache_bytes: int | None
    commit: str
    start_from: str | Mapping[str, Any] | None
    stage: str | None
    migrate: migration.Entries | None
    device: torch.device | str | int | None
    convert: Mapping[str, Any] | None
    ddp: Mapping[str, Any] | None
    staleness: int | None
    distributed: bool | Literal["sharded"] | None
    rank: int | None
    workers: int | None
    if_lost: str | None
    directory: str | os.PathLike | None
    mirror: bool | None
    harmless: Collection[str]
    accept: Collection[str]
    plain_files: bool | None
    job: Mapping[str, Any]
    driver: Driver | None

    @property
    def has_local_optimizer(self) -> bool:
        return self.local is not None or self.driver is not None

    @property
    def averaging(self) -> bool | Literal["sharded"]:
        """`distributed`, with its default."""
        return bool(self.staleness == 0) if self.distributed is None else self.distributed

    @property
    def is_distributed(self) -> bool:
        """False for independent workers."""
        return bool(self.averaging)

    @property
    def overlaps(self) -> bool:
        """`overlap`, with its default. Independent workers could not read a step's result early."""
        return self.is_distributed if self.overlap is None else self.overlap

    def check(self, name: str, model: nn.Module) -> None:
        _check_model(model, self.rule, self.local, self.fresh or bool(self.convert))
        _check_life(name, model, self.start_from, self.stage, self.ddp)
        _check_recovery(self.launch_id, self.step_timeout)
        _check_job(self.staleness, self.distributed, self.if_lost, self.job)
        _check_overlap(self.overlap, self.staleness)
        _check_residence(self.resident, self.cache_bytes)
        migration.check_option(self.migrate)
        check_option(self.mirror)
        _check_harmless(self.harmless)
        differences.check_option(self.accept)
        if not isinstance(self.plain_files, (bool, type(None))):
            raise TypeError(f"plain_files must be True, False or None, not {self.plain_files!r}")
        if self.commit not in ("auto", "manual"):
            raise InvalidArgument(f"commit must be 'auto' or 'manual', not {self.commit!r}")
        if self.is_distributed:
            _check_ranks(dense=self.dense, rank=self.rank, workers=self.workers)
        else:
            _check_independent(self.staleness, self.local, self.fresh, self.ddp)
        if not self.has_local_optimizer and self.dense is None:
            require_trained(model, not self.is_distributed, is_converted=False)


def _check_model(model: Any, rule: Any, local: Any, converts: bool) -> None:
    if not isinstance(model, nn.Module) or isinstance(model, DistributedDataParallel):
        raise TypeError(f"Run takes a module that is not wrapped in DDP, not a {type(model).__name__}")
    if local is not None and not callable(local):
        raise TypeError("local= takes a function from the parameters to an optimizer, such as torch.optim.Adam")
    if rule is None and (converts or not find_members(model)):
        raise ValueError("Run needs the tables' update rule to convert a model: pass one, such as es.Adagrad(lr=0.05)")


def _check_life(name: str, model: nn.Module, start_from: Any, stage: Any, ddp: Any) -> None:
    if not isinstance(stage, (str, type(None))):
        raise TypeError(f"stage= takes a string, not a {type(stage).__name__}")
    if not isinstance(start_from, (str, Mapping, type(None))):
        raise TypeError(f"start_from= takes a state dict or the name of a run, not a {type(start_from).__name__}")
    if isinstance(start_from, str) and start_from == name:
        raise InvalidArgument(f"run {name!r} cannot start from itself: pass stage= to continue it on new data")
    if ddp and is_sharded(model):
        raise InvalidArgument("a model that FSDP2 has sharded is not wrapped in DDP: remove ddp=")


def _check_recovery(launch_id: Any, step_timeout: Any) -> None:
    if not isinstance(launch_id, (str, type(None))):
        raise TypeError(f"launch_id= takes a string, not a {type(launch_id).__name__}")
    if launch_id == "":
        raise InvalidArgument("launch_id= is empty: pass a value that is new for each launch, and kept by its restarts")
    if isinstance(step_timeout, bool) or not isinstance(step_timeout, (numbers.Real, type(None))):
        raise TypeError(f"step_timeout= takes seconds, not a {type(step_timeout).__name__}")
    if step_timeout is not None and not float(step_timeout) > 0:
        raise InvalidArgument(f"step_timeout must be None or above 0, not {step_timeout}")


def require_trained(model: nn.Module, is_independent: bool, is_converted: bool) -> None:
    """For a run without `local` and `dense`. Embeddings count only once `convert` has chosen those to move."""
    movable = () if is_converted else (nn.Embedding, nn.EmbeddingBag)
    others = (module for module in model.modules() if not isinstance(module, movable))
    parameters = (one for module in others for one in module.parameters(recurse=False))
    if any(one.requires_grad and not isinstance(one, Remote) for one in parameters):
        remedy = "dense= to share them through the cluster" if is_independent else "local= to train them"
        raise ValueError(f"the model has parameters that stay local: pass {remedy}, or freeze them")


def _check_overlap(overlap: Any, staleness: int | None) -> None:
    if not isinstance(overlap, (bool, type(None))):
        raise TypeError(f"overlap must be True, False or None, not {overlap!r}")
    if overlap and staleness != 0:
        raise ValueError(f"overlap=True is for synchronous steps: remove it, or staleness={staleness}")


def _check_harmless(harmless: object) -> None:
    if not isinstance(harmless, (list, tuple, set)) or not all(isinstance(name, str) for name in harmless):
        raise TypeError(f"harmless= takes a list of names, such as ['budget', 'model.cache'], not {harmless!r}")


def _check_residence(resident: object, cache_bytes: object) -> None:
    if not isinstance(resident, (bool, type(None))):
        raise TypeError(f"resident must be True, False or None, not {resident!r}")
    if isinstance(cache_bytes, bool) or not isinstance(cache_bytes, (numbers.Integral, type(None))):
        raise TypeError(f"cache_bytes= takes a whole number, not a {type(cache_bytes).__name__}")
    if cache_bytes is not None and not 0 <= int(cache_bytes) < 1 << 63:
        raise InvalidArgument(f"cache_bytes must be None or from 0 to 2**63 - 1, not {cache_bytes}")


def _check_job(staleness: int | None, distributed: Any, if_lost: str | None, job: Mapping[str, Any]) -> None:
    if unknown := sorted(job.keys() - {"lease", "aggregate", "sums", "checkpoints"}):
        known = "lease, aggregate, sums and checkpoints"
        raise TypeError(f"Run has no argument {unknown[0]!r}: of a job's, it takes {known}")
    if staleness is not None and operator.index(staleness) < 0:
        raise InvalidArgument(f"staleness must be None or at least 0, not {staleness}")
    condition = "" if staleness == 0 else f" with staleness={staleness}"
    for name, value, allowed in (
        ("distributed", distributed, (None, False) if condition else (None, False, True, "sharded")),
        ("aggregate", job.get("aggregate"), (None,) if condition else (None, "sum", "mean")),
        ("sums", job.get("sums", "f32"), ("f32",) if condition else ("f32", "bf16")),
    ):
        if value not in allowed:
            raise InvalidArgument(f"{name} must be one of {allowed}{condition}, not {value!r}")
    if if_lost not in (None, "error", "continue", "restore"):
        raise InvalidArgument(f"if_lost must be None, 'error', 'continue' or 'restore', not {if_lost!r}")


def _check_ranks(**options: Any) -> None:
    """Refuses the options of independent workers."""
    for name, value in options.items():
        if value is not None:
            raise InvalidArgument(f"{name}= is for {_INDEPENDENT}: remove it, or pass one of these")


def _check_independent(staleness: int | None, local: Any, fresh: bool, ddp: Any) -> None:
    """Refuses what needs ranks that step and restart together."""
    for is_given, problem in (
        (local is not None, "would each train their own copy of the layers: replace local= by dense="),
        (fresh, "start at different times, so fresh=True would discard the others' training: use a new name"),
        (ddp is not None, "do not use DDP: remove ddp="),
        (staleness == 0 and world_size() > 1, "cannot share a process group with staleness=0: do not initialize one"),
    ):
        if is_given:
            raise InvalidArgument(f"{_INDEPENDENT} {problem}")
