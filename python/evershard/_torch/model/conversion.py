"""Moves the embeddings of a PyTorch model to the cluster.

A module is converted by changing its class, so its hooks, its options and every reference to it stay valid.
"""

from __future__ import annotations

import functools
import gc
import inspect
import secrets
import warnings
import weakref
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from evershard import _many_tables
from evershard._torch.compat import patches, private
from evershard._torch.grad import MAX_PULL_BYTES, Handle, local_layers, local_optimizers
from evershard._torch.layers import (
    CollectionLookahead,
    Embedding,
    EmbeddingBag,
    Rows,
    TableWeight,
    check_consistency,
    lookahead,
    restarts,
    ties,
)
from evershard._torch.model import plain_models
from evershard._torch.model import subclasses as derived
from evershard._torch.model.opening import (
    Dynamic,
    Settings,
    Wanted,
    check_initializer,
    has_generated_rows,
    open_tables,
    with_known_rows,
)
from evershard._torch.ranks import on_first_rank
from evershard._torch.tables import made_up, plain_path, rules, table_names, upload
from evershard.catalog import Retunable
from evershard.definitions import SGD, Adagrad, Adam, Admission, Eviction, Initializer, SparseAdam
from evershard.errors import Conflict, ModelWarning, OptimizerWarning
from evershard.job import step_of
from evershard.tensor import table_dtype_name

#: The converted modules of this process, by cluster and table number.
_converted: weakref.WeakValueDictionary = weakref.WeakValueDictionary()

plain_models.install()


class Caller(NamedTuple):
    """What a `Run` adds to a conversion."""

    #: Runs on all ranks before tables are replaced. It gets the weights by table name, and the device for collectives.
    before_replacing: Callable[[dict[str, torch.Tensor], torch.device], None] | None = None
    #: Whether existing tables may have other options of the update rule.
    may_retune: bool = False
    #: Runs on all ranks before tables are opened, and may give them other sources.
    prepare: Callable[[list[Wanted], Settings], list[Wanted]] = lambda wanted, settings: wanted
    #: Whether `prepare` gives each table its `Wanted.known_rows`.
    knows_rows: bool = False


