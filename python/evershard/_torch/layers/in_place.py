"""Adapts states to ``torch.distributed.checkpoint``, which loads in place, into the result of ``state_dict()``.

It demands every key of that state, with the same size. Files of older releases have no rows, shorter records and
fewer optimizer entries, and those of plain PyTorch have no records.
"""

from __future__ import annotations

import json
from typing import Any

import torch

from evershard._torch.compat import patches, private
from evershard._torch.tables import rules

#: The names of the tables whose state was filled from a file, but not given to ``load_state_dict()`` yet.
unloaded: set[str] = set()


def install() -> None:
    """Wraps the load planner."""
    patches.wrap("plan load", _set_up_planner)


def _set_up_planner(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
    original(self, *args, **kwargs)
    if self.metadata is None or private.makes_own_state(self):
        return
    for key, path in self.mappings.items():
        if key.endswith("_extra_state") and "table" in _record(self, key):
            _fit_module(self, key)
        elif path[-3::2] == ("state", "table") and "stamp" in _record(self, key):
            _fit_size(self, key)
            _fit_optimizer(self, path[:-3])


def require_loaded(name: str) -> None:
    """Called before a lookup. Local weights share memory with their state, so scripts may omit the load."""
    if name in unloaded:
        raise RuntimeError(
            f"torch.distributed.checkpoint.load() did not change table {name!r}: pass the loaded state to "
            "load_state_dict() or set_state_dict()"
        )


def _refuse_plain_slots(planner: Any, weight: str) -> None:
    """The planner ignores what a file has beyond the wanted keys, such as a plain optimizer's state of a table."""
    roots = {key.partition("param_groups.")[0] + "state." for key in planner.mappings if "param_groups." in key}
    shape = getattr(planner.state_dict.get(weight), "shape", None)
    for key, saved in planner.metadata.state_dict_metadata.items() if shape else ():
        if key.startswith(tuple(roots)) and key not in planner.mappings and getattr(saved, "size", None) == shape:
            raise ValueError(
                f"torch.distributed.checkpoint.load() would leave out {key!r}, the optimizer state of a table: load "
                "the plain model and its optimizer first, and then call convert()"
            )


def _record(planner: Any, key: str) -> dict[str, Any]:
    value = planner.state_dict.get(key)
    is_bytes = type(value) is torch.Tensor and value.dtype == torch.uint8 and value.dim() == 1 and not value.is_meta
    if is_bytes and bytes(value[:10].tolist()) in (b'{"table": ', b'{"stamp": '):
        return dict(json.loads(bytes(value.tolist())))
    return {}


def _fit_size(planner: Any, record: str) -> None:
    saved = planner.metadata.state_dict_metadata
    if record in saved:
        planner.state_dict[record].resize_(saved[record].size)


def _fit_module(planner: Any, record: str) -> None:
    saved, wanted = planner.metadata.state_dict_metadata, planner.state_dict
    keys = {record, record.removesuffix("_extra_state") + "weight"} & wanted.keys()
    if keys & saved.keys():
        if record not in saved:
            _refuse_plain_slots(planner, record.removesuffix("_extra_state") + "weight")
        unloaded.add(_record(planner, record)["table"])
        _fit_size(planner, record)
        for key in keys - saved.keys():
            _leave_out(planner, key)


def _fit_optimizer(planner: Any, root: tuple) -> None:
    saved = planner.metadata.state_dict_metadata
    paths = {key: path[len(root) :] for key, path in planner.mappings.items() if path[: len(root)] == root}
    # An older file has the local optimizer's state only under "local". Any other mismatch remains an error.
    prefix = ".".join(map(str, (*root, "state.")))
    if any(key.startswith(prefix) for key in saved):
        return
    has_local = any(path[0] == "local" for path in paths.values())
    for key in (paths.keys() & planner.state_dict.keys()) - saved.keys():
        first, last = paths[key][0], paths[key][-1]
        if first == "state" and last == "table":
            _leave_out(planner, key)
        elif (first == "state" and has_local) or (first == "param_groups" and last in ("betas", *rules.OPTIONS)):
            del planner.state_dict[key]


def _leave_out(planner: Any, key: str) -> None:
    """Sets an entry to None, so that its current value does not pass for a loaded one."""
    value = planner.original_state_dict
    for part in planner.mappings[key]:
        # The path has integer keys, such as those of an optimizer's state, as strings.
        parent, at = value, int(part) if isinstance(part, int) or part not in value else part
        value = parent[at]
    parent[at] = None
    del planner.state_dict[key]
