"""Translates between a table's update rule and the options and state of PyTorch's optimizers."""

from __future__ import annotations

import itertools
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch

from evershard import ctl
from evershard._step import residents
from evershard._torch.tables.upload import CHUNK_VALUES, read_rows, read_tensor
from evershard.definitions import FTRL, SGD, Adagrad, Adam, AdamW, RMSprop, SparseAdam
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


def require_initializer(table: Any) -> None:
    """For an embedding that is about to be trained. Two tables of zeros in a dot product would never learn."""
    rule, initializer, layout = table.cluster._catalog.get(table.name)
    if layout and initializer is None and rule is not None and not isinstance(rule, FTRL) and not table.size():
        raise ValueError(
            f"the rows of table {table.name!r} start as zeros, unlike PyTorch's: create it with "
            "initializer=es.Normal(std=1.0), or with es.Zeros() if zeros are intended"
        )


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
    arrays = {key: (v.to_dense() if v.is_sparse else v).detach().cpu().float() for key, v in slots.items()}
    count = len(next(iter(arrays.values()))) if not isinstance(table, Tensor) else 0
    if isinstance(table, Tensor):
        weight = read_tensor(table)
    values = read_rows(table, count) if weight is None else weight.detach().cpu().float()
    _replace(table, np.arange(count, dtype=np.uint64), values, arrays, int(state.get("step", 1)))


def reset_state(table: Any) -> None:
    """Gives each row the optimizer state of a new one. FTRL's state stays, because it determines the weights."""
    rule = rule_of(table)
    is_rowwise = getattr(rule, "rowwise", False)
    names = {"sum"} if is_rowwise else _slot_names(rule)
    if not names:
        return
    for ids, values in [(np.empty(0), read_tensor(table))] if isinstance(table, Tensor) else _large_pieces(table):
        initial = np.full((len(ids), 1) if is_rowwise else values.shape, getattr(rule, "initial_accumulator", 0), "f4")
        _replace(table, ids, values, dict.fromkeys(names, initial), 0)


def _large_pieces(table: Any) -> Iterator[tuple[np.ndarray, Any]]:
    """Each import starts a program, so this joins the pieces of a scan."""
    pieces = []
    for piece in itertools.chain(table.scan(), [None]):
        pieces += [] if piece is None or not len(piece[0]) else [piece]
        if pieces and (piece is None or sum(rows.size for _, rows in pieces) >= 4 * CHUNK_VALUES):
            yield np.concatenate([ids for ids, _ in pieces]), np.concatenate([rows for _, rows in pieces])
            pieces = []


def _replace(table: Any, ids: np.ndarray, values: Any, slots: Mapping[str, Any], steps: int) -> None:
    """Sets the weights and the optimizer state of each row together, or those of a whole tensor."""
    arrays = {f"t.slots.{key}": value for key, value in slots.items()}
    if isinstance(table, Tensor):
        arrays.update({"t": values, "t.steps": np.full(table.blocks, steps)})
    else:
        arrays.update({"t.ids": ids, "t.vectors": values, "t.steps": np.full(len(ids), steps)})
    with tempfile.TemporaryDirectory(prefix="evershard-") as directory:
        path = Path(directory, "state.npz")
        np.savez(path, **{key: np.asarray(array) for key, array in arrays.items()})  # type: ignore[arg-type]
        residents.release(table.cluster, table.name, "a write to a table")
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
