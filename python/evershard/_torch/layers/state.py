"""``state_dict()`` and ``load_state_dict()`` of an embedding module.

A state names its table in ``_extra_state``, and has the rows as ``weight``. If the model's tables are large, it names a
server-side checkpoint instead: after `include_tables`, and in Lightning's files as file_rows.py describes. Rows that a
state can neither hold nor name are an `Unsaved` entry, which raises when it is saved.

A model that ``save_pretrained()`` exports is loaded without the cluster, so it has all rows that fit in memory. A
loader makes up the rows that its file lacks, and those never replace a table's: see tables/made_up.py.

A table may have other users, so a state of the module's own table rolls it back only if this module saved it, or
after `include_tables`. Otherwise a load with ``strict=True`` raises, unless the table has the state's rows already.
"""

from __future__ import annotations

import contextlib
import json
import warnings
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import numpy as np
import torch

from evershard import _forgotten
from evershard._torch.compat.contexts import setting
from evershard._torch.compat.interpreter import is_exporting
from evershard._torch.layers import exports, in_place, restarts
from evershard._torch.layers.copies import Unsaved
from evershard._torch.tables import KeyedRows, forgotten_rows, keyed_rows, made_up, rules, upload
from evershard.errors import StateWarning
from evershard.table import Table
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


def only_local() -> contextlib.AbstractContextManager[None]:
    """Sets `local_only`."""
    return setting(local_only, True)


def exporting() -> contextlib.AbstractContextManager[None]:
    """Makes ``state_dict()`` behave as it does in ``save_pretrained()``."""
    return setting(_exports, True)


def loading_with(strict: bool) -> contextlib.AbstractContextManager[None]:
    """Surrounds a ``load_state_dict()``, because PyTorch does not pass its argument on to the modules."""
    return setting(_is_strict, strict)


def report_unloaded(member: Any, problem: str, remedy: str, is_mixed: bool = True) -> bool:
    """The load leaves the member's weights as they are. With `is_mixed`, they are known not to be the state's."""
    if _is_strict.get():
        raise RuntimeError(f"load_state_dict() {problem}: {remedy}. To load only the local layers, pass strict=False")
    if is_mixed:
        member.step_refusal = (
            f"step() would train the layers of one state with the rows of another, since load_state_dict() {problem}: "
            f"{remedy}. If that is intended, delete the entries of the tables from the state before loading it"
        )
    return False


