"""Creates or finds the tables of the embeddings that `convert` moves, and gives them their initial rows."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from evershard import _many_tables
from evershard._id_types import IdType
from evershard._torch.compat import private
from evershard._torch.grad import local_optimizers
from evershard._torch.layers import find_table
from evershard._torch.tables import plain_integer, rules, upload, uploaded
from evershard.catalog import Catalog, Definition, Retunable, rule_in
from evershard.cluster import Cluster
from evershard.definitions import Constant, Initializer, Normal, Optimizer, Uniform
from evershard.errors import Conflict
from evershard.hashing import hash_ids
from evershard.table import Table

CONVERT_AGAIN = (
    "Convert with the table's settings to keep it. A Run that gets them in convert={'modules': ...} can change them at "
    "a new stage. Otherwise use another name=, or if_exists='replace'"
)
_SAMPLE_ROWS = 1024


class Dynamic(NamedTuple):
    """The arguments of `convert` for tables whose rows come and go. The servers generate all their initial rows."""

    admission: Any = None
    eviction: Any = None
    unbounded: bool = False
    initializer: Any = None


class Settings(NamedTuple):
    """The arguments of `convert` that all its tables share."""

    cluster: Cluster
    #: None only finds tables.
    optimizer: Optimizer | Retunable | None
    seed: int
    dtype: str
    dynamic: Dynamic | None
    #: For weights on the meta device.
    initializer: Initializer | None
    #: False for a run, which gives each table its `Wanted.known_rows`.
    records_rows: bool = False


class Wanted(NamedTuple):
    """An embedding that needs a table."""

    name: str
    module: nn.Embedding | nn.EmbeddingBag
    #: TorchRec's config of the table, or None.
    config: object
    #: If they differ from `name`: the table that it opens, and the name from which a new table's seed derives.
    stored_as: str = ""
    seeded_as: str = ""
    #: How many rows are recorded for the table. It has had them all, so one that it lacks was removed.
    known_rows: int = 0


class _Found(NamedTuple):
    table: Table
    #: Whether the servers generate its initial rows.
    is_generated: bool
    dynamic: Dynamic | None = None


class Opened(NamedTuple):
    """A table that has its initial rows."""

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
    """Raises if the servers would generate other rows than the script has asked for. It precedes `open_tables`."""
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


def with_known_rows(wanted: Sequence[Wanted], embeddings: Mapping[str, Mapping[str, object]]) -> list[Wanted]:
    """Adds the `known_rows` of the tables among the `embeddings` of a run's description."""
    rows = {one["table"]: count for one in embeddings.values() if isinstance(count := one["rows"], int)}
    return [one if one.stored_as else one._replace(known_rows=rows.get(one.name, 0)) for one in wanted]


def has_generated_rows(cluster: Any, name: str) -> bool:
    """Whether the table exists, with other initial rows than zeros."""
    return name in cluster.tables() and bool(cluster.table(name).pull([-1]).any())


def open_tables(
    wanted: Sequence[Wanted], settings: Settings, existing: Collection[str]
) -> Iterator[tuple[Wanted, Opened]]:
    """Creates or finds the tables, many at a time, and yields each once it has its initial rows.

    The `existing` names come first, so that the caller can refuse one before the others are created.
    """
    # The rules of a dynamic table act per shard, and its number decides the shard of each row.
    is_ordered = settings.dynamic is not None and settings.optimizer is not None
    together: dict[bool, list[Wanted]] = {True: [], False: []}
    alone: list[Wanted] = []
    for one in wanted:
        is_new = (one.stored_as or one.name) not in existing
        if is_new and settings.optimizer is not None:
            # The table was dropped.
            one = one._replace(known_rows=0)
        is_alone = (is_ordered and is_new) or _needs_own_weight(one, settings)
        (alone if is_alone else together[one.name in existing]).append(one)
    for group in (together[True], *([one] for one in alone), together[False]):
        yield from zip(group, _open(group, settings) if group else ())


