"""The PyTorch functions that Evershard wraps, because they have no hooks.

All behave as before for models without weights on a cluster.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
import torch.library
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import lr_scheduler

from evershard import timing
from evershard._torch import kept_state, local_layers, local_optimizers, rules
from evershard._torch.dense_layer import layers_of
from evershard._torch.exchange import loss_scaling
from evershard._torch.members import find_members
from evershard._torch.optimizer import Optimizer
from evershard._torch.remote import REMEDY, Remote
from evershard._torch.rows import Rows
from evershard.cluster import Cluster

_kernels = torch.library.Library("aten", "IMPL")
_can_alias = torch.ops.aten._has_compatible_shallow_copy_type.default


def install() -> None:
    """Installs the wrappers; idempotent."""
    if hasattr(nn.Module.requires_grad_, "_is_evershard"):
        return
    _wrap(getattr(torch.amp, "GradScaler", None) or torch.cuda.amp.GradScaler, "scale", _record_scale)
    _wrap(torch.optim.Optimizer, "add_param_group", _add_local_parameters)
    _wrap(torch.optim.Optimizer, "load_state_dict", _load_plain_state)
    _wrap(getattr(lr_scheduler, "LRScheduler", None) or lr_scheduler._LRScheduler, "step", _step_all_groups)
    _wrap(nn.Module, "requires_grad_", _requires_grad_with_handles)
    _wrap(nn.Module, "load_state_dict", _record_load)
    if dist.is_available():
        _wrap(dist, "_broadcast_coalesced", _broadcast_local)
        _wrap(DistributedDataParallel, "_build_params_for_reducer", _expect_dense_handles)
        _wrap(DistributedDataParallel, "join_hook", _join_with_tables)
    _wrap(Cluster, "restore", _record_restore)
    local_optimizers.find_existing()
    timing.profiler_range = _profiler_range
    # ``other.data = weight.data`` reaches neither hook of a tensor subclass, but asks this operator first.
    if hasattr(_can_alias, "decompose"):
        _kernels.impl("_has_compatible_shallow_copy_type", _refuse_aliases, "PythonTLSSnapshot")


def _wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    # A private function that another version of PyTorch lacks must not prevent the import.
    if name.startswith("_") and not hasattr(owner, name):
        return
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    wrapped._is_evershard = True  # type: ignore[attr-defined]
    setattr(owner, name, wrapped)


def _profiler_range(name: str) -> Any:
    return torch.profiler.record_function(name).__enter__() if torch.autograd._profiler_enabled() else None


def _refuse_aliases(target: torch.Tensor, values: torch.Tensor) -> bool:
    if isinstance(values, Remote) and not isinstance(target, Remote):
        raise RuntimeError(f"a local tensor cannot share memory with {values.source.name}: {REMEDY}")
    return bool(_can_alias.decompose(target, values))


def _add_local_parameters(original: Any, self: Any, param_group: Any) -> None:
    original(self, param_group)
    if not isinstance(self, Optimizer):
        local_optimizers.remove_handles(self)


def _load_plain_state(original: Any, self: Any, state_dict: Any) -> None:
    if "_plain_groups" not in vars(self):
        return original(self, state_dict)
    state_dict, tables = local_optimizers.split_plain(self, state_dict)
    for handle, (_, state) in tables.items():
        rules.slots_in(state, handle.source.table)
    original(self, state_dict)
    for handle, (group, state) in tables.items():
        table = handle.source.table
        rules.import_state(table, state)
        if group.get("lr") != getattr(rules.rule_of(table), "lr", None):
            warnings.warn(
                f"the saved learning rate {group.get('lr')} does not apply to {table.name!r}: load the state into "
                "evershard.torch.Optimizer(model, local=optimizer)",
                stacklevel=3,
            )
    return None


def _step_all_groups(original: Any, self: Any, *args: Any, **kwargs: Any) -> Any:
    # A scheduler state of plain PyTorch lacks the rates of the tables' groups.
    optimizer = getattr(self, "optimizer", None)
    if isinstance(optimizer, Optimizer) and hasattr(self, "base_lrs"):
        groups = optimizer.param_groups
        if len(self.base_lrs) == len(groups) - optimizer._own_groups:
            self.base_lrs = [*(group["initial_lr"] for group in groups[: optimizer._own_groups]), *self.base_lrs]
    return original(self, *args, **kwargs)


def _requires_grad_with_handles(original: Any, self: Any, requires_grad: bool = True) -> Any:
    # Without convert() or an Optimizer, handles are not among the parameters that PyTorch visits.
    for module in self.modules():
        if isinstance(module, Rows):
            module._handle.requires_grad_(requires_grad)
        for layer in layers_of(module):
            for handle in layer.handles.values():
                handle.requires_grad_(requires_grad)
    return original(self, requires_grad)


def _record_load(original: Any, self: Any, *args: Any, **kwargs: Any) -> Any:
    result = original(self, *args, **kwargs)
    local_layers.record_load(self.parameters())
    return result


def _record_restore(original: Any, *args: Any, **kwargs: Any) -> Any:
    report = original(*args, **kwargs)
    kept_state.record_restore()
    return report


def _record_scale(original: Any, self: Any, outputs: Any) -> Any:
    if self.is_enabled():
        loss_scaling.set()
    return original(self, outputs)


def _broadcast_local(original: Any, group: Any, tensors: list, *args: Any, **kwargs: Any) -> Any:
    # DDP copies one rank's weights to the others, but the ranks already share those on the cluster.
    local = [tensor for tensor in tensors if not isinstance(tensor, Remote)]
    return original(group, local or [torch.empty(0, device=one.device) for one in tensors], *args, **kwargs)


def _expect_dense_handles(original: Any, self: Any) -> Any:
    # The empty gradient that DDP gets for a table is dense, also for sparse=True.
    parameters, are_sparse = original(self)
    return parameters, [sparse and not isinstance(one, Remote) for one, sparse in zip(parameters, are_sparse)]


def _join_with_tables(original: Any, self: Any, **kwargs: Any) -> Any:
    hook = original(self, **kwargs)
    optimizers = {member._optimizer for member in find_members(self)} - {None}
    for optimizer in sorted(optimizers, key=lambda optimizer: optimizer._weights[0].table.name):
        optimizer._extend_join(self, hook)
    return hook