class _Converted:
    is_from_pytorch = True
    table: Any
    consistency: str
    max_staleness_ms: int | None
    dynamic_rows: Any
    #: The path, table name and seed of the conversion, and the paths of the embeddings that it excluded.
    _settings: tuple = (None,)
    _excluded: frozenset = frozenset()
    #: The conversion's initializer for weights on the meta device.
    _initializer: Initializer | None = None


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
    if_exists: str | None = None,
    max_pull_bytes: int = MAX_PULL_BYTES,
    table_dtype: Any = "f32",
    admission: Admission | None = None,
    eviction: Eviction | None = None,
    unbounded: bool = False,
    initializer: Initializer | None = None,
    subclasses: bool = False,
    consistency: str = "leader",
    max_staleness_ms: int | None = None,
) -> nn.Module:
    """Turns every ``nn.Embedding`` and ``nn.EmbeddingBag`` of a model into a table, in place.

    New tables get the current weights. All ranks may call this at the same time.
    Weights on the meta device are not uploaded: the servers generate `initializer`, or else PyTorch's distribution.
    If the script has initialized such a weight and passes no `initializer`, creating its table raises ``ValueError``.
    An embedding that cannot move, such as one tied to an ``nn.Linear``, stays local with a warning.
    A later call applies its settings to the embeddings that are still local.

    With `admission`, `eviction` or `unbounded`, rows come and go. No weights are uploaded then: the servers generate
    each row in the same way, the padding id reads as zeros, and a ``state_dict()`` cannot hold the rows.

    A new table also gets the state of a matching optimizer that has trained the module. One rank uploads each table. If
    it dies, another takes over its lock, the job ``evershard.initialize.*``, after 10 s. For ``if_exists="replace"`` or
    ``"error"`` with several processes, initialize ``torch.distributed`` first and convert on all ranks.

    Only an :class:`Optimizer` trains the tables. Without one, a ``backward()`` that reaches them raises
    ``RuntimeError``, unless their modules are frozen or in eval mode.

    ``embedding.weight`` stays the same object. ``.data``, ``detach()`` and views pull nothing until they are used, and
    show later updates. ``clone()``, ``deepcopy`` and ``torch.save`` copy the values, and ``numpy()`` is a read-only
    copy. ``view_as_complex`` needs an even ``embedding_dim``, and its ``conj()`` is a copy. Gradient hooks run once, at
    the end of each backward pass. The process caches the tables that it read whole, up to `max_pull_bytes` in all, and
    later operations fetch only the rows that have changed or that the servers still generate from an initializer.

    Args:
        model: not yet wrapped in ``DistributedDataParallel``.
        cluster: an :class:`evershard.Cluster`.
        optimizer: the tables' update rule, such as ``es.Adagrad(lr=0.05)``. None opens existing tables.
        name: a table is called ``<name>.<module path>``, without wrappers such as ``torch.compile``.
            Different models need different names.
        seed: combined with each table's name to seed weights on the meta device.
        exclude: paths of modules that stay local, together with their children.
        if_exists: what to do with an existing table. ``"resume"`` keeps its rows, ``"replace"`` drops it first,
            and ``"error"`` raises. The default raises if the table has other rows than the model, or belongs to
            another model of this process. Rows that were removed stay so, unless the table is empty.
        max_pull_bytes: the most that one operation on a whole ``weight`` may hold. Above it, reductions and scores run
            in pieces, and other operations raise ``TooLarge``. So does copying or saving the model, if the table is
            from the meta device.
        table_dtype: how the tables store weights, as ``dtype`` of :meth:`evershard.Cluster.create_table`.
        admission, eviction: the tables' rules, as for :meth:`evershard.Cluster.create_table`.
        unbounded: makes every 64-bit id valid. ``num_embeddings`` becomes None, and in eval mode an id without a row
            reads as zeros.
        initializer: replaces PyTorch's initial distribution, for weights on the meta device, or for all with one of
            these three. Its seed is combined with `seed` and each table's name.
        subclasses: also moves subclasses that have methods or further parameters, such as a ``forward`` that scales
            its result. Their methods still run, and ``super().forward()`` and ``self.weight`` reach the table.
        consistency, max_staleness_ms: of the lookups, as for :class:`Embedding`.

    Returns:
        The same model.

    Raises:
        Conflict: a table exists with another dim, optimizer, dtype, seed or rule, or nothing is left to convert
            and the model was converted with other settings.
        ValueError: the model is wrapped, or an option is invalid.
    """
    _conversion(**locals())()
    return model


def convert_for(caller: Caller, *args: Any, **kwargs: Any) -> None:
    """Takes the arguments of `convert`."""
    bound = inspect.signature(convert).bind(*args, **kwargs)
    bound.apply_defaults()
    _conversion(**bound.arguments)(caller=caller)


def _conversion(
    model: nn.Module,
    cluster: Any,
    optimizer: Any,
    name: str,
    seed: int,
    exclude: Iterable[str],
    if_exists: str | None,
    max_pull_bytes: int,
    table_dtype: Any,
    admission: Admission | None,
    eviction: Eviction | None,
    unbounded: bool,
    initializer: Initializer | None,
    subclasses: bool,
    consistency: str,
    max_staleness_ms: int | None,
) -> Callable[..., None]:
    """Checks the arguments of `convert`, and returns its call of `move`."""
    if any(isinstance(module, DistributedDataParallel) for module in model.modules()):
        raise ValueError("convert the model before wrapping it in DistributedDataParallel")
    if if_exists not in (None, "resume", "replace", "error"):
        raise ValueError(f"if_exists must be 'resume', 'replace' or 'error', not {if_exists!r}")
    if optimizer is None and if_exists in ("replace", "error"):
        raise ValueError(f"if_exists={if_exists!r} creates tables, so it needs an optimizer")
    if max_pull_bytes < 0:
        raise ValueError(f"max_pull_bytes must be at least 0, not {max_pull_bytes}")
    if not isinstance(unbounded, bool):
        raise TypeError(f"unbounded must be True or False, not {unbounded!r}: select modules with exclude=")
    dynamic = None
    if admission is not None or eviction is not None or unbounded:
        dynamic = Dynamic(admission, eviction, unbounded, initializer)
    if not isinstance(subclasses, bool):
        raise TypeError(f"subclasses must be True or False, not {subclasses!r}: select modules with exclude=")
    paths = [exclude] if isinstance(exclude, str) else exclude
    excluded = {module for path in paths for module in model.get_submodule(path).modules()}

    def name_of(path: str) -> str:
        return ".".join(filter(None, (name, path)))

    terms = (consistency, max_staleness_ms)
    options = (max_pull_bytes, table_dtype, dynamic)
    call = functools.partial(move, model, cluster, optimizer, name_of, seed, excluded, if_exists, terms, *options, name)
    return functools.partial(call, initializer=initializer if dynamic is None else None, subclasses=subclasses)


