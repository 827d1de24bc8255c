"""Lets a trainer restart an `Optimizer` as it would PyTorch's: ``type(optimizer)(params, **first_group)``.

Inside a run, `restart_in_place` has that effect on the existing object.

The tables lose their state at the start of the next step. In a run, the last step is committed by then, and the state
of that commit or the repeated code asks for the reset again. So a crash at any point changes no result.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from evershard._torch.grad import Handle, Member, local_optimizers
from evershard._torch.optim import own_state
from evershard._torch.ranks import Ranks
from evershard._torch.tables import rules
from evershard.job import Worker, fenced_writes

_NOT_OPTIONS = ("params", "param_names", "initial_lr")
_ADVICE = (
    "Optimizer takes the model itself: call Optimizer(model, local=optimizer). A trainer can rebuild an existing one "
    "from its class only with the same parameters and the options of its first group, but {}"
)


def accepts_parameters(init: Callable[..., None]) -> Callable[..., None]:
    """Decorates the constructor. Given parameters, it repeats that of the `Optimizer` which has them."""

    @functools.wraps(init)
    def construct(self: Any, /, *args: Any, **kwargs: Any) -> None:
        if "params" in kwargs or (len(args) == 1 and isinstance(args[0], (Iterator, list, tuple))):
            earlier = _earlier(list(args[0] if args else kwargs.pop("params")), kwargs)
            local = earlier._local and _restarted(earlier._local)
            construct(self, earlier._model(), earlier.worker, local=local, distributed=earlier._distributed)
            options = {id(one): _options(group) for group in earlier.param_groups for one in group["params"]}
            for group in self.param_groups[: self._own_groups]:
                group.update(options[id(group["params"][0])])
        else:
            init(self, *args, **kwargs)
            self._model = weakref.ref(args[0] if args else kwargs["model"])

    return construct


def restart_in_place(optimizer: Any, fresh: Any, options: dict[str, Any], resets_tables: bool) -> None:
    """Gives the local optimizer the state and options of `fresh`, if there is one, and then all groups `options`."""
    stateful = [one for one in optimizer.table_weights if resets_tables and rules.has_state(one.table)]
    for weight in (one for one in stateful if one.handle.is_trained or one.handle.steps):
        _require_reset(weight.table, is_shared=not optimizer.table_run.is_exclusive)
    groups, local = optimizer.param_groups, optimizer._local
    if unknown := [key for key in options if key == "params" or not any(key in group for group in groups)]:
        raise TypeError(f"no parameter group has the options {unknown}")
    if fresh is not None and fresh is local:
        raise ValueError("the function in local= has returned the same optimizer again: make it build a new one")
    if fresh is not None:
        for group in local.param_groups[len(fresh.param_groups) :]:
            fresh.add_param_group({**group, "params": list(group["params"])})
        # Schedulers have added keys of their own.
        before, state = [dict(group) for group in local.param_groups], own_state.save(fresh)
        own_state.clear(local)
        own_state.load(local, state)
        for group, earlier in zip(local.param_groups, before):
            group.update({key: value for key, value in earlier.items() if key not in group})
    for group in optimizer.param_groups:
        group.update({key: value for key, value in options.items() if key in group})
    groups.accept()
    optimizer.tables_to_reset = [weight.table.name for weight in stateful if weight.handle.steps]


def inherited_states(members: Sequence[Member], local: torch.optim.Optimizer | None) -> list[str]:
    """The tables whose optimizer state is that of an earlier `Optimizer`, for a new one with this `local`."""
    names = []
    for member in members:
        earlier: Any = member.table_optimizer
        for table, handle in () if earlier is None else member.cluster_weights():
            is_new = local is None or local is not earlier.local_optimizer
            if (is_new and handle.steps and rules.has_state(table)) or table.name in earlier.tables_to_reset:
                names.append(table.name)
    return names


def reset_tables(optimizer: Any, worker: Worker | None, ranks: Ranks | None) -> None:
    """Precedes a push. All ranks must call this."""
    weights = [weight for weight in optimizer.table_weights if weight.table.name in optimizer.tables_to_reset]
    for weight in weights:
        _require_reset(weight.table, worker is not None and optimizer.table_run is None)

    def reset() -> None:
        with contextlib.ExitStack() as stack:
            # `step_timeout` does not count this wait.
            for pause in list(weights[0].table.cluster._catalog.checkpoint_pauses):
                stack.enter_context(pause())
            stack.enter_context(fenced_writes(worker))
            for weight in weights:
                rules.reset_state(weight.table)

    if weights and ranks is not None:
        ranks.once_at_length(reset)
    elif weights:
        reset()
    for weight in (one for one in weights if rules.counts_steps(one.table)):
        weight.handle.steps = 0
        optimizer.has_step_counts = True
    optimizer.tables_to_reset = []


def _require_reset(table: Any, is_shared: bool) -> None:
    for is_refused, reason in (
        (is_shared, "the other workers of its job may be training it"),
        (rules.rule_of(table) is None, "it was opened without its update rule"),
    ):
        if is_refused:
            raise RuntimeError(
                f"a new optimizer cannot reset the optimizer state of table {table.name!r}, because {reason}: pass "
                "keep_table_state=True to continue with that state, or copy the weights to a new Run with start_from="
            )


def _earlier(parameters: list[Any], options: dict[str, Any]) -> Any:
    found = {one.source.member.table_optimizer for one in parameters if isinstance(one, Handle)}
    earlier = found.pop() if len(found) == 1 else None
    if earlier is None or earlier._model() is None:
        raise TypeError(_ADVICE.format("these parameters do not belong to one Optimizer"))
    if _trained(parameters) != _trained([one for group in earlier.param_groups for one in group["params"]]):
        raise TypeError(_ADVICE.format("it has other parameters, so give it a local= optimizer for all local ones"))
    current = earlier.param_groups[0]
    if changed := [key for key, value in options.items() if key not in current or current[key] != value]:
        raise TypeError(_ADVICE.format(f"{changed} differ, so set them in its param_groups"))
    return earlier


def _trained(parameters: list[Any]) -> set[int]:
    return {id(one) for one in parameters if getattr(one, "requires_grad", True)}


def _options(group: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key not in _NOT_OPTIONS}


def _restarted(local: Any) -> torch.optim.Optimizer:
    """An optimizer of the same class, groups and options, without state."""
    accepted = inspect.signature(type(local)).parameters
    given = local_optimizers.plain_groups(local)
    groups = [{**_options(group), "params": list(some)} for group, some in zip(local.param_groups, given)]
    return type(local)(groups, **{key: value for key, value in _options(groups[0]).items() if key in accepted})
