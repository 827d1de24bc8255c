"""Moves the embeddings of a PyTorch model to the cluster.

A module is converted by changing its class, so its hooks, its options and every reference to it stay valid.
"""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from evershard._torch.handle import Handle
from evershard._torch.lookahead import Lookahead
from evershard._torch.modules import Embedding, EmbeddingBag, EmbeddingGroup
from evershard._torch.rows import Rows
from evershard._torch.upload import has_row, upload_rows
from evershard.definitions import SGD, Adagrad, Constant, Normal, Uniform
from evershard.errors import Conflict
from evershard.hashing import hash_ids

#: The converted modules of this process, by cluster and table number.
_converted: weakref.WeakValueDictionary = weakref.WeakValueDictionary()


class _Converted:
    _is_converted = True

    def reset_parameters(self) -> None:
        warnings.warn(
            "reset_parameters() leaves a table unchanged: initialize before convert()", stacklevel=2
        )


class ConvertedEmbedding(_Converted, Embedding, nn.Embedding):  # type: ignore[misc]
    """Remains an ``nn.Embedding`` for code that selects modules by type."""


class ConvertedEmbeddingBag(_Converted, EmbeddingBag, nn.EmbeddingBag):  # type: ignore[misc]
    """Remains an ``nn.EmbeddingBag`` for code that selects modules by type."""


def convert(
    model: nn.Module,
    cluster: Any,
    optimizer: Any = None,
    *,
    name: str = "model",
    seed: int = 0,
    exclude: Iterable[str] = (),
) -> nn.Module:
    """Turns every ``nn.Embedding`` and ``nn.EmbeddingBag`` of a model into a table, in place.

    New tables get the current weights; existing tables keep their rows. All ranks may call this at the same
    time. Weights on the meta device are not uploaded: the servers generate PyTorch's initial distribution.
    An embedding that cannot move, such as one tied to an ``nn.Linear``, stays local with a warning.

    Args:
        model: not yet wrapped in ``DistributedDataParallel``.
        cluster: an :class:`evershard.Cluster`.
        optimizer: the tables' update rule, such as ``es.Adagrad(lr=0.05)``. None opens existing tables.
        name: a table is called ``<name>.<module path>``. Different models need different names.
        seed: combined with each table's name to seed weights on the meta device.
        exclude: paths of modules that stay local, together with their children.

    Returns:
        The same model.

    Raises:
        Conflict: a table exists with another dim, optimizer or seed.
    """
    if any(isinstance(module, DistributedDataParallel) for module in model.modules()):
        raise ValueError("convert the model before wrapping it in DistributedDataParallel")
    paths = [exclude] if isinstance(exclude, str) else exclude
    excluded = {module for path in paths for module in model.get_submodule(path).modules()}
    move(model, cluster, optimizer, lambda path: ".".join(filter(None, (name, path))), seed, excluded)
    return model


def move(
    model: nn.Module, cluster: Any, optimizer: Any, name_of: Callable[[str], str], seed: int, excluded: set
) -> None:
    """`convert` with a function from module path to table name. The model is unchanged if this raises."""
    configs = {module: config for parent in model.modules() for module, config in _torchrec_tables(parent)}
    opened = []
    for path, modules in _movable(model, excluded):
        name = name_of(path)
        table = _open(cluster, name, modules[0], optimizer, configs.get(modules[0]), seed)
        if _converted.setdefault((cluster, table.number), modules[0]) is not modules[0]:
            warnings.warn(
                f"table {name!r} is shared with another model of this process: use name= to separate them",
                stacklevel=3,
            )
        opened.append((table, modules))
    if any(not modules[0].sparse for _, modules in opened) and _moves_unused_rows(optimizer):
        cluster._catalog.warn_once(
            f"{type(optimizer).__name__} with these options updates only the rows of each batch, while PyTorch "
            "updates all rows of a dense embedding: use plain SGD or Adagrad for equal results, or accept the "
            "difference with sparse=True"
        )
    for table, modules in opened:
        weight = modules[0].weight
        like = torch.empty(0, dtype=weight.dtype, device="cpu" if weight.is_meta else weight.device)
        handle = Handle(like, weight.requires_grad)
        for module in modules:
            del module.weight
            module.__class__ = (
                ConvertedEmbedding if isinstance(module, nn.Embedding) else ConvertedEmbeddingBag
            )
            vars(module).update(table=table, lr=None, _handle=handle)
    for module in model.modules():
        if isinstance(module, Rows):
            module._list_handles()
        elif _batches_lookups(module):
            tables = [
                (child, config) for child, config in _torchrec_tables(module) if isinstance(child, Rows)
            ]
            plan = [
                (child, (0, feature), None) for child, config in tables for feature in config.feature_names
            ]
            module.forward = Lookahead(module, plan)