def open_for_reading(model: nn.Module, cluster: Any, tables: dict[str, Any], terms: tuple[str, int | None]) -> None:
    """Converts the embeddings at these paths. Each has its ``table``, its ``rows`` and whether it ``is_dynamic``."""
    modules = {plain_path(model, path): module for path, module in model.named_modules(remove_duplicate=False)}
    kinds: dict[Dynamic | None, set] = {}
    opened = []
    for path, one in tables.items():
        module = modules.get(path)
        if isinstance(module, Rows):
            if (module.table.name, module.table.cluster.namespace) != (one["table"], cluster.namespace):
                raise ValueError(f"{path!r} has table {module.table.name!r}, not {one['table']!r}: pass a new model")
            opened.append(module)
        elif isinstance(module, (nn.Embedding, nn.EmbeddingBag)):
            kinds.setdefault(Dynamic(unbounded=one["rows"] is None) if one["is_dynamic"] else None, set()).add(module)
        else:
            raise ValueError(f"the model has no embedding {path!r} for table {one['table']!r}: build the same model")
    for module, current in zip(opened, _many_tables.find(cluster, [module.table.name for module in opened])):
        if current is None or (current.cluster, current.number) != (module.table.cluster, module.table.number):
            module.reopen_tables()

    def name_of(path: str) -> str:
        return str((tables.get(path) or tables[plain_path(model, path)])["table"])

    caller = Caller(prepare=lambda wanted, _: with_known_rows(wanted, tables), knows_rows=True)
    for dynamic, chosen in kinds.items():
        others = set(model.modules()) - chosen
        move(model, cluster, None, name_of, 0, others, None, terms, dynamic=dynamic, caller=caller, subclasses=True)


