"""Refuses or reports, before training starts, what would fail or differ from plain Lightning under `run_trainer`."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

from evershard._frameworks.lightning import private as lightning
from evershard._torch.grad import local_optimizers
from evershard._torch.optim import Optimizer
from evershard._torch.tables import rules
from evershard.errors import OptimizerWarning

_WITHOUT_RUN = (
    "remove the callback, or replace run_trainer() by evershard.torch.convert() and include_tables() in the module's "
    "setup(), and resume with ckpt_path="
)


def check_trainer(trainer: Any, package: Any, has_fitted: bool) -> None:
    strategies, callbacks = package.strategies, package.callbacks
    finders = (callbacks.LearningRateFinder, callbacks.BatchSizeFinder)
    averagers = (callbacks.StochasticWeightAveraging, getattr(callbacks, "WeightAveraging", ()))
    averages = any(isinstance(one, averagers) for one in trainer.callbacks)
    is_plain = isinstance(trainer.strategy, (strategies.SingleDeviceStrategy, strategies.DDPStrategy))
    is_plain &= not isinstance(trainer.strategy, strategies.DeepSpeedStrategy)
    for is_refused, what, remedy in (
        (not is_plain, type(trainer.strategy).__name__, "use one device, or strategy='ddp'"),
        (lightning.starts_ranks_by_pickling(trainer), "ranks that are spawned or forked", "use strategy='ddp'"),
        (trainer.fast_dev_run, "fast_dev_run, whose step would count", "use max_steps= and another name"),
        (trainer.reload_dataloaders_every_n_epochs > 1, "reload_dataloaders_every_n_epochs above 1", "use 0 or 1"),
        (any(isinstance(one, finders) for one in trainer.callbacks), "the Tuner", "tune with another Trainer"),
        (averages, "callbacks that average weights, which write the tables before a step has committed", _WITHOUT_RUN),
        (has_fitted, "a second fit()", "use a new Trainer and model, with another name or stage="),
    ):
        if is_refused:
            raise ValueError(f"run_trainer() does not support {what}: {remedy}")


def check_rates(trainer: Any, package: Any, optimizer: Optimizer) -> None:
    """A script that has used ``table_groups`` sets the tables' options itself."""
    groups: Any = optimizer.param_groups
    local = optimizer.local_optimizer
    if groups.is_layout_known or local is None:
        return
    used = {id(one): group for group in groups for one in group["params"]}
    pairs = zip(local.param_groups, local_optimizers.plain_groups(local))
    asked = {id(one): group for group, parameters in pairs for one in parameters}
    differing: dict[str, list[str]] = {}
    for weight in optimizer.table_weights:
        key, rule = id(weight.handle), rules.rule_of(weight.table)
        if key in asked and weight.handle.is_trained and type(rule).__name__ == type(local).__name__:
            ours, theirs = _options(used[key], weight.options), _options(asked[key], {})
            if found := [f"{name}={ours[name]:g}, not {one:g}" for name, one in theirs.items() if one != ours[name]]:
                differing.setdefault(", and ".join(found), []).append(weight.table.name)
    if differing:
        found_options, tables = next(iter(differing.items()))
        raise ValueError(
            f"the options in configure_optimizers() do not reach the tables {tables}, which would train with "
            f"{found_options}: give run_trainer() a rule with the same values, or give the local optimizer only the "
            "other parameters"
        )
    frozen = [one for one in optimizer.table_weights if id(one.handle) not in asked and not one.handle.is_trained]
    tuners = [one for one in trainer.callbacks if isinstance(one, package.callbacks.BaseFinetuning)]
    if frozen and tuners:
        warnings.warn(
            f"if a fine-tuning callback unfreezes the tables {[one.table.name for one in frozen]}, the fit will fail, "
            "because its rate cannot reach them: set their rate in optimizer.table_groups in configure_optimizers(), "
            "or keep them local with convert={'exclude': [...]}",
            OptimizerWarning,
            stacklevel=1,
        )

        def finetune(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            before = [one for one in frozen if not one.handle.is_trained]
            original(*args, **kwargs)
            if not groups.is_layout_known and (names := [one.table.name for one in before if one.handle.is_trained]):
                raise RuntimeError(
                    f"a fine-tuning callback has unfrozen the tables {names}, which its rate cannot reach: write "
                    "optimizer.table_groups[0]['lr'] = ... beside that call in finetune_function(), and start again"
                )

        for tuner in tuners:
            lightning.wrap(tuner, "finetune_function", finetune)


def _options(group: dict[str, Any], defaults: dict[str, Any]) -> dict[str, float]:
    """As they were before a scheduler changed them."""
    options = {**defaults, **group, "lr": group.get("initial_lr", group.get("lr", 0))}
    return {name: float(options.get(name, 0)) for name in ("lr", "weight_decay")}
