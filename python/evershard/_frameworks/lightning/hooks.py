"""Keeps what Lightning's callbacks put into a checkpoint in ``on_save_checkpoint()``.

Their hooks get a smaller checkpoint than Lightning's, at each step. One that cannot work with that gets a warning and
does not stop the fit, because releases up to 0.7.0 did not call it.

Many such hooks exist to write a file, or to upload one, whenever Lightning saves. So a call for a step replaces no
file, and a hook that tries that, or reaches outside the process, is not called again unless it adds to the checkpoint.
In that case its files are kept with the step, and a restart shows them to the hook that loads.
"""

from __future__ import annotations

import contextlib
import itertools
import sys
import warnings
from collections.abc import Iterator
from typing import Any

from evershard._frameworks.lightning.hook_effects import Effects
from evershard._local_state.codec import Encoder
from evershard._torch.layers import only_local
from evershard.errors import StateWarning

#: The keys that lead to an entry of a checkpoint, and its value. A list of these is a stored format.
Change = tuple[tuple[Any, ...], Any]
_HOOKS = ("on_save_checkpoint", "on_load_checkpoint")
#: An attribute of a callback. With True, its hook is called at each step and may do anything. With False, it is not.
_CHOICE = "evershard_each_step"
#: Stored beside the callbacks' keys, as an entry that release 0.8.0 puts into the checkpoint and ignores.
_EFFECTS = "evershard effects"


class CallbackHooks:
    """Calls only the callbacks that have both hooks, because no other would read back what it saves."""

    def __init__(self, trainer: Any, package: Any):
        self._trainer = trainer
        # Its hooks exchange the model's weights, and `check_averaging` has warned of it.
        averaging: Any = getattr(package.callbacks, "WeightAveraging", ())
        found = [one for one in trainer.callbacks if _has_hooks(one, package) and not isinstance(one, averaging)]
        found = [one for one in found if getattr(one, _CHOICE, None) is not False]
        #: Two callbacks of one class may have the same `state_key`.
        self.callbacks: dict[str, Any] = {}
        for at, one in enumerate(found):
            twins = sum(other.state_key == one.state_key for other in found[:at])
            self.callbacks[f"{one.state_key}/{twins}"] = one
        self._failed: set[str] = set()
        #: Of the callbacks that have not made a choice.
        self._effects = {key: Effects() for key, one in self.callbacks.items() if not getattr(one, _CHOICE, None)}
        #: Those that have added entries, those that are no longer called, and those whose effects were printed.
        self._stateful: set[str] = set()
        self._stopped: set[str] = set()
        self._announced: set[str] = set()
        self._saves = 0

    def save(self, checkpoint: dict[str, Any]) -> dict[str, list[Change]]:
        """By callback, the entries that it adds or replaces. All ranks must call this."""
        saved: dict[str, list[Change]] = {}
        checkpoint = _copy_of_dicts(checkpoint)
        for key, callback in self.callbacks.items():
            if key in self._failed or key in self._stopped:
                continue
            before = _copy_of_dicts(checkpoint)
            try:
                with self._containing(key, {}):
                    callback.on_save_checkpoint(self._trainer, self._trainer.lightning_module, checkpoint)
                changes = list(_changes(before, checkpoint, ()))
                Encoder(lambda tensor: True).encode(changes)
            except Exception as error:
                self._failed.add(key)
                # A hook that only writes a file may fail because that write was left out.
                has_files = key in self._effects and self._effects[key].files
                if not has_files or key in self._stateful or any(_changes(before, checkpoint, ())):
                    _warn("would lose", callback, "on_save_checkpoint", error)
            else:
                if changes:
                    saved[key] = changes
        self._stateful.update(saved)
        self._saves += 1
        # The ranks must agree on this, which costs collectives. So they do that ever more rarely.
        if self._trainer.world_size == 1 or not self._saves & (self._saves - 1):
            self._judge_effects()
        files = {key: sorted(self._effects[key].files) for key in saved if self._effects.get(key)}
        if files or self._stopped:
            contents = {key: self._effects[key].contents for key in files}
            saved[_EFFECTS] = [((_EFFECTS,), {"files": files, "contents": contents, "stopped": sorted(self._stopped)})]
        return saved

    def load(self, checkpoint: dict[str, Any], saved: dict[str, list[Change]]) -> None:
        """All ranks must call this."""
        strategy = self._trainer.strategy
        records = [saved.get(_EFFECTS, [])]
        # Lightning gives all ranks the first one's file, so a callback may save only there.
        if strategy.reduce_boolean_decision(bool(self.callbacks.keys() ^ saved.keys()), all=False):
            first = strategy.broadcast(saved)
            records.insert(0, first.get(_EFFECTS, []))
            saved = {**first, **saved}
        checkpoint = _copy_of_dicts(checkpoint)
        for changes in saved.values():
            for path, value in changes:
                _put(checkpoint, path, value)
        checkpoint.pop(_EFFECTS, None)
        contents: dict[str, dict[str, bytes]] = {key: {} for key in self.callbacks}
        for _, recorded in itertools.chain(*records):
            for key, effects in self._effects.items():
                effects.files.update(recorded["files"].get(key, ()))
                contents[key].update(recorded["contents"].get(key, {}))
                if key in recorded["stopped"]:
                    self._stopped.add(key)
        for key, callback in self.callbacks.items():
            try:
                if key in saved:
                    files = self._containing(key, contents[key]) if self._effects.get(key) else contextlib.nullcontext()
                    # The saved states of modules lack the rows too.
                    with only_local(), files:
                        callback.on_load_checkpoint(self._trainer, self._trainer.lightning_module, checkpoint)
            except Exception as error:
                _warn("has lost", callback, "on_load_checkpoint", error)

    def _containing(self, key: str, contents: dict[str, bytes]) -> contextlib.AbstractContextManager[None]:
        return self._effects[key].contained(contents) if key in self._effects else contextlib.nullcontext()

    def _judge_effects(self) -> None:
        def on_any_rank(value: bool) -> bool:
            return bool(self._trainer.strategy.reduce_boolean_decision(value, all=False))

        for key, effects in self._effects.items():
            if key in self._stopped or key in self._announced or not on_any_rank(bool(effects)):
                continue
            self._announced.add(key)
            name = type(self.callbacks[key]).__name__
            if on_any_rank(key in self._stateful):
                text = (
                    f"calls on_save_checkpoint() of {name} at each step, to keep its entries and files. Such a call "
                    f"replaces no file on disk, but may log, start processes and use the network. Set {_CHOICE} = True "
                    "on the callback to let it write there, or False to end these calls"
                )
            else:
                self._stopped.add(key)
                text = (
                    f"leaves on_save_checkpoint() of {name} to Lightning's checkpoints, because it acts outside the "
                    "process and adds no entry. So a restart does not call its on_load_checkpoint(). To have it called "
                    f"at each step, set {_CHOICE} = True on the callback"
                )
            if self._trainer.is_global_zero:
                print(f"run_trainer() {text}", file=sys.stderr, flush=True)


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
