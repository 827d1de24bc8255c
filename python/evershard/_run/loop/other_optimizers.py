"""Refuses a PyTorch optimizer in the run's loops that takes the place of the run's own."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Sequence
from typing import Any

import torch

from evershard._torch.compat import private
from evershard._torch.grad import local_optimizers
from evershard._torch.optim import Optimizer


class OtherOptimizers:
    """`objects` are those that the run keeps."""

    def __init__(self, name: str, main: Optimizer, objects: Sequence[Any]):
        self._name = name
        self._main = main
        self._objects = objects
        self._at_start = weakref.WeakSet(local_optimizers.existing())
        self._seen: weakref.WeakSet[Any] = weakref.WeakSet()
        self._hooks: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
        #: Those that have stepped since the last batch, and those that had stepped in an earlier one.
        self._stepped: weakref.WeakSet[Any] = weakref.WeakSet()
        self._earlier: weakref.WeakSet[Any] = weakref.WeakSet()
        #: In how many batches or gaps between loops any of them has stepped.
        self.steps = 0
        self._committed_steps = 0

    def after_batch(self, has_stepped: bool) -> None:
        """`has_stepped` tells whether the run's own optimizer has."""
        for optimizer in list(self._stepped) if self._stepped else ():
            if not has_stepped:
                self._refuse_replacement(optimizer)
            self._earlier.add(optimizer)
        self.between_batches()

    def between_batches(self) -> None:
        if self._stepped:
            self.steps += 1
            self._stepped.clear()
        for optimizer in local_optimizers.existing():
            if optimizer not in self._seen:
                self._seen.add(optimizer)
                is_own = isinstance(optimizer, Optimizer) or optimizer is self._main.local_optimizer
                if private.has_step_hooks(optimizer) and not is_own:
                    note = functools.partial(_note_step, weakref.ref(self._main), self._stepped)
                    self._hooks[optimizer] = optimizer.register_step_post_hook(note)

    def has_stepped(self) -> bool:
        """Since the last commit."""
        return self.steps != self._committed_steps

    def after_commit(self) -> None:
        self._committed_steps = self.steps

    def close(self) -> None:
        for hook in list(self._hooks.values()):
            hook.remove()

    def _keeps(self, optimizer: Any) -> bool:
        """Also if it is inside one that is kept."""
        kept = [one for one in self._objects if isinstance(one, torch.optim.Optimizer)]
        kept = [one for one in kept if one is not self._main]
        return any(one is optimizer for one in kept) or any(_ids_in(optimizer) <= _ids_in(one) for one in kept)

    def _refuse_replacement(self, optimizer: Any) -> None:
        """It has stepped in a batch in which the run's optimizer has not."""
        is_new = optimizer not in self._at_start and optimizer in self._earlier and not self._keeps(optimizer)
        if is_new and _ids_in(optimizer) & _ids_in(self._main):
            raise RuntimeError(
                f"another {type(optimizer).__name__} trains the model of run {self._name!r} in place of run.optimizer, "
                "so the tables have stopped training and nothing is committed: use run.rebuild_optimizer(lr=...), or "
                "pass a new stage= for another kind of optimizer"
            )


def _note_step(main: weakref.ref[Optimizer], stepped: weakref.WeakSet[Any], optimizer: Any, *_: Any) -> None:
    """A step inside that of the run's optimizer belongs to a wrapper."""
    if not getattr(main(), "is_half_stepped", True):
        stepped.add(optimizer)


def _ids_in(optimizer: Any) -> set[int]:
    return {id(one) for group in optimizer.param_groups for one in group["params"]}
