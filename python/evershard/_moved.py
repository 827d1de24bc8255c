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
MOVED = {f"evershard.torch_{name}": f"evershard._torch.{name}" for name in _NAMES.split()}
MOVED["evershard._torch.preview"] = "evershard._torch.compat.preview"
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
