"""``state_dict()`` and copies of an embedding module.

A state names its table in ``_extra_state``. It also has the rows, as ``weight``, if the model's tables are small,
or else the name of a server-side checkpoint if `include_tables` was called. In a running job it has neither, because
workers save it as their local state. A `Run` keeps that state itself, so there it has the rows, and the run loads them.
The files of a run's trainer refer to the rows of large tables, as file_rows.py describes.

A model that ``save_pretrained()`` exports is loaded without the cluster, so its state also has the rows of each large
table that fits in memory, and the save warns of the others. A loader makes up the rows that its file lacks, and those
never replace a table's: see tables/made_up.py. A run with ``plain_files=True`` exports rows without ``_extra_state``.

A table may have other users, so a state of the module's own table rolls it back only if this module saved it, or
after `include_tables`. Otherwise a load with ``strict=True`` raises, unless the table has the state's rows already.
"""

from __future__ import annotations

import contextlib
import json
import warnings
import weakref
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

import numpy as np
import torch

from evershard._torch.compat.interpreter import is_exporting
from evershard._torch.grad import TableRun, materializing
from evershard._torch.layers import exports, in_place, restarts
from evershard._torch.tables import made_up, rules, upload
from evershard.errors import AlreadyClosed, ModelWarning, StateWarning
from evershard.tensor import Tensor

#: While set, saving and loading a state skip everything that is on the cluster.
local_only = ContextVar("local_only", default=False)
#: While a trainer saves: returns what its file records in place of a module's rows.
describe_rows: ContextVar[Callable[[Any], dict[str, Any]] | None] = ContextVar("describe_rows", default=None)
#: By module: the record whose rows its run has loaded, at the start of the current ``load_state_dict()``.
preloaded: weakref.WeakKeyDictionary[Any, dict[str, Any]] = weakref.WeakKeyDictionary()
_is_strict = ContextVar("is_strict", default=False)
_exports = ContextVar("exports", default=False)
_NAMES = ("table", "namespace", "path", "initializer")


@contextlib.contextmanager
def only_local() -> Iterator[None]:
    """Sets `local_only`."""
    token = local_only.set(True)
    try:
        yield
    finally:
        local_only.reset(token)


@contextlib.contextmanager
def exporting() -> Iterator[None]:
    """Makes ``state_dict()`` behave as it does in ``save_pretrained()``."""
    token = _exports.set(True)
    try:
        yield
    finally:
        _exports.reset(token)


@contextlib.contextmanager
def loading_with(strict: bool) -> Iterator[None]:
    """Surrounds a ``load_state_dict()``, because PyTorch does not pass its argument on to the modules."""
    token = _is_strict.set(strict)
    try:
        yield
    finally:
        _is_strict.reset(token)


def report_unloaded(problem: str, remedy: str) -> None:
    """The state has weights that the load leaves as they are on the cluster."""
    if _is_strict.get():
        raise RuntimeError(f"load_state_dict() {problem}: {remedy}. To load only the local layers, pass strict=False")
    warnings.warn(f"load_state_dict() {problem}: {remedy}", StateWarning, stacklevel=1)


def remedy_for(member: Any) -> str:
    """How to save and load the rows that a state lacks."""
    if member.effective_run() is None:
        return "call evershard.torch.include_tables(model, url) before saving and loading"
    return "in a Run, use cluster.checkpoint() and cluster.restore(), or run.materialize() if the tables fit in memory"


def warn_shared() -> None:
    """Warns that a deep copy or pickle is not a snapshot."""
    if not materializing.get():
        warnings.warn(
            "a copied or pickled model shares its weights on the cluster with the original, and has no worker "
            "or Optimizer: use evershard.torch.materialize(model) for an independent copy",
            ModelWarning,
            stacklevel=1,
        )


def encode(record: dict[str, Any], size: int = 0) -> torch.Tensor:
    """JSON as a tensor, for formats that store only tensors. Those that load in place need a fixed size."""
    in_place.install()
    return torch.tensor(list(json.dumps(record).encode().ljust(size)), dtype=torch.uint8, device="cpu")


def decode(saved: Any) -> Any:
    """The inverse of `encode`. Frameworks may have cast the tensor."""
    if not isinstance(saved, torch.Tensor):
        return saved
    try:
        return json.loads(bytes(saved.double().round().int().tolist()))
    except (TypeError, ValueError):
        raise ValueError(
            "the entry that names a table was changed: compute with the states of evershard.torch.materialize(model)"
        ) from None