def _needs_own_weight(one: Wanted, settings: Settings) -> bool:
    """Whether this process builds the rows of a weight on the meta device. It may have memory for only one such."""
    if settings.optimizer is None or settings.dynamic is not None or settings.initializer is not None:
        return False
    return one.module.weight.is_meta and _initializer(one.module, one.config, 0) is None


def _open(group: Sequence[Wanted], settings: Settings) -> list[Opened]:
    cluster, is_writer = settings.cluster, settings.optimizer is not None
    weights = [initial_weight(one, settings) for one in group]
    paddings = [plain_integer(one.module.padding_idx) for one in group]
    found = _create_all(group, settings, weights) if is_writer else _find_all(group, settings, paddings)
    stored = [table for table, is_generated, dynamic in found if not is_generated and dynamic is None]
    recorded = dict(zip(stored, uploaded.counts_of(stored, is_writer))) if settings.records_rows else {}
    group = [one._replace(known_rows=recorded.get(table, one.known_rows)) for one, (table, _, _) in zip(group, found)]
    generated = [table for table, is_generated, dynamic in found if is_writer and is_generated and dynamic is None]
    blank = {table for table, has_values in zip(generated, _generate_values(generated)) if not has_values}
    required: list[tuple[Table, list[int]]] = []
    uploads: dict[nn.Module, upload.Upload] = {}
    added_rows, padding_rows, last_rows = [], [], []
    for one, weight, padding, (table, is_generated, dynamic) in zip(group, weights, paddings, found):
        if dynamic is not None:
            continue
        if is_generated:
            zeros = torch.zeros(1, table.dim, device="cpu")
            if padding is not None:
                padding_rows.append(upload.Upload(table, zeros, padding))
            if table in blank and len(weight) > one.known_rows:
                # Without its last row, a reader would take a table of zeros for an incomplete upload.
                last_rows.append(upload.Upload(table, zeros, len(weight) - 1))
        elif len(weight) <= one.known_rows:
            continue
        elif is_writer and not weight.is_meta and one.known_rows:
            added_rows.append(upload.Upload(table, weight[one.known_rows :], one.known_rows))
        elif is_writer and not weight.is_meta:
            uploads[one.module] = upload.Upload(table, weight, finish=_state_carrier(table, one.module.weight))
        else:
            required.append((table, [len(weight) - 1]))
    for (table, (last,)), exists in zip(required, _many_tables.existing(required)):
        if not exists[0]:
            raise Conflict(
                f"table {table.name!r} lacks some of its {last + 1} rows: convert the model with the weights first, "
                "or pass the admission=, eviction= or unbounded= that the table was converted with"
            )
    upload.upload_rows([*uploads.values(), *added_rows, *padding_rows])
    upload.upload_rows(last_rows)
    if is_writer:
        sizes = {table: len(weight) for weight, (table, _, _) in zip(weights, found)}
        uploaded.record([(table, sizes[table]) for table, count in recorded.items() if count < sizes[table]])
    everything = (*uploads.values(), *added_rows, *padding_rows, *last_rows)
    written = [one.table.name for one in everything if one.written]
    complete = {module for module, one in uploads.items() if one.has_written_all}
    # A handle that has written does not follow a restore by another rank.
    reopened = {name: table or cluster.table(name) for name, table in zip(written, _many_tables.find(cluster, written))}
    return [
        Opened(reopened.get(table.name, table), one.module in complete, dynamic)
        for one, (table, _, dynamic) in zip(group, found)
    ]


def _generate_values(tables: Sequence[Table]) -> list[bool]:
    """Whether each has other initial rows than zeros."""
    return [bool(row.any()) for row in tables[0].cluster.pull_many([(one, [-1]) for one in tables])] if tables else []


def _find_all(group: Sequence[Wanted], settings: Settings, paddings: Sequence[int | None]) -> list[_Found]:
    cluster = settings.cluster
    tables = [
        find_table(table or one.name, cluster, one.module.weight.shape[1], None, None)
        for one, table in zip(group, _many_tables.find(cluster, [one.name for one in group]))
    ]
    if settings.dynamic is not None:
        return [_Found(table, False, settings.dynamic) for table in tables]
    found = [_Found(*pair) for pair in zip(tables, _generate_values(tables))]
    # Only a dynamic table lacks this row, and a reader must not add it.
    padded = [(one.table, [row]) for one, row in zip(found, paddings) if one.is_generated and row is not None]
    lacking = {table for (table, _), exists in zip(padded, _many_tables.existing(padded)) if not exists[0]}
    return [one._replace(dynamic=Dynamic()) if one.table in lacking else one for one in found]


