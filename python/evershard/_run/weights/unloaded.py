"""The layers of a run that has trained, between its opening and its first loop.

That loop loads them. A script may also skip its loops, to score or export the model:

* If the run has finished, opening it fetches the layers from the cluster. The first use of the model sets them again,
  because the script may have initialized them since.
* Otherwise they may be only on its hosts, and a restart must not wait for them to make a copy that it will overwrite.
  So a use is allowed, and the end of the ``with`` block raises if no loop has followed.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from evershard._run.stored import layers, saved
from evershard._run.stored.membership import Membership
from evershard._torch.compat.private import eager
from evershard._torch.grad import Remote
from evershard.errors import EvershardError, LocalStateLost

#: Turns the layers of the previous stage into a state for today's model.
Fit = Callable[[dict[str, Any]], dict[str, Any]]
_FETCH_SECONDS = 120.0


class Unloaded:
    """Those of one start."""

    def __init__(self, job: Membership, model: nn.Module, is_lacking: bool, fit: Fit | None):
        self._fit = fit
        self._job = job
        self._model = model
        self.is_lacking = is_lacking
        self._has_finished = all(worker["state"] == "done" for worker in job.found)
        self._was_used = False
        #: The result of `preload`, until the first use or loop.
        self._fetched: dict[str, Any] | None = None
        self._stop_watching: Any = None
        if is_lacking and self._has_finished:
            # Layers may run before the first lookup. A hook of their own would become part of their copies.
            reference = weakref.ref(self)
            modules = weakref.WeakSet(model.modules())

            def before_call(module: nn.Module, _: object) -> None:
                if module in modules and (unloaded := reference()) is not None:
                    unloaded.use(is_over=False)

            self._stop_watching = weakref.finalize(self, register_module_forward_pre_hook(eager(before_call)).remove)

    def preload(self) -> None:
        """No hook precedes a script's read of a parameter. A use or the first loop repeats what fails here."""
        if self.is_lacking and self._has_finished:
            with contextlib.suppress(EvershardError, RuntimeError, ValueError):
                self._fetched = self._load()

    def use(self, is_over: bool, copies: dict[int, Any] | None = None) -> None:
        """Precedes a call, a copy or a save. `copies` is the memo of a ``deepcopy`` that has begun."""
        if self.is_lacking and (is_over or self._has_finished):
            self._has_finished = False
            with contextlib.nullcontext() if is_over else contextlib.suppress(LocalStateLost):
                self._fetch(copies or {})
        self._was_used |= self.is_lacking

    def end(self) -> bool:
        """The script leaves its block without a loop. Returns whether the layers were untrained until now."""
        if self.is_lacking and self._was_used:
            raise RuntimeError(
                f"run {self._job.name!r} has ended without a loop, so the script has used its trained rows with "
                "untrained layers: read an unfinished run with evershard.torch.load(cluster, name, model)"
            )
        is_due = self.is_lacking and self._has_finished and self._fetched is None
        self.use(is_over=False)
        return is_due and not self.is_lacking

    def note_loaded(self) -> None:
        self.is_lacking = False
        self._fetched = None
        if self._stop_watching is not None:
            self._stop_watching()

    def _load(self) -> dict[str, Any]:
        job = self._job
        own = list(self._model.parameters())
        state = self._fetched or saved.fetch_layers(job.cluster, job.name, _FETCH_SECONDS, job.rank, own)
        fitted = state if self._fit is None else self._fit(state)
        shapes = layers.shapes_of(layers.state_of(self._model))
        layers.require_fit(shapes, layers.shapes_of(fitted), f"run {job.name!r}")
        layers.put(self._model, fitted)
        return state

    def _fetch(self, copies: dict[int, Any]) -> None:
        own = [one for one in (*self._model.parameters(), *self._model.buffers()) if not isinstance(one, Remote)]
        self._load()
        self.note_loaded()
        with torch.no_grad():
            for tensor in (one for one in own if id(one) in copies):
                copies[id(tensor)].copy_(tensor)