def move(
    model: nn.Module,
    cluster: Any,
    optimizer: Any,
    name_of: Callable[[str], str],
    seed: int,
    excluded: set,
    if_exists: str | None,
    terms: tuple[str, int | None],
    max_pull_bytes: int = MAX_PULL_BYTES,
    table_dtype: Any = "f32",
    dynamic: Dynamic | None = None,
    job: str = "",
    caller: Caller = Caller(),  # noqa: B008 - immutable
    initializer: Initializer | None = None,
    subclasses: bool = False,
) -> None:
    """`convert` with a function from module path to table name. The model is unchanged if this raises.

    `terms` are the consistency and its bound. `job` is the name of a job that may have trained the model.
    `initializer` is for weights on the meta device.
    """
    check_consistency(*terms)
    patches.wrap_frameworks()
    dtype = table_dtype_name(table_dtype)
    paths = {
        module: plain_path(model, path)
        for path, module in model.named_modules()
        if isinstance(module, (nn.Embedding, nn.EmbeddingBag))
    }
    excluded_paths = frozenset(path for module, path in paths.items() if module in excluded)
    movable = _movable(model, excluded, dynamic is not None and dynamic.unbounded, subclasses)
    # The modules that keep the settings of an earlier call.
    settled = [module for module in paths if isinstance(module, _Converted)]
    if not movable:
        problems = {}
        for module in (module for module in settled if module._settings[0] == paths[module]):
            is_new = module in excluded or if_exists in ("replace", "error")
            is_new |= optimizer is not None and dtype != table_dtype_name(module.table.dtype)
            is_new |= terms != (module.consistency, module.max_staleness_ms)
            is_new |= dynamic != module.dynamic_rows and (optimizer is not None or dynamic is not None)
            is_new |= optimizer is not None and initializer != module._initializer
            settings = (paths[module], name_of(paths[module]), seed)
            problems[module] = _difference(module, cluster, optimizer, settings, is_new)
        settled = [module for module, problem in problems.items() if problem]
        # Repeating one of several calls changes nothing, although the others had other settings.
        if settled and not any(not problems[module] and module._excluded == excluded_paths for module in problems):
            raise Conflict(problems[settled[0]])
    names = table_names(cluster, name_of, model, [path for path, _ in movable])
    configs = {module: config for parent in model.modules() for module, config in _torchrec_tables(parent)}
    kept = set(cluster.tables() if optimizer is not None and movable and if_exists != "replace" else ())
    if optimizer is not None:
        for name, (_, modules) in zip(names, movable):
            check_initializer(name, modules[0], configs.get(modules[0]), dynamic, initializer, name not in kept)
    if initializer is not None and movable and not any(modules[0].weight.is_meta for _, modules in movable):
        _require_generated(cluster, [] if if_exists == "replace" else names)
    if optimizer is not None and dynamic is None:
        for name, (_, modules) in zip(names, movable):
            _check_origin(name, modules[0].weight, name in kept)
    if movable and if_exists in ("replace", "error"):
        device = movable[0][1][0].weight.device
        device = torch.device("cpu") if device.type == "meta" else device
        if caller.before_replacing is not None:
            caller.before_replacing({name: modules[0].weight for name, (_, modules) in zip(names, movable)}, device)
        on_first_rank(lambda: _make_room(cluster, names, if_exists), device)
    by_module = {}
    rule = Retunable(optimizer) if caller.may_retune and optimizer is not None else optimizer
    sharing = {modules[0]: modules for _, modules in movable}
    wanted = [Wanted(name, module, configs.get(module)) for name, module in zip(names, sharing)]
    shared = Settings(cluster, rule, seed, dtype, dynamic, initializer, records_rows=not caller.knows_rows)
    for (name, first, *_), (table, is_uploaded, kind) in open_tables(caller.prepare(wanted, shared), shared, kept):
        modules, path, weight = sharing[first], paths[first], first.weight
        is_generated = weight.is_meta or kind is not None
        is_new = table.size() <= (kind is None and modules[0].padding_idx is not None) if is_generated else is_uploaded
        # A run refuses writes, and a frozen table may be large.
        is_compared = if_exists is None or (weight.requires_grad and caller.before_replacing is None)
        is_compared &= optimizer is not None and not (is_new or is_generated)
        has_other_rows = not (is_new or (is_compared and upload.has_values(table, weight)))
        if if_exists is None and is_compared and has_other_rows:
            raise Conflict(
                f"table {name!r} exists with other rows than the model's weights: pass if_exists='resume' to keep its "
                "rows. To start from the model's weights, use another name=, or if_exists='replace'"
            )
        attributes = {
            "_settings": (path, name_of(path), seed),
            "_excluded": excluded_paths,
            "_initializer": initializer,
            "consistency": terms[0],
            "max_staleness_ms": terms[1],
            "dynamic_rows": kind,
            "was_in_memory": not weight.is_meta,
            "may_resume_rows": if_exists is not None or is_generated,
            "rows_begin_with": restarts.NEW_ROWS if is_new else None,
            "has_other_rows": has_other_rows,
            "earlier_model": None if optimizer is None else _earlier_model(table, if_exists),
        }
        by_module[first] = (table, modules, attributes)
    opened = [by_module[first] for first in sharing]
    if any(modules[0].sparse for _, modules, _ in opened) and isinstance(optimizer, Adam):
        cluster._catalog.warn_once(
            "es.Adam corrects its bias by each row's own number of updates, while torch.optim.SparseAdam counts all "
            "steps, so rarely used rows take other steps: use es.SparseAdam for equal results",
            OptimizerWarning,
        )
    if any(not modules[0].sparse for _, modules, _ in opened) and _moves_unused_rows(optimizer):
        cluster._catalog.warn_once(
            f"{type(optimizer).__name__} with these options updates only the rows of each batch, while PyTorch "
            "updates all rows of a dense embedding: use plain SGD or Adagrad for equal results, or accept the "
            "difference with sparse=True. Rows also decay less often, so weight_decay may need raising",
            OptimizerWarning,
        )
    holders = local_optimizers.holding(*(modules[0].weight for _, modules, _ in opened))
    for table, modules, attributes in opened:
        _take_over(modules, table, attributes, is_reader=optimizer is None)
        if optimizer is not None:
            _converted[cluster, table.number] = modules[0]
    for holder in holders:
        local_optimizers.remove_handles(holder)
    for module in model.modules():
        if isinstance(module, Rows):
            module.list_handles()
            if module not in settled:
                module.weight_handle.max_bytes = max_pull_bytes
        elif _batches_lookups(module):
            tables = [
                (child, config) for child, config in _torchrec_tables(module) if isinstance(child, Rows)
            ]
            plan = [
                (child, (0, feature), None) for child, config in tables for feature in config.feature_names
            ]
            (CollectionLookahead if tables else lookahead.Lookahead)(module, plan).attach()
    converted: list[Any] = [module for module in model.modules() if isinstance(module, _Converted)]
    complete = [module for module in converted if module.dynamic_rows is None]
    size = sum(4 * module.num_embeddings * module.embedding_dim for module in complete)
    for module in complete:
        module.saves_rows = size <= module.weight_handle.max_bytes
    restarts.watch(model, converted)
    if optimizer is None and job and opened and f"evershard.state.{job}" in cluster.tables():
        check = local_layers.reader_check(model, job)
        for module in converted:
            module.read_check = check
    local_layers.forget_loads(model)