def _create_all(group: Sequence[Wanted], settings: Settings, weights: Sequence[torch.Tensor]) -> list[_Found]:
    admission, eviction, *_ = settings.dynamic or Dynamic()
    layouts = [(weight.shape[1], "reject", admission, eviction, settings.dtype) for weight in weights]
    definitions = [
        (one.stored_as or one.name, Definition(rule_in(settings.optimizer), next(initializers(one, settings)), layout))
        for one, layout in zip(group, layouts)
    ]
    tables = _many_tables.create(settings.cluster, definitions, IdType.SIGNED)
    refused = [name for (name, _), table in zip(definitions, tables) if table is None]
    with _many_tables.looking_up(settings.cluster, refused):
        return [
            _Found(table, definition.initializer is not None, settings.dynamic)
            if table is not None
            else _create(one, settings, weight.is_meta)
            for one, weight, (_, definition), table in zip(group, weights, definitions, tables)
        ]


def _create(one: Wanted, settings: Settings, is_meta: bool) -> _Found:
    """For a table that the servers have refused with its first definition."""
    conflicts = []
    for initializer in initializers(one, settings):
        try:
            table = create_as(one.stored_as or one.name, one, settings, initializer)
        except Conflict as conflict:
            conflicts.append(conflict)
            continue
        ignores_weights = settings.dynamic is None and initializer is not None and not is_meta
        if ignores_weights and table.size() <= (one.module.padding_idx is not None):
            raise Conflict(
                f"table {one.name!r} was created from the meta device and would ignore these weights: "
                "drop it, and convert the model that has the weights first"
            )
        return _Found(table, initializer is not None, settings.dynamic)
    raise _explain(*conflicts)


def create_as(name: str, one: Wanted, settings: Settings, initializer: Initializer | None) -> Table:
    """Creates or finds a table with the embedding's definition, and writes no row."""
    admission, eviction, *_ = settings.dynamic or Dynamic()
    create = functools.partial(settings.cluster.create_table, admission=admission, eviction=eviction, id_dtype="int64")
    return create(name, one.module.weight.shape[1], settings.optimizer, initializer, dtype=settings.dtype)  # type: ignore[arg-type]


def initializers(one: Wanted, settings: Settings) -> Iterator[Initializer | None]:
    """That of a new table, and then the others that an existing one may have. None stands for uploaded rows.

    One process may build the model on the meta device and another with weights.
    """

    def generating(name: str) -> Initializer | None:
        given = settings.initializer if settings.dynamic is None else settings.dynamic.initializer
        default = _initializer(one.module, one.config, _seed(settings.seed, name))
        return _dynamic_initializer(name, given, default, settings.seed)  # type: ignore[no-any-return]

    first = generating(one.seeded_as or one.name)
    if settings.dynamic is not None:
        yield first
    else:
        yield from (first, None) if one.module.weight.is_meta else (None, first)
    others = map(generating, [one.name, *Catalog.origin_of(settings.cluster, one.name).names])
    yield from (other for other in dict.fromkeys(others) if other != first)


def initial_weight(one: Wanted, settings: Settings) -> torch.Tensor:
    """It is on the meta device only if the servers can generate it."""
    return _run_initializer(one.module, one.config) if _needs_own_weight(one, settings) else one.module.weight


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


def _state_carrier(table: Table, weight: torch.Tensor) -> Callable[[], None] | None:
    """The call of `_carry_state`, if there is a state."""
    states = (optimizer.state.get(weight) for optimizer in local_optimizers.holding(weight))
    has_state = any(state and state.get("step", 1) for state in states)
    return functools.partial(_carry_state, table, weight) if has_state else None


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
