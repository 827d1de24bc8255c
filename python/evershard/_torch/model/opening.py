"""Creates or finds the table of an embedding that `convert` moves, and gives it its initial rows."""

from __future__ import annotations

import dataclasses
import math
from typing import Any, NamedTuple

import torch
from torch import nn

from evershard._torch.compat import private
from evershard._torch.grad import local_optimizers
from evershard._torch.layers import Embedding
from evershard._torch.tables import plain_integer, rules, upload
from evershard.definitions import Constant, Normal, Uniform
from evershard.errors import Conflict
from evershard.hashing import hash_ids

CONVERT_AGAIN = "Convert with the table's settings to keep it. Otherwise use another name=, or if_exists='replace'"
_SAMPLE_ROWS = 1024


class Dynamic(NamedTuple):
    """The arguments of `convert` for tables whose rows come and go. The servers generate all their initial rows."""

    admission: Any = None
    eviction: Any = None
    unbounded: bool = False
    initializer: Any = None


class Opened(NamedTuple):
    """The result of `open_table`."""

    table: Any
    #: Whether this call uploaded all rows.
    is_uploaded: bool
    dynamic: Dynamic | None


def _initializer(module: Any, config: Any, seed: int) -> Any:
    """The server's equivalent of the module's initial distribution; None if there is none."""
    if config is None:
        return Normal(std=1.0, seed=seed) if type(module) in (nn.Embedding, nn.EmbeddingBag) else None
    if getattr(config.init_fn, "func", None) is not nn.init.uniform_:
        return None
    low, high = config.init_fn.keywords.get("a", 0.0), config.init_fn.keywords.get("b", 1.0)
    return Constant(low) if low == high else Uniform(low, high, seed)


def check_initializer(name: str, module: Any, config: Any, dynamic: Dynamic | None, given: Any, is_new: bool) -> None:
    """Raises if the servers would generate other rows than the script has asked for. It precedes `open_table`."""
    given = given if dynamic is None else dynamic.initializer
    if given is not None or (dynamic is None and (config is not None or not module.weight.is_meta)):
        return
    if _initializer(module, config, 0) is None:
        remedy = "build that module on the CPU, or pass initializer=" if dynamic is None else "pass initializer="
        raise ValueError(f"the initial distribution of {name!r} is unknown: {remedy}")
    if is_new and config is None and _is_initialized_by_script(module):
        raise ValueError(
            f"the script has initialized {name!r}, but the servers generate the rows of a table that is on the meta "
            "device, is unbounded, or has admission= or eviction=: pass the distribution, as in "
            "initializer=es.Normal(std=0.02), or convert={'initializer': ...} to a run"
        )


def _is_initialized_by_script(module: Any) -> bool:
    """PyTorch's constructor draws from N(0, 1), and then clears the padding row."""
    weight = module.weight
    padding = plain_integer(module.padding_idx)
    if not weight.is_inference() and private.version_of(weight) > 1 + (padding is not None):
        return True
    # A write through ``.data`` does not count in the version, and only real weights show it.
    ids = [] if weight.is_meta else [at for at in range(min(len(weight), _SAMPLE_ROWS)) if at != padding]
    sample = weight.detach()[ids].double()
    if not sample.numel():
        return False
    # N(0, 1) exceeds this less often than once in a million times.
    tolerance = 6 * math.sqrt(2 / sample.numel()) + 30 / sample.numel()
    return not abs(sample.square().mean().log()) <= tolerance


def has_generated_rows(cluster: Any, name: str) -> bool:
    """Whether the table exists, with other initial rows than zeros."""
    return name in cluster.tables() and bool(cluster.table(name).pull([-1]).any())