def names_table(record: Any) -> bool:
    """Whether a decoded ``_extra_state`` is one of these modules'."""
    return isinstance(record, dict) and {"table", "number", "dim"} <= record.keys()


def size_of(record: dict[str, Any], rest: int) -> int:
    """A size for `encode` that all ranks agree on. `rest` bounds what the record has apart from these names."""
    return rest + sum(len(json.dumps({key: record[key]})) for key in _NAMES if key in record)


def describe(module: Any) -> Any:
    """Identifies a module's table."""
    if local_only.get():
        return None
    record = _identity(module.table)
    return encode(record) if module.lists_handles or module.table_checkpoints is not None else record


def save(module: Any, state: dict[str, Any], prefix: str) -> None:
    """Adds the rows, or a reference to them, to a state that names the table."""
    if local_only.get():
        return
    table, checkpoints = module.table, module.table_checkpoints
    record: dict[str, Any] = {}
    run = module.effective_run()
    is_export = _exports.get() or is_exporting()
    has_rows = module.saves_rows or (is_export and exports_rows(module))
    if checkpoints is not None:
        checkpoints.refuse_jobs()
    elif run is not None:
        if has_rows:
            module.before_whole_read()
        elif (describe_file := describe_rows.get()) is not None:
            with contextlib.suppress(AlreadyClosed):
                module.before_whole_read()
                record["rows"] = describe_file(module)
    elif (module.is_in_job() or not module.is_from_pytorch) and not is_export:
        return
    if has_rows:
        try:
            state[prefix + "weight"] = exports.read_rows(module.weight_handle, table, module.num_embeddings)
        except AlreadyClosed:
            warnings.warn(
                "state_dict() lacks the weights on the cluster: call it before close()", StateWarning, stacklevel=1
            )
            return
        record["origin"] = module.state_origins[-1] if module.state_origins else 0
        if run is not None and run.lacks_layers:
            record["lacks_layers"] = True
    has_unsaved_state = module.table_optimizer is None and rules.has_state(table)
    if checkpoints is not None and (not module.saves_rows or has_unsaved_state):
        record.update(checkpoints.reference(checkpoints.save(module, module.table_optimizer), table))
    if is_export and has_rows and _needs_no_record(run, record, prefix):
        state.pop(prefix + "_extra_state", None)
    elif record:
        record = {**_identity(table), "namespace": table.cluster.namespace, **record}
        state[prefix + "_extra_state"] = encode(record, size_of(record, 192))
    if is_export and not has_rows:
        warnings.warn(
            f"save_pretrained() writes no rows of table {table.name!r}, so from_pretrained() will draw random ones: "
            "save evershard.torch.materialize(model), or export a checkpoint of the cluster",
            StateWarning,
            stacklevel=1,
        )
    elif not record:
        reason = "the tables are large" if module.dynamic_rows is None else "they come and go"
        reason, remedy = reason if module.is_from_pytorch else "it only names these tables", remedy_for(module)
        table.cluster._catalog.warn_once(f"state_dict() has no rows, because {reason}: {remedy}", StateWarning)


def _needs_no_record(run: TableRun | None, record: dict[str, Any], prefix: str) -> bool:
    if exports.is_duplicate(prefix + "weight"):
        return True
    return run is not None and record.keys() == {"origin"} and run.omits_record(prefix + "_extra_state")


def exports_rows(module: Any) -> bool:
    """Whether an exported model has them. They must fit in memory, and a load must not bypass the table's rules."""
    is_complete = module.is_from_pytorch and module.dynamic_rows is None
    return bool(is_complete and (module.was_in_memory or module.weight_handle.source.fits))