def _moves_unused_rows(optimizer: Any) -> bool:
    if isinstance(optimizer, (SGD, Adagrad)):
        return bool(optimizer.weight_decay or getattr(optimizer, "momentum", 0))
    return hasattr(torch.optim, type(optimizer).__name__)


def _batches_lookups(module: nn.Module) -> bool:
    if "forward" in vars(module) or isinstance(module, (EmbeddingGroup, nn.ModuleDict, nn.ModuleList)):
        return False
    return any(isinstance(child, Rows) for child in module.modules())


def _movable(model: nn.Module, excluded: set) -> Iterator[tuple[str, list[Any]]]:
    """For each embedding weight that can move: the first path to it, and the modules that share it."""
    users: dict[int, list[Any]] = {}
    for module in model.modules():
        for parameter in module.parameters(recurse=False):
            users.setdefault(id(parameter), []).append(module)
    for path, module in model.named_modules():
        if (
            not isinstance(module, (nn.Embedding, nn.EmbeddingBag))
            or isinstance(module, Rows)
            or module in excluded
        ):
            continue
        sharing = users.get(id(module.weight), [module])
        if not _is_plain(module):
            reason = "it has custom methods or a computed weight"
        elif not all(_is_plain(other) and other not in excluded for other in sharing):
            reason = "its weight is tied to a local module"
        elif module.weight.dtype == torch.float64:
            reason = "it is float64 and tables store float32"
        else:
            if module is sharing[0] and module.weight.numel():
                yield path, sharing
            continue
        warnings.warn(
            f"embedding {path!r} stays local because {reason}: train it with the local optimizer, "
            "and list it in exclude= to silence this warning",
            stacklevel=4,
        )


def _is_plain(module: nn.Module) -> bool:
    """Whether it is an embedding that differs from PyTorch's only in how it is initialized."""
    if list(module._parameters) != ["weight"] or "forward" in vars(module):
        return False
    for kind in type(module).__mro__:
        if kind in (nn.Embedding, nn.EmbeddingBag):
            return True
        if any(key == "__call__" or not key.startswith(("__", "reset_parameters")) for key in vars(kind)):
            break
    return False


def _torchrec_tables(module: Any) -> list[tuple[Any, Any]]:
    """The embedding modules of a TorchRec collection, with their configs."""
    for children, configs in (
        ("embedding_bags", "_embedding_bag_configs"),
        ("embeddings", "_embedding_configs"),
    ):
        if isinstance(module._modules.get(children), nn.ModuleDict) and configs in vars(module):
            return [(module._modules[children][config.name], config) for config in vars(module)[configs]]
    return []


def _initializer(module: Any, config: Any, seed: int) -> Any:
    """The server's equivalent of the module's initial distribution; None if there is none."""
    if config is None:
        return Normal(std=1.0, seed=seed) if type(module) in (nn.Embedding, nn.EmbeddingBag) else None
    if getattr(config.init_fn, "func", None) is not nn.init.uniform_:
        return None
    low, high = config.init_fn.keywords.get("a", 0.0), config.init_fn.keywords.get("b", 1.0)
    return Constant(low) if low == high else Uniform(low, high, seed)


def _open(cluster: Any, name: str, module: Any, optimizer: Any, config: Any, seed: int) -> Any:
    """Creates or finds the module's table, and returns it once it has its initial rows."""
    weight = module.weight
    rows, dim = weight.shape
    initializer = _initializer(module, config, int(hash_ids(f"{seed}:{name}")) % (1 << 64))
    if optimizer is None:
        table = Embedding(None, dim, table=name, cluster=cluster).table
        is_generated = bool(table.pull([-1]).any())
    else:
        if weight.is_meta and initializer is None:
            weight = _run_initializer(name, module, config)
        is_generated = weight.is_meta
        try:
            table = cluster.create_table(name, dim, optimizer, initializer if is_generated else None)
        except Conflict:
            # One process may build the model on the meta device and another with weights.
            is_generated = not is_generated
            table = cluster.create_table(name, dim, optimizer, initializer if is_generated else None)
            if is_generated and table.size() <= (module.padding_idx is not None):
                raise Conflict(
                    f"table {name!r} was created from the meta device and would ignore these weights: "
                    "drop it, and convert the model that has the weights first"
                ) from None
    if is_generated:
        if module.padding_idx is not None:
            upload_rows(table, torch.zeros(1, dim, device="cpu"), module.padding_idx)
    elif optimizer is not None and not weight.is_meta:
        upload_rows(table, weight)
    elif not has_row(table, rows - 1):
        raise Conflict(
            f"table {name!r} lacks some of its {rows} rows: convert the model with the weights first"
        )
    return table


def _run_initializer(name: str, module: Any, config: Any) -> torch.Tensor:
    if config is None:
        raise ValueError(f"the initial distribution of {name!r} is unknown: build that module on the CPU")
    weight = torch.empty_like(module.weight, device="cpu").normal_()
    config.init_fn(weight)
    return weight