def remedy_for(member: Any) -> str:
    """How to save and load the rows that a state lacks."""
    if member.effective_run() is None:
        return "call evershard.torch.include_tables(model, url) before saving and loading"
    return (
        "in a Run, use cluster.checkpoint() and cluster.restore(), or run.materialize() if the tables fit in memory. "
        "With run_trainer(), use evershard.torch.materialize(model), or pass checkpoints= for Lightning's files"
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
    return None if local_only.get() else encode(_identity(module.table))


def save(module: Any, state: dict[str, Any], prefix: str) -> None:
    """Adds the rows, or a reference to them, to a state that names the table."""
    if local_only.get():
        return
    table = module.table
    checkpoints = module.table_checkpoints
    run = module.effective_run()
    describe_file = None if run is None else describe_rows.get()
    is_export = _exports.get() or is_exporting()
    is_named = checkpoints is not None or describe_file is not None
    has_rows = module.saves_rows or (holds_rows(module) and (is_export or not is_named))
    if checkpoints is not None:
        checkpoints.refuse_jobs()
    module.before_whole_read(copies={})
    record: dict[str, Any] = {}
    if has_rows:
        dtype = module.weight_handle.like.dtype if is_export and exports.is_final(run) else torch.float32
        forgotten = _forgotten.mark(table.cluster, table.name)
        state[prefix + "weight"] = exports.read_rows(module.weight_handle, dtype)
        record["origin"] = module.state_origins[-1] if module.state_origins else 0
        if run is not None and run.lacks_layers:
            record["lacks_layers"] = True
        if forgotten:
            record["forgotten"] = forgotten
    elif describe_file is not None:
        record["rows"] = describe_file(module)
    elif checkpoints is None:
        state[prefix + "weight"] = Unsaved.of(module.weight_handle.source, remedy_for(module))
    elif is_export:
        warnings.warn(
            f"save_pretrained() names a checkpoint in place of the rows of table {table.name!r}, so only a model with "
            "include_tables() loads them: for a plain file, save evershard.torch.materialize(model)",
            StateWarning,
            stacklevel=1,
        )
    has_unsaved_state = module.table_optimizer is None and rules.has_state(table)
    if checkpoints is not None and (not module.saves_rows or has_unsaved_state):
        record.update(checkpoints.reference(checkpoints.save(module, module.table_optimizer), table))
    has_only_rows = record.keys() - {"forgotten"} == {"origin"}
    is_plain = exports.is_duplicate(prefix + "weight") or (exports.is_plain(run) and has_only_rows)
    if is_export and has_rows and is_plain:
        state.pop(prefix + "_extra_state", None)
    elif record:
        record = {**_identity(table), "namespace": table.cluster.namespace, **record}
        state[prefix + "_extra_state"] = encode(record, size_of(record, 192))


def holds_rows(module: Any) -> bool:
    """Whether a state can have them. They must fit in memory, and a load must not bypass the table's rules."""
    has_rules = module.dynamic_rows is not None or any(module.table.cluster._catalog.get(module.table.name).layout[2:4])
    return bool(module.weight_handle.source.can_copy and not has_rules)


def load(module: Any, weight: torch.Tensor | KeyedRows | None, saved: Any) -> bool:
    """Loads the entries ``weight`` and ``_extra_state``, either of which may be None. False if it skips the rows."""
    if local_only.get():
        return True
    record = decode(saved)
    in_place.unloaded.discard(module.table.name)
    module.step_refusal = None
    module.matches_loaded_rows = False
    if saved is not None and not names_table(record):
        raise ValueError(
            f"the _extra_state for table {module.table.name!r} is not what evershard.torch saves: load an unchanged "
            f"state_dict(), not {record!r}"
        )
    if isinstance(weight, Unsaved):
        # As in PyTorch, the entry stands for the weight's current values.
        source: Any = weight.source
        return _identity(source.table) == _identity(module.table) or weight.refuse()
    found = made_up.find(weight, module.table.name) if saved is None else None
    if found is not None and isinstance(weight, torch.Tensor):
        if found.is_certain:
            return _load_named(module, found)
        _refuse_overwrite(module.table, weight, found)
    if weight is None and (saved is None or preloaded.pop(module, ()) == record):
        return True
    with forgotten_rows.spared(module.table, weight, record.get("forgotten") if record else 0) as rows:
        return _load_rows(module, rows, record)


def _load_rows(module: Any, weight: torch.Tensor | KeyedRows | None, record: Any) -> bool:
    """`record` is None for a plain model's state."""
    checkpoints = module.table_checkpoints
    run = module.effective_run()
    if weight is not None:
        module.require_writable()
        if run is not None and checkpoints is None:
            run.load_rows(module.table, weight, record is not None and "lacks_layers" in record)
            return True
    # Rows beside a record of neither kind were added by the caller, and load like those of a plain state.
    is_ours = record is not None and record["table"] == module.table.name and record.keys() & {"origin", "checkpoint"}
    namespace = module.table.cluster.namespace
    if is_ours and checkpoints is None and record.get("namespace", namespace) != namespace:
        # This is another table of the same name. Readers and workers may still be using a fork of it.
        is_ours = module.is_table_reader or module.worker is not None
    if is_ours or weight is None:
        has_rows = weight is not None or "checkpoint" in record
        is_own = record.get("origin") in module.state_origins and module.worker is None
        may_write = checkpoints is not None or is_own
        # Frameworks load a state straight back, which resumes nothing.
        with restarts.loading([] if record.get("origin") in module.state_origins else [module]):
            _reopen(module, record, must_have_rows=not (has_rows and may_write))
            if checkpoints is not None and "checkpoint" in record:
                checkpoints.restore({module.table.name: record}, module, module.table_optimizer)
                # After a write, the optimizer's state would restore the table again.
                if weight is not None and not module.saves_rows and has_values(module.table, weight):
                    return True
            elif not has_rows:
                problem = "restored no rows, because the state only names the tables"
                return report_unloaded(module, problem, remedy_for(module), is_mixed=False)
            elif weight is None or not may_write:
                return _compare(module, weight, "the tables may have other users", remedy_for(module))
    elif checkpoints is None and module.has_other_rows and (user := _other_user(module)):
        return _compare(module, weight, user, "load the state before convert(), or replace rows with table.assign()")
    if weight is not None:
        with contextlib.nullcontext() if checkpoints is None else checkpoints.writing([module.table]):
            # A handle that has written does not follow a restore by another rank.
            assign(module.table if checkpoints is None else module.table.cluster.table(module.table.name), weight)
        if checkpoints is not None and not module.saves_rows and isinstance(weight, torch.Tensor):
            checkpoints.note_rows(module.table, weight)
        if not rules.has_state(module.table):
            module.rows_begin_with = module.rows_begin_with or restarts.NEW_ROWS
    module.has_other_rows = False
    return True


def _compare(module: Any, weight: torch.Tensor | KeyedRows | None, reason: str, remedy: str) -> bool:
    """For a load that must not write. It succeeds if the table has the state's rows already."""
    module.matches_loaded_rows = weight is not None and has_values(module.table, weight)
    return module.matches_loaded_rows or report_unloaded(module, f"restored no rows, because {reason}", remedy)


def _other_user(module: Any) -> str | None:
    """Why plain rows must not replace those that the module has found in its table."""
    if module.is_table_reader and module.table_optimizer is None:
        return "convert() has opened the tables only for reading"
    for job in module.table.cluster.jobs():
        is_unfinished = any(worker["clock"] and worker["state"] != "done" for worker in job["workers"])
        if is_unfinished and f"{module.table.name}.".startswith(f"{job['name']}."):
            return f"job {job['name']!r} has trained the tables and is not finished"
    return None


def _load_named(module: Any, found: made_up.MadeUp) -> bool:
    """In place of made-up rows, loads those that their file refers to."""
    can_restore = module.table_checkpoints is not None and "checkpoint" in found.record
    if can_restore or preloaded.get(module) == found.record:
        return load(module, None, found.record)
    problem = f"has not changed table {module.table.name!r}, because {found.problem}"
    return report_unloaded(module, problem, remedy_for(module))


def _refuse_overwrite(table: Any, weight: torch.Tensor, found: made_up.MadeUp) -> None:
    """A plain model has loaded a file with ``strict=False``, and has kept the rows with which it was built."""
    if found.is_of(table.name, table.cluster.namespace) and not upload.has_values(table, weight):
        raise RuntimeError(
            f"load_state_dict() would overwrite a table, although {found.problem}: load that file into the converted "
            "model, or pass a deep copy of this state if its rows are intended"
        )


def has_values(table: Table, weight: torch.Tensor | KeyedRows) -> bool:
    """Whether `assign` would change nothing."""
    return keyed_rows.matches(table, weight) if isinstance(weight, KeyedRows) else upload.has_values(table, weight)


def assign(
    table: Table | Tensor,
    weight: torch.Tensor | KeyedRows,
    protect: Callable[[Table, np.ndarray], None] | None = None,
    skipped: np.ndarray | None = None,
) -> None:
    """Overwrites a tensor, or the first rows of a table apart from `skipped`. Optimizer state is kept, as in PyTorch.

    Rows with their ids replace all rows of the table. `protect` gets a table and its ids before they change.
    """
    if isinstance(table, Tensor):
        table.assign(weight)
    elif isinstance(weight, KeyedRows):
        keyed_rows.replace(table, weight, protect)
    else:
        if protect is not None:
            protect(table, np.arange(len(weight), dtype=np.uint64))
        for chunk in upload.chunks(len(weight), table.dim):
            ids, rows = np.r_[chunk], weight[chunk].detach().clone()
            if skipped is not None and len(skipped):
                stays = ~np.isin(ids, skipped.astype(np.int64))
                ids, rows = ids[stays], rows.cpu()[torch.from_numpy(stays)]
            table.assign(ids, rows)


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
