"""Keeps former names working for programs and pickles: modules such as ``evershard.torch_rows``, and attributes."""

from __future__ import annotations

import importlib
import importlib.abc
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_NAMES = (
    "accumulate backward buffers collections convert dataset dense dense_layer distributed exchange handle "
    "lookahead materialize member modules optimizer patches prefetch rows state upload weight"
)
#: The modules that were directly in ``evershard._torch``, by their layer.
_LAYERS = {
    "compat": "preview",
    "device": "bus device_generators inputs operands pooling",
    "tables": "occurrences rules table_copy upload whole_tables wrappers",
    "ranks": "distributed loading_ranks poll records",
    "pull": "ahead methods prediction prefetch selection",
    "grad": "accumulate backward empty_steps exchange gradient gradient_editors handle local_layers "
    "local_optimizers member remote sharded share step_guard",
    "layers": "buffers compiled_layers dense dense_layer in_place lookahead members modules restarts rows state "
    "weight",
    "model": "collections convert mapped materialize opening plain_models pruning saving",
    "optim": "kept_state optimizer optimizer_state patches rebuilding schedulers",
    "data": "batches dataset lockstep pipeline stand_in",
}
_RENAMED = {"convert": "conversion", "materialize": "materialization", "pipeline": "pipelining"}
MOVED = {
    f"evershard._torch.{name}": f"evershard._torch.{layer}.{_RENAMED.get(name, name)}"
    for layer, names in _LAYERS.items()
    for name in names.split()
}
MOVED.update({f"evershard.torch_{name}": MOVED[f"evershard._torch.{name}"] for name in _NAMES.split()})
MOVED["evershard.steps_in_flight"] = MOVED["evershard.deferred"] = "evershard._step.queue"
for _name in ("empty_batch", "leased_batches", "open_step", "partition_lane", "partition_source"):
    MOVED[f"evershard.{_name}"] = f"evershard._data.{_name}"
for _name in ("", ".batches", ".feed", ".files", ".kafka", ".source", ".watch"):
    MOVED[f"evershard._stream{_name}"] = f"evershard._data.stream{_name}"
#: The attributes of a `Member` in pickles up to version 0.4.0.
_ATTRIBUTES = {
    "_optimizer": "table_optimizer",
    "_checkpoints": "table_checkpoints",
    "_groups": "member_of",
    "_origins": "state_origins",
    "_start": "start_check",
    "_begins_with": "rows_begin_with",
    "_may_resume": "may_resume_rows",
    "_is_listed": "lists_handles",
    "_is_reader": "is_table_reader",
    "_handle": "weight_handle",
    "_dynamic": "dynamic_rows",
    "_saves_rows": "saves_rows",
    "_is_converted": "is_from_pytorch",
}


def renamed_attributes(state: dict[str, Any], **more: str) -> dict[str, Any]:
    """A member's pickled state with the current names. In a current state, the former names are the program's own."""
    names = {**_ATTRIBUTES, **more} if "_optimizer" in state and "table_optimizer" not in state else {}
    return {names.get(name, name): value for name, value in state.items()}


class _Aliases(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])


# The default finder would load the modules of a moved package a second time.
sys.meta_path.insert(0, _Aliases())
