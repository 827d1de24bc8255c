"""The layers of a run that has trained, between its opening and its first loop.

That loop loads them. A script may use the model before, to score or export it. So the first use sets the trained
layers, from this host's copy or else from the cluster. Opening a finished run sets them too.

The layers of an unfinished run may be only on other hosts, or lost. Only a loop can get them then, or go back to a
recovery point, and only a loop stops an earlier worker. So a use is allowed, and the end of the ``with`` block raises
if no loop has followed.
"""

from __future__ import annotations

import contextlib
import os
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from evershard._local_state.call import copies_of
from evershard._run.stored import layers, saved
from evershard._run.stored.membership import Membership
from evershard._torch.compat.private import eager
from evershard._torch.grad import Remote
from evershard.errors import EvershardError, LocalStateLost

#: Turns the layers of the previous stage into a state for today's model.
Fit = Callable[[dict[str, Any]], dict[str, Any]]
_FETCH_SECONDS = 120.0
#: A mirror is stored soon after the lease of its worker has ended.
_MIRROR_SECONDS = 5.0


class Unloaded:
    """Those of one start."""

    def __init__(self, job: Membership, model: nn.Module, is_lacking: bool, fit: Fit | None):
        self._fit = fit
        self._job = job
        self._model = model
        self.is_lacking = is_lacking
        self._has_finished = all(worker["state"] == "done" for worker in job.found)
        self.was_used = False
        #: Whether the first use of an unfinished run has still to set its layers.
        self._is_due = False
        self._directory: str | os.PathLike | None = None
        #: The result of `preload`, until the first use or loop.
        self._fetched: dict[str, Any] | None = None
        self._stop_watching: Any = None
        if is_lacking and self._has_finished:
            self._watch_calls()

    def preload(self, directory: str | os.PathLike | None) -> None:
        """No hook precedes a script's read of a parameter. A use or the first loop repeats what fails here."""
        if self.is_lacking and self._has_finished:
            with contextlib.suppress(EvershardError, RuntimeError, ValueError):
                self._fetched = self._load({})
        # Lazy layers draw their initial values, on which the script's later random numbers depend.
        elif self.is_lacking and not any(map(nn.parameter.is_lazy, self._model.parameters())):
            self._is_due, self._directory = True, directory
            self._watch_calls()

    def use(self, is_over: bool, copies: dict[int, Any] | None = None) -> None:
        """Precedes a call, a copy or a save. `copies` is the memo of a ``deepcopy`` that has begun."""
        if self.is_lacking and (is_over or self._has_finished):
            self._has_finished = False
            with contextlib.nullcontext() if is_over else contextlib.suppress(LocalStateLost):
                self._load(copies or {})
                self.note_loaded()
        elif self.is_lacking and self._is_due:
            self._is_due = False
            self._stop_watching()
            with contextlib.suppress(EvershardError, OSError, ValueError):
                self._load_unfinished(copies or {})
        self.was_used |= self.is_lacking

    def end(self) -> bool:
        """The script leaves its block without a loop. Returns whether the layers were untrained until now."""
        if self.is_lacking and self.was_used:
            raise RuntimeError(
                f"run {self._job.name!r} has ended without a loop, so the rows and the layers that the script has used "
                "may be of different steps: read an unfinished run with evershard.torch.load(cluster, name, model)"
            )
        is_due = self.is_lacking and self._has_finished and self._fetched is None
        self.use(is_over=False)
        return is_due and not self.is_lacking

    def note_loaded(self) -> None:
        self.is_lacking = False
        self._fetched = None
        if self._stop_watching is not None:
            self._stop_watching()

    def _watch_calls(self) -> None:
        """Layers may run before the first lookup. A hook of their own would become part of their copies."""
        reference = weakref.ref(self)
        modules = weakref.WeakSet(self._model.modules())

        def before_call(module: nn.Module, _: object) -> None:
            if module in modules and (unloaded := reference()) is not None:
                unloaded.use(is_over=False)

        self._stop_watching = weakref.finalize(self, register_module_forward_pre_hook(eager(before_call)).remove)

    def _load(self, copies: dict[int, Any]) -> dict[str, Any]:
        job = self._job
        own = list(self._model.parameters())
        state = self._fetched or saved.fetch_layers(job.cluster, job.name, _FETCH_SECONDS, job.rank, own)
        self._put(state, copies)
        return state

    def _load_unfinished(self, copies: dict[int, Any]) -> None:
        """The model still counts as lacking its layers, because a first start has initial ones at this point."""
        job = self._job
        own = list(self._model.parameters())
        on_host = copies_of(job.cluster, job.name, 0, self._directory)
        state = saved.layers_on_host(job.cluster, job.name, on_host, job.rank, own)
        seconds = job.lease + _MIRROR_SECONDS
        self._put(state or saved.fetch_layers(job.cluster, job.name, seconds, job.rank, own), copies)

    def _put(self, state: dict[str, Any], copies: dict[int, Any]) -> None:
        own = [one for one in (*self._model.parameters(), *self._model.buffers()) if not isinstance(one, Remote)]
        fitted = state if self._fit is None else self._fit(state)
        shapes = layers.shapes_of(layers.state_of(self._model))
        layers.require_fit(shapes, layers.shapes_of(fitted), f"run {self._job.name!r}")
        layers.put(self._model, fitted)
        with torch.no_grad():
            for tensor in (one for one in own if id(one) in copies):
                copies[id(tensor)].copy_(tensor)
