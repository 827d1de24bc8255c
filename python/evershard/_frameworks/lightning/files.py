"""Pairs each of Lightning's checkpoint files with a server-side checkpoint, in place of the rows of large tables."""

from __future__ import annotations

import contextlib
import functools
import os
import secrets
import warnings
from collections.abc import Callable
from typing import Any

from evershard._frameworks.lightning import private as lightning
from evershard._run.weights.weights import Weights
from evershard._torch.compat.contexts import setting
from evershard._torch.layers import Rows, file_rows, state
from evershard._torch.tables import checkpoint_rows
from evershard.cluster import Cluster
from evershard.errors import EvershardError, StateWarning


class Files:
    """Stays attached after the fit, for ``trainer.save_checkpoint()``. Only the first rank makes and deletes any.

    Args:
        url: the checkpoint target, or an empty string.
        places: by path, the checkpoint of each file. The run keeps it.
    """

    def __init__(self, trainer: Any, cluster: Cluster, url: str, weights: Weights, places: dict[str, list[str]]):
        self._trainer, self._cluster, self._url, self._weights, self._places = trainer, cluster, url, weights, places
        #: The checkpoint of the last state, and the moment of the run that it shows.
        self._place: list[str] | None = None
        self._moment: object = None
        lightning.wrap(trainer.strategy, "lightning_module_state_dict", self._state_dict)
        lightning.wrap(trainer.strategy, "save_checkpoint", self._save)
        lightning.wrap(trainer.strategy, "remove_checkpoint", self._remove)
        tables = [one for one in trainer.lightning_module.modules() if isinstance(one, Rows)]
        unsaved = [one.table.name for one in tables if not state.holds_rows(one)]
        if unsaved and trainer.checkpoint_callbacks and not url:
            raise ValueError(
                f"Lightning's files cannot hold the rows of {unsaved}: {file_rows.REMEDY}, or pass "
                "enable_checkpointing=False and no ModelCheckpoint to the Trainer"
            )

    def __deepcopy__(self, memo: Any) -> Files:
        return self

    def _state_dict(self, original: Callable[[], Any]) -> Any:
        place = functools.cache(self._checkpoint)

        def describe(module: Any) -> dict[str, Any]:
            identity = {"run": self._weights.run_id, "version": self._weights.version_of(module)}
            return {**identity, "size": module.num_embeddings, "place": place()}

        with setting(state.describe_rows, describe if self._url else None):
            return original()

    def _checkpoint(self) -> list[str] | None:
        """Files share one only between two commits, so a restart knows all of its files or none."""
        weights = self._weights
        if self._place is not None and self._moment == weights.changes and weights.is_training and weights.is_one_step:
            return self._place
        self._place, self._moment = None, weights.changes
        if self._trainer.is_global_zero and weights.is_one_step:
            name = f"lightning-{self._trainer.global_step}-{secrets.token_hex(8)}"
            try:
                self._cluster.checkpoint(self._url, name)
            except EvershardError as error:
                # Lightning would replace a complete file by this one.
                raise RuntimeError(
                    f"the rows for Lightning's file of step {self._trainer.global_step} were not saved: check the "
                    f"target {self._url} and the token's role, and start again ({error})"
                ) from error
            self._place = list(checkpoint_rows.Place(self._url, self._cluster.namespace, name))
        return self._place

    def _save(self, original: Callable[..., None], checkpoint: Any, filepath: Any, *args: Any, **kwargs: Any) -> None:
        original(checkpoint, filepath, *args, **kwargs)
        self._replace(filepath, self._place)

    def _remove(self, original: Callable[[Any], None], filepath: Any) -> None:
        original(filepath)
        self._replace(filepath, None)

    def _replace(self, filepath: Any, place: list[str] | None) -> None:
        path = str(filepath) if "://" in str(filepath) else os.path.abspath(filepath)
        old = self._places.pop(path, None)
        if place is not None:
            self._places[path] = place
        if old is None or old in self._places.values() or not self._trainer.is_global_zero:
            return
        self._place = None if old == self._place else self._place
        url, _, name = old
        try:
            with contextlib.ExitStack() as stack:
                # `step_timeout` does not count this wait either.
                for pause in list(self._cluster._catalog.checkpoint_pauses):
                    stack.enter_context(pause())
                # A restart repeats a removal.
                if any(one["name"] == name for one in self._cluster.checkpoints(url)):
                    self._cluster.delete_checkpoint(url, name)
        except EvershardError as error:
            warnings.warn(
                f"checkpoint {name!r} of a removed file stays at {url}: give this process write access, or run "
                f"`evershardctl checkpoint delete` ({error})",
                StateWarning,
                stacklevel=1,
            )
