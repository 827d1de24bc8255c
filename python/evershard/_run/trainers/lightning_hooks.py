"""Keeps what Lightning's callbacks put into a checkpoint in ``on_save_checkpoint()``.

Their hooks get a smaller checkpoint than Lightning's, at each step. One that cannot work with that gets a warning and
does not stop the fit, because releases up to 0.7.0 did not call it.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from typing import Any

from evershard._resume.codec import Encoder
from evershard._torch.layers import only_local
from evershard.errors import StateWarning

#: The keys that lead to an entry of a checkpoint, and its value. A list of these is a stored format.
Change = tuple[tuple[Any, ...], Any]
_HOOKS = ("on_save_checkpoint", "on_load_checkpoint")


class CallbackHooks:
    """Calls only the callbacks that have both hooks, because no other would read back what it saves."""

    def __init__(self, trainer: Any, package: Any):
        self._trainer = trainer
        # Its hooks exchange the model's weights, and `check_averaging` has warned of it.
        averaging: Any = getattr(package.callbacks, "WeightAveraging", ())
        found = [one for one in trainer.callbacks if _has_hooks(one, package) and not isinstance(one, averaging)]
        #: Two callbacks of one class may have the same `state_key`.
        self.callbacks: dict[str, Any] = {}
        for at, one in enumerate(found):
            twins = sum(other.state_key == one.state_key for other in found[:at])
            self.callbacks[f"{one.state_key}/{twins}"] = one
        self._failed: set[str] = set()

    def save(self, checkpoint: dict[str, Any]) -> dict[str, list[Change]]:
        """By callback, the entries that it adds or replaces."""
        saved = {}
        checkpoint = _copy_of_dicts(checkpoint)
        for key, callback in self.callbacks.items():
            if key in self._failed:
                continue
            before = _copy_of_dicts(checkpoint)
            try:
                callback.on_save_checkpoint(self._trainer, self._trainer.lightning_module, checkpoint)
                changes = list(_changes(before, checkpoint, ()))
                Encoder(lambda tensor: True).encode(changes)
            except Exception as error:
                self._failed.add(key)
                _warn("would lose", callback, "on_save_checkpoint", error)
            else:
                if changes:
                    saved[key] = changes
        return saved

    def load(self, checkpoint: dict[str, Any], saved: dict[str, list[Change]]) -> None:
        """All ranks must call this."""
        strategy = self._trainer.strategy
        # Lightning gives all ranks the first one's file, so a callback may save only there.
        if strategy.reduce_boolean_decision(bool(self.callbacks.keys() - saved.keys()), all=False):
            saved = {**strategy.broadcast(saved), **saved}
        checkpoint = _copy_of_dicts(checkpoint)
        for changes in saved.values():
            for path, value in changes:
                _put(checkpoint, path, value)
        for key, callback in self.callbacks.items():
            try:
                if key in saved:
                    # The saved states of modules lack the rows too.
                    with only_local():
                        callback.on_load_checkpoint(self._trainer, self._trainer.lightning_module, checkpoint)
            except Exception as error:
                _warn("has lost", callback, "on_load_checkpoint", error)


def _has_hooks(callback: Any, package: Any) -> bool:
    """A ``LambdaCallback`` has its hooks as attributes."""
    functions = {name: getattr(getattr(callback, name), "__func__", None) for name in _HOOKS}
    return all(function is not getattr(package.Callback, name) for name, function in functions.items())


def _copy_of_dicts(tree: dict[Any, Any]) -> dict[Any, Any]:
    """Shares all other values."""
    return {key: _copy_of_dicts(one) if isinstance(one, dict) else one for key, one in tree.items()}


def _changes(before: dict[Any, Any], after: dict[Any, Any], path: tuple[Any, ...]) -> Iterator[Change]:
    for key, value in after.items():
        if isinstance(before.get(key), dict) and isinstance(value, dict):
            yield from _changes(before[key], value, (*path, key))
        elif key not in before or before[key] is not value:
            yield (*path, key), value


def _put(tree: dict[Any, Any], path: tuple[Any, ...], value: Any) -> None:
    for key in path[:-1]:
        tree = tree.setdefault(key, {})
    tree[path[-1]] = value


def _warn(verb: str, callback: Any, hook: str, error: Exception) -> None:
    warnings.warn(
        f"a restart {verb} the state of the callback {type(callback).__name__}, because its {hook}() fails under "
        f"run_trainer() with {error!r}: keep that state in state_dict() and load_state_dict() of the callback",
        StateWarning,
        stacklevel=1,
    )