def _require_generated(cluster: Any, names: list[str]) -> None:
    """A later start may build the model with weights, and must still repeat the initializer of its tables."""
    if not any(has_generated_rows(cluster, name) for name in names):
        raise ValueError(
            "initializer= needs weights on the meta device, or admission=, eviction= or unbounded=: other tables get "
            "the model's weights"
        )


def _check_origin(name: str, weight: torch.Tensor, is_kept: bool) -> None:
    """Keeps rows that a loader has made up from replacing the trained ones, or from passing for them."""
    found = made_up.find(weight, name)
    if found is not None and found.is_certain and not is_kept:
        raise ValueError(
            f"table {name!r} would start from random rows, because {found.problem}: convert with that table's name and "
            "if_exists='resume', or call the embedding's reset_parameters() if random rows are intended"
        )


def _earlier_model(table: Any, if_exists: str | None) -> Any:
    """The module through which another model of this process can train the table."""
    key = (table.cluster, table.number)
    if if_exists is None and key in _converted:
        # A converted model has reference cycles.
        gc.collect()
    earlier = _converted.get(key)
    if earlier is None or _has_ended(earlier):
        return None
    if if_exists is None:
        raise Conflict(
            f"table {table.name!r} belongs to another model of this process: give each model its own name=, or pass "
            "if_exists='resume' to continue with this one"
        )
    return earlier


def _has_ended(module: Any) -> bool:
    """A new model then continues the job of the earlier one."""
    if isinstance(module, Rows) and (run := module.effective_run()) is not None:
        return run.is_over
    worker = getattr(module, "worker", None)
    return worker is not None and (step_of(worker).has_left or step_of(worker).is_abandoned)


def _difference(module: Any, cluster: Any, optimizer: Any, settings: tuple, is_new: bool) -> str | None:
    """Why a second conversion of the module asks for something else than the first, if it does."""
    table = module.table
    if is_new or cluster is not table.cluster or settings != module._settings:
        return (
            f"the model is already converted, with table {table.name!r}: to use other settings, convert "
            "evershard.torch.materialize(model)"
        )
    if optimizer is not None and optimizer != rules.rule_of(table):
        return (
            f"the model is already converted, and table {table.name!r} was not opened with {optimizer!r}: change "
            "options with table.set_optimizer(), or convert evershard.torch.materialize(model) with if_exists='replace'"
        )
    return None


def _make_room(cluster: Any, names: list[str], if_exists: str | None) -> None:
    existing = sorted(set(names) & set(cluster.tables()))
    if existing and if_exists == "error":
        raise Conflict(f"the tables {existing} exist: pass if_exists='resume' to keep them, or use another name=")
    for name in existing:
        cluster.drop_table(name)


def _take_over(modules: list[Any], table: Any, attributes: dict[str, Any], is_reader: bool) -> None:
    """Turns the modules that share a weight, and the weight itself, into their counterparts on the cluster."""
    weight = modules[0].weight
    grad = weight.grad
    handle = Handle.take_over(weight)
    handle.source = TableWeight(modules[0], handle)
    for module in modules:
        kind = _converted_class(module)
        if type(module) not in (nn.Embedding, nn.EmbeddingBag):
            kind = derived.combined(type(module), kind)
        # The handle takes this place in the order of the parameters.
        private.parameters_of(module)["weight"] = None
        module.__class__ = kind
        vars(module).update(attributes, table=table, lr=None, weight_handle=handle, is_table_reader=is_reader)
        module.normalize_sizes()
        module.state_origins = () if is_reader else (secrets.randbits(62),)
        if module.dynamic_rows is not None and module.dynamic_rows.unbounded:
            module.num_embeddings = None
    # The gradient of a weight that was not uploaded is discarded with it.
    handle.grad = grad if modules[0].dynamic_rows is None else None


