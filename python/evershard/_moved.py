"""Keeps the former names of modules, such as ``evershard.torch_rows``, importable for programs and pickles."""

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
    "optim": "kept_state mistakes optimizer optimizer_state patches rebuilding schedulers",
    "data": "batches dataset lockstep pipeline stand_in trainers",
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


class _Aliases(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])


# The default finder would load the modules of a moved package a second time.
sys.meta_path.insert(0, _Aliases())
