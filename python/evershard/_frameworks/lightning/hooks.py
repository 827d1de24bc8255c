"""Loads what releases 0.8.0 and 0.9.0 have stored of Lightning's checkpoint hooks, which they called at each step."""

from __future__ import annotations

import itertools
import os
import tempfile
from pathlib import Path
from typing import Any

from evershard._run.stored.differences import Differences
from evershard._torch.layers import only_local

#: The keys that lead to an entry of a checkpoint, and its value.
Change = tuple[tuple[Any, ...], Any]
#: Beside the callbacks' keys: the files that their hooks have written, by real path.
_EFFECTS = "evershard effects"


def load(
    trainer: Any, package: Any, checkpoint: dict[str, Any], saved: dict[str, list[Change]], differences: Differences
) -> None:
    """Calls ``on_load_checkpoint()`` of each callback that has added entries. All ranks must call this."""
    # Lightning gives all ranks the first one's file, so a callback may have saved only there.
    first = trainer.strategy.broadcast(saved)
    contents: dict[str, bytes] = {}
    for _, effects in (*first.get(_EFFECTS, ()), *saved.get(_EFFECTS, ())):
        contents.update(itertools.chain(*(files.items() for files in effects["contents"].values())))
    saved = {key: changes for key, changes in {**first, **saved}.items() if key != _EFFECTS}
    with tempfile.TemporaryDirectory() as directory:
        copies = {path: os.path.join(directory, str(at)) for at, path in enumerate(contents)}
        for path, copy in copies.items():
            Path(copy).write_bytes(contents[path])
        unnamed = {path for path in contents if not os.path.isfile(path) or Path(path).read_bytes() != contents[path]}
        for keys, value in itertools.chain(*saved.values()):
            if isinstance(value, str) and (path := os.path.realpath(value)) in copies:
                unnamed.discard(path)
                value = copies[path]
            _put(checkpoint, keys, value)
        if unnamed:
            cause = (
                f"has the contents of {min(unnamed)} from a callback's hook, and no entry of the hook names that file"
            )
            differences.stop("values", cause, "let release 0.9.0 finish the run, or save that state in state_dict()")
        for key, callback in _callbacks_of(trainer, package).items():
            if key in saved:
                # The saved states of modules lack the rows too.
                with only_local():
                    callback.on_load_checkpoint(trainer, trainer.lightning_module, checkpoint)


def _callbacks_of(trainer: Any, package: Any) -> dict[str, Any]:
    """Those with both hooks. Two of one class may have the same `state_key`."""
    names = ("on_save_checkpoint", "on_load_checkpoint")
    found: dict[str, Any] = {}
    for callback in trainer.callbacks:
        # A ``LambdaCallback`` has its hooks as attributes.
        if all(
            getattr(getattr(callback, name), "__func__", None) is not getattr(package.Callback, name) for name in names
        ):
            twins = sum(other.state_key == callback.state_key for other in found.values())
            found[f"{callback.state_key}/{twins}"] = callback
    return found


def _put(tree: dict[Any, Any], keys: tuple[Any, ...], value: Any) -> None:
    for key in keys[:-1]:
        tree = tree.setdefault(key, {})
    tree[keys[-1]] = value