def _converted_class(module: nn.Module) -> type[nn.Module]:
    return ConvertedEmbedding if isinstance(module, nn.Embedding) else ConvertedEmbeddingBag


def _moves_unused_rows(optimizer: Any) -> bool:
    if isinstance(optimizer, (SGD, Adagrad)):
        return bool(optimizer.weight_decay or getattr(optimizer, "momentum", 0))
    return hasattr(torch.optim, type(optimizer).__name__) and not isinstance(optimizer, SparseAdam)


def _batches_lookups(module: nn.Module) -> bool:
    if "forward" in vars(module) or isinstance(module, (nn.ModuleDict, nn.ModuleList)):
        return False
    return any(isinstance(child, Rows) for child in module.modules())


def _movable(model: nn.Module, excluded: set, is_unbounded: bool, subclasses: bool) -> list[tuple[str, list[Any]]]:
    """For each embedding weight that can move: the first path to it, and the modules that share it."""
    movable: list[tuple[str, list[Any]]] = []
    #: For each embedding that stays local: its warning, and whether it is tied.
    staying: list[tuple[str, bool]] = []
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
        if isinstance(module.weight, Handle):
            continue
        sharing = users.get(id(module.weight), [module])
        asked = [other for other in sharing if derived.is_subclass(other)]
        allowed = [other for other in sharing if derived.is_plain(other) or (subclasses and other in asked)]
        clashes = [name for other in asked for name in derived.clashes(other, _converted_class(other))]
        if subclasses and clashes:
            reason = f"its class uses the names {clashes}, which a converted embedding needs"
        elif module not in allowed:
            reason = "it has custom methods or a computed weight"
        elif not all(other in allowed and other not in excluded for other in sharing):
            reason = "its weight is tied to a local module"
        elif private.is_dtensor(module.weight) or module.weight.dim() != 2:
            reason = "its weight is sharded (pass it to fully_shard() in ignored_params to move it)"
        elif module.weight.dtype == torch.float64:
            reason = "it is float64 and tables store float32"
        else:
            if module is sharing[0] and module.weight.shape[1] and (len(module.weight) or is_unbounded):
                movable.append((path, sharing))
            continue
        is_option = asked and not subclasses and all(other in allowed or other in asked for other in sharing)
        hint = ". To move it, pass subclasses=True, or convert={'subclasses': True} to a run" if is_option else ""
        if tied := ties.tied_to(model, module.weight):
            hint = f". It is tied to {tied[0]!r}. To move it, {ties.how_to_untie(model, tied[0])}"
            hint += ". Its class also needs subclasses=True" if derived.is_subclass(module) and not subclasses else ""
        advice = f"train it with the local optimizer, and list it in exclude= to silence this warning{hint}"
        staying.append((f"embedding {path!r} stays local because {reason}: {advice}", bool(tied)))
    for message, is_tied in staying:
        warnings.warn(message + (_what_moves(model, movable) if is_tied else ""), ModelWarning, stacklevel=4)
    return movable


def _what_moves(model: nn.Module, movable: list[tuple[str, list[Any]]]) -> str:
    """Without the tied embedding, the tables may be a small part of the model."""
    if not movable:
        return ". No other embedding moves"
    local = (one for one in model.parameters() if not isinstance(one, (Handle, nn.UninitializedParameter)))
    total = sum(one.numel() for one in local)
    moved = sum(modules[0].weight.numel() for _, modules in movable)
    return f". Only {[path for path, _ in movable]} move to the cluster, with {moved:,} of {total:,} parameters"


def _torchrec_tables(module: Any) -> list[tuple[Any, Any]]:
    """The embedding modules of a TorchRec collection, with their configs."""
    for children, configs in (
        ("embedding_bags", "_embedding_bag_configs"),
        ("embeddings", "_embedding_configs"),
    ):
        modules = private.children_of(module)
        if isinstance(modules.get(children), nn.ModuleDict) and configs in vars(module):
            return [(modules[children][config.name], config) for config in vars(module)[configs]]
    return []
