"""Translates between a table's update rule and the options and state of PyTorch's optimizers."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch

from evershard import ctl
from evershard._torch.tables.upload import read_rows, read_tensor
from evershard.definitions import SGD, Adagrad, Adam, AdamW, RMSprop, SparseAdam
from evershard.errors import EvershardError
from evershard.tensor import Tensor

OPTIONS = ("alpha", "centered", "dampening", "eps", "momentum", "nesterov", "weight_decay")
#: Options that change PyTorch's result, for rules that lack them.
_REFUSED = ("amsgrad", "lr_decay", "maximize", "weight_decay")


def rule_of(table: Any) -> Any:
    """The table's update rule; None if this client opened it by name."""
    return table.cluster._catalog.get(table.name).optimizer


def has_state(table: Any) -> bool:
    """Whether the table may keep optimizer state."""
    rule = rule_of(table)
    return not isinstance(rule, SGD) or bool(rule.momentum)


def options_of(rule: Any) -> dict[str, Any]:
    """The rule's options other than the rate, as entries of a parameter group."""
    options = {key: getattr(rule, key) for key in OPTIONS if hasattr(rule, key)}
    return {**options, "betas": (rule.beta1, rule.beta2)} if hasattr(rule, "beta1") else options


def changes_in(group: Mapping[str, Any], initial: Mapping[str, Any], table: Any) -> dict[str, Any]:
    """The fields of the table's rule that a parameter group has changed from the `initial` options."""
    for key in _REFUSED if rule_of(table) is not None else (*_REFUSED, *OPTIONS):
        if group.get(key) and key not in initial:
            raise ValueError(
                f"the update rule of {table.name!r} cannot take {key}={group[key]!r} from a parameter group: open "
                "the table with a rule that has this option, or keep the module local with convert(exclude=...)"
            )
    changes = {key: group[key] for key in OPTIONS if key in initial and group.get(key, initial[key]) != initial[key]}
    if "betas" in initial and tuple(group.get("betas", initial["betas"])) != initial["betas"]:
        changes["beta1"], changes["beta2"] = map(float, group["betas"])
    if "momentum" in changes and bool(changes["momentum"]) != bool(initial["momentum"]):
        raise ValueError(
            f"the momentum of {table.name!r} cannot change from or to 0: create the table with the momentum= that "
            "it needs, or give the scheduler cycle_momentum=False"
        )
    return changes


def counts_steps(table: Any) -> bool:
    """Whether the table's rule needs the optimizer's step count."""
    return isinstance(rule_of(table), SparseAdam)


def bias_correction(betas: tuple[float, float], step: int) -> float:
    """The factor of SparseAdam's rate at a step, from the betas as the servers hold them."""
    beta1, beta2 = (float(np.float32(beta)) for beta in betas)
    return (1 - beta2**step) ** 0.5 / (1 - beta1**step)


def slots_in(state: Mapping[str, Any], table: Any) -> dict[str, torch.Tensor]:
    """The tensors of a PyTorch optimizer's state for one weight, checked against the table's rule."""
    rule = rule_of(table)
    given = {key: value for key, value in state.items() if key != "step" and isinstance(value, torch.Tensor)}
    if given.keys() != _slot_names(rule) and given and state.get("step", 1):
        raise ValueError(
            f"the optimizer state of {table.name!r} has {sorted(given)}, which does not fit its rule {rule!r}: "
            "convert with the rule that the run used, or load only the weights"
        )
    return given if given.keys() == _slot_names(rule) else {}


def import_state(table: Any, state: Mapping[str, Any], weight: torch.Tensor | None = None) -> None:
    """Gives a table the state of a PyTorch optimizer. Its rows become `weight`, or else stay as they are."""
    slots = slots_in(state, table)
    if not slots:
        return
    arrays = {f"t.slots.{key}": (v.to_dense() if v.is_sparse else v).detach().cpu().float() for key, v in slots.items()}
    shape, steps = next(iter(arrays.values())).shape, int(state.get("step", 1))
    if isinstance(table, Tensor):
        arrays.update({"t": read_tensor(table), "t.steps": np.full(table.blocks, steps)})
    else:
        rows = read_rows(table, shape[0]) if weight is None else weight.detach().cpu().float()
        arrays.update({"t.ids": np.arange(shape[0], dtype=np.uint64), "t.vectors": rows})
        arrays["t.steps"] = np.full(shape[0], steps)
    with tempfile.TemporaryDirectory(prefix="evershard-") as directory:
        path = Path(directory, "state.npz")
        np.savez(path, **{key: np.asarray(array) for key, array in arrays.items()})  # type: ignore[arg-type]
        report = ctl.run(table.cluster, "table", "import", str(path), f"--table={table.name}", "--array=t", "--yes")
    if not report["optimizer_state"]:
        raise EvershardError(f"the optimizer state of {table.name!r} was not imported: {report['notes']}")


def _slot_names(rule: Any) -> set[str]:
    slots = {"momentum_buffer"} if getattr(rule, "momentum", 0) else set()
    if isinstance(rule, Adagrad) and not rule.rowwise:
        return {"sum"}
    if isinstance(rule, (Adam, AdamW, SparseAdam)):
        return {"exp_avg", "exp_avg_sq"}
    if isinstance(rule, RMSprop):
        return {"square_avg", *slots, *(["grad_avg"] if rule.centered else [])}
    return slots
