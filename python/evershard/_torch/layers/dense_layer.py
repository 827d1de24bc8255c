"""Keeps ``to()`` and ``state_dict()`` working on a layer whose parameters `DenseParameters` has taken."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import nn

from evershard._torch.compat import private
from evershard._torch.compat.private import eager
from evershard._torch.layers.restarts import LOADED_ROWS
from evershard._torch.layers.state import local_only, report_unloaded


def layers_of(module: nn.Module) -> list[DenseLayer]:
    """One entry for each `DenseParameters` that has parameters of this module itself."""
    return vars(module).get("_cluster_layers", [])


class DenseLayer:
    """The hooks of one `DenseParameters` on one module."""

    _last_hook: int | None = None

    def __init__(self, dense: Any, owner: nn.Module, numbers: dict[str, int]):
        self.dense = dense
        self.owner = owner
        #: For each attribute, its position in ``dense.tensors``.
        self.numbers = numbers
        self.handles = {f"_{name}_handle": dense._handles[number] for name, number in numbers.items()}
        vars(owner).update(_cluster_layers=[*layers_of(owner), self])
        private.override_conversion(owner, partial(_apply, owner))
        self._hooks = (
            *private.add_state_hooks(owner, partial(DenseLayer._save, self), partial(DenseLayer._check, self)),
            owner.register_forward_pre_hook(partial(_before_forward, self)).id,
        )
        if owner is dense.module:
            self._last_hook = owner.register_forward_hook(partial(_after_forward, self), always_call=True).id

    def remove(self) -> None:
        """Removes the hooks, the handles and the pulled values."""
        private.remove_hooks(self.owner, self._hooks, self._last_hook)
        private.override_conversion(self.owner, None)
        for name in ("_cluster_layers", *self.numbers, *self.handles):
            vars(self.owner).pop(name, None)
            private.parameters_of(self.owner).pop(name, None)

    def pull(self) -> dict[str, torch.Tensor]:
        """The values on the cluster, by attribute."""
        if not self.numbers:
            return {}
        tensors = list(self.dense.tensors.values())
        pulled = self.dense.cluster.pull_many([tensors[number] for number in self.numbers.values()])
        return {
            name: torch.from_numpy(v).to(getattr(self.owner, name)) for name, v in zip(self.numbers, pulled)
        }

    def _save(self, module: nn.Module, state: dict, prefix: str, metadata: Any) -> None:
        if self.dense.table_checkpoints is not None:
            self.dense.table_checkpoints.refuse_jobs()
        for name in self.handles:
            state.pop(prefix + name, None)
        if local_only.get():
            return
        self.dense.before_whole_read()
        self.dense.prepare_tensors()
        state.update({prefix + name: values for name, values in self.pull().items()})

    def _check(self, state: dict, prefix: str, *_: Any) -> None:
        listed = private.parameters_of(self.owner)
        state.update({prefix + name: h for name, h in self.handles.items() if name in listed})
        if local_only.get():
            return None
        if self.dense.table_checkpoints is not None:
            return self._load(state, prefix)
        # A restarted worker that loads its local state must not roll back the weights that all workers share.
        self.dense._reopen(self.numbers.values())
        self.dense.matches_loaded_rows = True
        for name, current in self.pull().items():
            saved = state.pop(prefix + name, None)
            if saved is None or not torch.equal(saved.to(current), current):
                report_unloaded(
                    self.dense,
                    f"did not restore the weights of {self.dense.name!r} on the cluster",
                    "use DenseParameters.load_state_dict() or cluster.restore()",
                    is_mixed=saved is not None,
                )
        return None

    def _load(self, state: dict, prefix: str) -> None:
        """After `include_tables`: writes the saved parameters, and the module's buffers, to the cluster."""
        dense = self.dense
        dense.table_checkpoints.refuse_jobs()
        dense._reopen(self.numbers.values())
        dense.prepare_tensors()
        tensors = list(dense.tensors.values())
        saved = [(tensors[n], state.pop(prefix + name)) for name, n in self.numbers.items() if prefix + name in state]
        if self.owner is dense.module:
            for name in dense.shared_buffers.tensors:
                saved += dense.shared_buffers.stored(name, state[prefix + name]) if prefix + name in state else []
        with dense.table_checkpoints.writing([tensor for tensor, _ in saved]):
            for tensor, values in saved:
                tensor.assign(values)
        dense.rows_begin_with = LOADED_ROWS
        dense._is_stale = True


@eager
def _before_forward(layer: DenseLayer, owner: nn.Module, arguments: tuple) -> None:
    layer.dense._pull_if_stale(owner)


@eager
def _after_forward(layer: DenseLayer, *_: Any) -> None:
    layer.dense._is_running = False


def _apply(owner: nn.Module, convert: Any, *args: Any, **kwargs: Any) -> nn.Module:
    listed = {}
    for layer in layers_of(owner):
        for name, (key, handle) in zip(layer.numbers, layer.handles.items()):
            setattr(owner, name, convert(getattr(owner, name)))
            handle.follow(convert)
            if key in private.parameters_of(owner):
                listed[key] = private.parameters_of(owner).pop(key)
    try:
        return private.convert_plainly(owner, convert, *args, **kwargs)
    finally:
        private.parameters_of(owner).update(listed)
