"""Warns of a PyTorch optimizer that a script steps inside the run's loops, but that the run does not keep."""

from __future__ import annotations

import functools
import warnings
import weakref
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from evershard._torch.compat import private
from evershard._torch.grad import local_optimizers
from evershard._torch.optim import Optimizer, mistakes, schedulers
from evershard.errors import LoopWarning, StateWarning


class OtherOptimizers:
    """It needs the step hooks of PyTorch 2. `objects` are those that the run keeps, and `values` is ``run.state``."""

    def __init__(self, name: str, main: Optimizer, objects: Sequence[Any], values: Mapping[Any, Any]):
        self._name, self._main, self._objects, self._values = name, main, objects, values
        self._at_start = weakref.WeakSet(local_optimizers.existing())
        self._seen: weakref.WeakSet[Any] = weakref.WeakSet()
        self._hooks: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
        #: Those that have stepped since the last batch, and those that had stepped in an earlier one.
        self._stepped: weakref.WeakSet[Any] = weakref.WeakSet()
        self._earlier: weakref.WeakSet[Any] = weakref.WeakSet()

    def after_batch(self, has_stepped: bool) -> None:
        """`has_stepped` tells whether the run's own optimizer has."""
        for optimizer in list(self._stepped):
            if optimizer in self._earlier and self._warn_of(optimizer, has_stepped):
                self._hooks.pop(optimizer).remove()
            self._earlier.add(optimizer)
        self.between_batches()

    def between_batches(self) -> None:
        self._stepped.clear()
        for optimizer in local_optimizers.existing():
            if optimizer not in self._seen:
                self._seen.add(optimizer)
                if private.has_step_hooks(optimizer) and not self._is_kept(optimizer):
                    note = functools.partial(_note_step, weakref.ref(self._main), self._stepped)
                    self._hooks[optimizer] = optimizer.register_step_post_hook(note)

    def close(self) -> None:
        for hook in list(self._hooks.values()):
            hook.remove()

    def _is_kept(self, optimizer: Any) -> bool:
        """Also if it is inside one that is kept."""
        kept = [one for one in self._objects if isinstance(one, torch.optim.Optimizer) and one is not self._main]
        is_own = isinstance(optimizer, Optimizer) or optimizer is self._main.local_optimizer
        return is_own or any(_ids_in(optimizer) <= _ids_in(one) for one in kept)

    def _warn_of(self, optimizer: Any, has_stepped: bool) -> bool:
        kind = type(optimizer).__name__
        is_replacement = local_optimizers.had_handles(optimizer) or _ids_in(optimizer) & _ids_in(self._main)
        if is_replacement and not has_stepped and optimizer not in self._at_start:
            warnings.warn(
                f"a new {kind} trains the model of run {self._name!r} in place of run.optimizer, so the tables have "
                "stopped training and nothing is committed: use run.rebuild_optimizer(lr=...), or pass a new stage= "
                "for another kind of optimizer",
                LoopWarning,
                stacklevel=1,
            )
            return True
        has_state = any(optimizer.state.values()) or schedulers.of(optimizer)
        # The script may save it in an object of its own.
        is_elsewhere = any(isinstance(one, dict) and "param_groups" in one for one in self._values.values())
        if has_state and not is_elsewhere and all(map(mistakes.is_transparent, self._objects)):
            warnings.warn(
                f"the script steps a {kind} that run {self._name!r} does not keep, so a restart would lose its state: "
                "create it before the first loop, and pass it and any module outside the model to run.keep()",
                StateWarning,
                stacklevel=1,
            )
            return True
        return False


def _note_step(main: weakref.ref[Optimizer], stepped: weakref.WeakSet[Any], optimizer: Any, *_: Any) -> None:
    """A step inside that of the run's optimizer belongs to a wrapper."""
    if not getattr(main(), "is_half_stepped", True):
        stepped.add(optimizer)


def _ids_in(optimizer: Any) -> set[int]:
    return {id(one) for group in optimizer.param_groups for one in group["params"]}
