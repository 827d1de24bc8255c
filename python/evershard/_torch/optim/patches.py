"""What the wrappers of compat/patches.py do for converted models, optimizers and DDP."""

from __future__ import annotations

from typing import Any

import torch

from evershard import timing
from evershard._step import threads
from evershard._torch.compat import meta_writes, patches, private
from evershard._torch.grad import REMEDY, Remote, backward, clipping, local_optimizers
from evershard._torch.layers import Rows, find_members, layers_of
from evershard._torch.optim import groups, schedulers
from evershard._torch.optim.optimizer import Optimizer


def install() -> None:
    """Installs what must precede a conversion. The other wrappers wait for the first weight on a cluster."""
    patches.wrap("add group", _add_local_parameters)
    schedulers.install()
    meta_writes.install()
    patches.first_weight.add(_wrap_for_handles)
    timing.profiler_range = _profiler_range
    threads.find_owner = backward.find_starter


def _wrap_for_handles() -> None:
    wrappers: dict[str, Any] = {
        "total norm": clipping.norm_of_rows,
        "clip": clipping.scale_rows,
        "clip by norm": clipping.scale_rows,
        "step scheduler": _step_all_groups,
        "new lambda scheduler": _with_table_values,
        "new multiplying scheduler": _with_table_values,
        "new cyclic scheduler": _with_table_values,
        "new one-cycle scheduler": _with_table_values,
        "plateau scheduler's lists": _with_table_values,
        "requires grad": _requires_grad_with_handles,
        "broadcast": _broadcast_local,
        "DDP parameters": _expect_dense_handles,
        "DDP join": _join_with_tables,
    }
    for name, wrapper in wrappers.items():
        patches.wrap(name, wrapper)
    patches.watch_aliases(_refuse_aliases)


def _profiler_range(name: str) -> Any:
    return torch.profiler.record_function(name).__enter__() if private.is_profiling() else None


def _refuse_aliases(target: torch.Tensor, values: torch.Tensor) -> None:
    if isinstance(values, Remote) and not isinstance(target, Remote):
        raise RuntimeError(f"a local tensor cannot share memory with {values.source.name}: {REMEDY}")


def _add_local_parameters(original: Any, self: Any, param_group: Any) -> None:
    patches.first_optimizer.install()
    original(self, param_group)
    if not isinstance(self, Optimizer):
        local_optimizers.remove_handles(self)


def _step_all_groups(original: Any, self: Any, *args: Any, **kwargs: Any) -> Any:
    # A scheduler state of plain PyTorch lacks the rates of the tables' groups.
    optimizer = getattr(self, "optimizer", None)
    if isinstance(optimizer, Optimizer) and hasattr(self, "base_lrs"):
        tables = optimizer.param_groups[: optimizer._own_groups]
        if len(self.base_lrs) == len(optimizer.param_groups) - len(tables):
            self.base_lrs = [*(group["initial_lr"] for group in tables), *self.base_lrs]
    return original(self, *args, **kwargs)


def _with_table_values(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
    """For the schedulers whose lists all have a value for each group."""
    optimizer: Any = args[0] if args else kwargs.get("optimizer")

    def completed(value: Any) -> Any:
        is_list = isinstance(value, (list, tuple)) and isinstance(optimizer, Optimizer)
        if not is_list or optimizer._local is None or len(value) != len(optimizer._local.param_groups):
            return value
        return groups.with_tables(value, optimizer.param_groups[: optimizer._own_groups], optimizer._local)

    original(self, *map(completed, args), **{key: completed(value) for key, value in kwargs.items()})


def _requires_grad_with_handles(original: Any, self: Any, requires_grad: bool = True) -> Any:
    # Without convert() or an Optimizer, handles are not among the parameters that PyTorch visits.
    for module in self.modules():
        if isinstance(module, Rows):
            module.weight_handle.requires_grad_(requires_grad)
        for layer in layers_of(module):
            for handle in layer.handles.values():
                handle.requires_grad_(requires_grad)
    return original(self, requires_grad)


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
    optimizers = {one for member in find_members(self) if isinstance(one := member.table_optimizer, Optimizer)}
    for optimizer in sorted(optimizers, key=lambda optimizer: optimizer.table_weights[0].table.name):
        optimizer._extend_join(self, hook)
    return hook