def open_table(
    cluster: Any,
    name: str,
    module: Any,
    optimizer: Any,
    config: Any,
    seed: int,
    dtype: str,
    dynamic: Dynamic | None,
    given: Any,
) -> Opened:
    """Creates or finds the module's table, and returns it once it has its initial rows.

    `given` is the initializer for a weight on the meta device, or None.
    """
    is_uploaded = False
    weight = module.weight
    (rows, dim), padding = weight.shape, plain_integer(module.padding_idx)
    initializer = _initializer(module, config, _seed(seed, name))
    if optimizer is None:
        table = Embedding(None, dim, table=name, cluster=cluster).table
        is_generated = dynamic is None and bool(table.pull([-1]).any())
        # Only a dynamic table lacks this row, and a reader must not add it.
        if is_generated and padding is not None and not upload.has_row(table, padding):
            dynamic = Dynamic()
        if dynamic is not None:
            return Opened(table, False, dynamic)
    elif dynamic is not None:
        options = {"admission": dynamic.admission, "eviction": dynamic.eviction, "dtype": dtype}
        initializer = _dynamic_initializer(name, dynamic.initializer, initializer, seed)
        try:
            return Opened(cluster.create_table(name, dim, optimizer, initializer, **options), False, dynamic)
        except Conflict as error:
            raise _explain(error) from None
    else:
        if given is not None:
            initializer = _dynamic_initializer(name, given, None, seed)
        if weight.is_meta and initializer is None:
            weight = _run_initializer(module, config)
        is_generated = weight.is_meta
        try:
            table = cluster.create_table(name, dim, optimizer, initializer if is_generated else None, dtype=dtype)
        except Conflict as first:
            # One process may build the model on the meta device and another with weights.
            is_generated = not is_generated
            try:
                table = cluster.create_table(name, dim, optimizer, initializer if is_generated else None, dtype=dtype)
            except Conflict as second:
                raise _explain(first, second) from None
            if is_generated and table.size() <= (padding is not None):
                raise Conflict(
                    f"table {name!r} was created from the meta device and would ignore these weights: "
                    "drop it, and convert the model that has the weights first"
                ) from None
    if is_generated:
        if padding is not None:
            upload.upload_rows(table, torch.zeros(1, dim, device="cpu"), padding)
        if optimizer is not None and not table.pull([-1]).any():
            # Without its last row, a reader would take a table of zeros for an incomplete upload.
            upload.upload_rows(table, torch.zeros(1, dim, device="cpu"), rows - 1)
    elif optimizer is not None and not weight.is_meta:
        is_uploaded = upload.upload_rows(table, weight, finish=lambda: _carry_state(table, module.weight))
    elif not upload.has_row(table, rows - 1):
        raise Conflict(
            f"table {name!r} lacks some of its {rows} rows: convert the model with the weights first, or pass the "
            "admission=, eviction= or unbounded= that the table was converted with"
        )
    # A handle that has written does not follow a restore by another rank.
    return Opened(cluster.table(name), is_uploaded, None)


def _seed(*parts: Any) -> int:
    return int(hash_ids(":".join(map(str, parts)))) % (1 << 64)


def _dynamic_initializer(name: str, given: Any, default: Any, seed: int) -> Any:
    """Tables that share an initializer get different random rows."""
    if given is None:
        return default
    return dataclasses.replace(given, seed=_seed(seed, name, given.seed)) if hasattr(given, "seed") else given


def _explain(*conflicts: Conflict) -> Conflict:
    """Reports the attempt with fewer differences, since the user gave neither attempt's initializer."""
    message = min(map(str, conflicts), key=lambda text: "initializer is " in text)
    if "initializer is " in message:
        message += ". The initializer of a converted table follows from seed=, initializer= and the weight's device"
    return Conflict(f"{message}. {CONVERT_AGAIN}")


def _carry_state(table: Any, weight: torch.Tensor) -> None:
    """Continues from the state of an optimizer that has trained the weight in this process."""
    for optimizer in local_optimizers.holding(weight):
        state = optimizer.state.get(weight, {})
        try:
            if state.get("step", 1):
                rules.import_state(table, state, weight)
                # `Handle.take_over` keeps the attributes.
                vars(weight).update(steps=int(state.get("step", 0)))
        except ValueError as error:
            # That matters only if the script goes on with this optimizer.
            local_optimizers.lost_states[optimizer] = str(error)


def _run_initializer(module: Any, config: Any) -> torch.Tensor:
    weight = torch.empty_like(module.weight, device="cpu").normal_()
    config.init_fn(weight)
    return weight
