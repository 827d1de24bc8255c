"""What a restart must know about the loaders, optimizers and metrics of other libraries. It imports none of them."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from typing import Any

from torch.utils.data import IterableDataset


def _is_instance(value: Any, module: str, name: str) -> bool:
    return issubclass(type(value), getattr(sys.modules.get(module), name, ()))


# accelerate.


def is_prepared(loader: Any) -> bool:
    """Whether accelerate has prepared this loader."""
    return _is_instance(loader, "accelerate.data_loader", "DataLoaderAdapter")


def has_usable_state(loader: Any) -> bool:
    """A prepared loader always has ``state_dict()``. It works only with the stateful option, and omits the shuffle."""
    return not is_prepared(loader) or (loader.use_stateful_dataloader and isinstance(loader.dataset, IterableDataset))


def base_of(loader: Any) -> Any:
    """The loader that makes the batches."""
    return loader.base_dataloader if is_prepared(loader) else loader


def receives_batches(loader: Any) -> bool:
    """Whether another rank makes this loader's batches."""
    return _is_instance(loader, "accelerate.data_loader", "DataLoaderDispatcher") and loader.state.process_index > 0


def total_batch_size(loader: Any) -> int | None:
    """The samples of all ranks in one batch of a prepared loader. accelerate's property fails for a dispatching one."""
    if not _is_instance(loader, "accelerate.data_loader", "DataLoaderDispatcher"):
        return getattr(loader, "total_batch_size", None)
    size: int | None = getattr(base_of(loader).batch_sampler, "batch_size", None)
    return size if size is None or loader.split_batches else size * int(loader.state.num_processes)


def has_started_early(loader: Any) -> bool:
    """Whether its first pass has begun in its constructor, and so draws no seed."""
    return is_prepared(loader) and bool(loader.use_stateful_dataloader)


def ends_pass(loader: Any, state: Any) -> bool:
    """A prepared loader marks the state after its last batch as finished, and would start another pass from it."""
    return is_prepared(loader) and bool(state.get("_iterator_finished"))


# bitsandbytes.


def derived_attributes(module: object) -> tuple[str, ...]:
    """At its first call, an 8-bit layer moves references to its weight and scales there. ``state_dict()`` has both."""
    return ("state",) if _is_instance(module, "bitsandbytes.nn.modules", "Linear8bitLt") else ()


# TRL.


def forward_before_trl(module: object) -> object:
    """The ``forward`` that a trainer of TRL has replaced by one with a fused output layer, or None."""
    attributes = vars(module)
    # For mixed precision, accelerate wraps it once more.
    function = getattr(attributes.get("_original_forward", attributes.get("forward")), "__func__", None)
    if not inspect.isfunction(function) or not function.__globals__.get("__name__", "").startswith("trl."):
        return None
    cell = dict(zip(function.__code__.co_freevars, function.__closure__ or ())).get("original_forward")
    return None if cell is None or function.__code__.co_name != "_fused_forward" else cell.cell_contents


def remove_trl_forward(module: object) -> None:
    for name in ("forward", "_original_forward"):
        vars(module).pop(name, None)


# Optimizers.


def is_zero(optimizer: Any) -> bool:
    return _is_instance(optimizer, "torch.distributed.optim", "ZeroRedundancyOptimizer")


def is_keyed(optimizer: Any) -> bool:
    """Whether it is one of TorchRec's."""
    return _is_instance(optimizer, "torchrec.optim.keyed", "KeyedOptimizer")


def keyed_leaves(optimizer: Any) -> Iterator[Any]:
    """The optimizers inside TorchRec's wrappers whose ``state`` is their own, and not a merged copy."""
    inner = [one for _, one in getattr(optimizer, "optimizers", ())] or [vars(optimizer).get("_optimizer")]
    if not all(map(is_keyed, inner)):
        yield optimizer
        return
    for one in inner:
        yield from keyed_leaves(one)


# torchmetrics.


def is_metric(module: Any) -> bool:
    return _is_instance(module, "torchmetrics.metric", "Metric")


def metric_values(metric: Any, persistent: bool = False) -> dict[str, Any]:
    """What it has accumulated. Its ``state_dict()`` has the `persistent` values, and leaves out the others."""
    return {name: getattr(metric, name) for name in metric._defaults if metric._persistent[name] == persistent}


def metric_updates(metric: Any) -> int:
    return int(metric._update_count)


def set_metric(metric: Any, values: dict[str, Any], updates: int) -> None:
    """Follows its ``reset()``."""
    vars(metric).update(values, _update_count=updates)