def load(module: Any, weight: torch.Tensor | None, saved: Any) -> None:
    """Loads the entries ``weight`` and ``_extra_state``, either of which may be None."""
    if local_only.get():
        return
    record, checkpoints = decode(saved), module.table_checkpoints
    in_place.unloaded.discard(module.table.name)
    if saved is not None and not names_table(record):
        raise ValueError(
            f"the _extra_state for table {module.table.name!r} is not what evershard.torch saves: load an unchanged "
            f"state_dict(), not {record!r}"
        )
    if weight is not None and saved is None and (found := made_up.find(weight, module.table.name)) is not None:
        if found.is_certain:
            return _load_named(module, found)
        _warn_of_overwrite(module.table, weight, found)
    if weight is None and preloaded.pop(module, ()) == record:
        return
    run = module.effective_run()
    if weight is not None:
        module.require_writable()
        if run is not None and checkpoints is None:
            run.load_rows(module.table, weight, saved is not None and "lacks_layers" in record)
            return
    # Rows beside a record of neither kind were added by the caller, and load like those of a plain state.
    is_ours = saved is not None and record["table"] == module.table.name and record.keys() & {"origin", "checkpoint"}
    namespace = module.table.cluster.namespace
    if is_ours and checkpoints is None and record.get("namespace", namespace) != namespace:
        # This is another table of the same name. Readers and workers may still be using a fork of it.
        is_ours = module.is_table_reader or module.worker is not None
    if is_ours or (saved is not None and weight is None):
        has_rows = weight is not None or "checkpoint" in record
        is_own = record.get("origin") in module.state_origins and module.worker is None
        may_write = checkpoints is not None or is_own
        # Frameworks load a state straight back, which resumes nothing.
        with restarts.loading([] if record.get("origin") in module.state_origins else [module]):
            _reopen(module, record, must_have_rows=not (has_rows and may_write))
            if checkpoints is not None and "checkpoint" in record:
                checkpoints.restore({module.table.name: record}, module, module.table_optimizer)
                # After a write, the optimizer's state would restore the table again.
                if weight is not None and not module.saves_rows and upload.has_values(module.table, weight):
                    return
            elif not has_rows:
                warnings.warn(
                    f"load_state_dict() restored no rows, because the state only names the tables: "
                    f"{remedy_for(module)}",
                    StateWarning,
                    stacklevel=1,
                )
                return
            elif weight is None or not may_write:
                if weight is None or not upload.has_values(module.table, weight):
                    report_unloaded("restored no rows, because the tables may have other users", remedy_for(module))
                return
    if weight is not None:
        with contextlib.nullcontext() if checkpoints is None else checkpoints.writing([module.table]):
            # A handle that has written does not follow a restore by another rank.
            assign(module.table if checkpoints is None else module.table.cluster.table(module.table.name), weight)
        if checkpoints is not None and not module.saves_rows:
            checkpoints.note_rows(module.table, weight)
        if not rules.has_state(module.table):
            module.rows_begin_with = module.rows_begin_with or restarts.NEW_ROWS


def _load_named(module: Any, found: made_up.MadeUp) -> None:
    """In place of made-up rows, loads those that their file refers to."""
    can_restore = module.table_checkpoints is not None and "checkpoint" in found.record
    if can_restore or preloaded.get(module) == found.record:
        load(module, None, found.record)
    else:
        report_unloaded(f"has not changed table {module.table.name!r}, because {found.problem}", remedy_for(module))


def _warn_of_overwrite(table: Any, weight: torch.Tensor, found: made_up.MadeUp) -> None:
    """After a load with ``strict=False``, the script may have meant to keep rows of its own."""
    if found.is_of(table.name, table.cluster.namespace) and not upload.has_values(table, weight):
        warnings.warn(
            f"load_state_dict() overwrites a table, although {found.problem}: load that file into the converted model",
            StateWarning,
            stacklevel=1,
        )


def assign(table: Any, weight: torch.Tensor) -> None:
    """Overwrites a tensor, or the first rows of a table. Optimizer state is kept, as in PyTorch."""
    if isinstance(table, Tensor):
        table.assign(weight)
    else:
        for chunk in upload.chunks(len(weight), table.dim):
            table.assign(np.r_[chunk], weight[chunk].detach().clone())


def _identity(table: Any) -> dict[str, Any]:
    return {"table": table.name, "number": table.number, "dim": table.dim}


def _reopen(module: Any, record: dict[str, Any], must_have_rows: bool) -> None:
    """Checks that the record is of the module's table, and opens the table that has the name now.

    ``restore(tables=...)`` gives a table a new number, so a different number alone is not an error.
    """
    if record["table"] != module.table.name and must_have_rows:
        raise ValueError(
            f"the state is of table {record['table']!r}, but the module has table {module.table.name!r}: build the "
            f"module with the saved name, or {remedy_for(module)}"
        )
    module.reopen_tables()
    table = module.table
    if record["dim"] != table.dim:
        raise ValueError(f"table {table.name!r} has dim {table.dim}, but had {record['dim']} in the saved state")
    is_new = record["number"] != table.number and table.name in table.cluster._catalog.dropped
    if must_have_rows and is_new and not table.size():
        raise ValueError(f"table {table.name!r} was dropped and made anew: load its rows with cluster.restore()")
