"""Batches the lookups of an unchanged ``forward`` into one round trip.

A call pulls the rows of the lookups that it expects (prediction.py) before ``forward`` starts. A wrong prediction
costs a round trip and never changes a result. Rows are discarded when the outermost ``forward`` ends, and whenever
this client has written since.
"""

from __future__ import annotations

import functools
import threading
from typing import Any

import numpy as np
import torch
from torch import nn

from evershard._torch.ahead import distinct, engine_of, read, settle, start_upcoming
from evershard._torch.exchange import track_together
from evershard._torch.pooling import Distinct, gather
from evershard._torch.prediction import Key, Prediction, key_of
from evershard._torch.remote import eager
from evershard.timing import Span


class _State(threading.local):
    def __init__(self) -> None:
        #: The running calls, outermost first.
        self.calls: list[tuple[Lookahead, Prediction]] = []
        #: By module and ids: the distinct ids, their rows, and the client's write count.
        self.pulled: dict[tuple, tuple] = {}
        self.unused: set[Key] = set()


_state = _State()


class Lookahead:
    """Replaces the ``forward`` attribute of a module that contains several tables."""

    def __init__(self, module: nn.Module, plan: list[tuple]):
        self.module = module
        #: The expected lookups, as steps of a `Prediction`.
        self.plan = plan

    @property
    def __wrapped__(self) -> Any:
        return type(self.module).forward.__get__(self.module)

    @property
    def __code__(self) -> Any:
        return self.__wrapped__.__code__

    @property
    def __func__(self) -> Any:
        """For libraries that wrap a method and bind it again, so that a copy of the module calls itself."""

        @functools.wraps(type(self.module).forward)
        def forward(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            if module is self.module:
                return self(*args, **kwargs)
            return type(module).forward(module, *args, **kwargs)

        return forward

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        depth = _depth()
        try:
            _enter(self, (*args, *kwargs.values()))
            return type(self.module).forward(self.module, *args, **kwargs)
        finally:
            _leave(depth)


def lookup(module: Any, ids: np.ndarray) -> tuple[Distinct, torch.Tensor | None]:
    """The distinct ids, and their rows if a `Lookahead` call is running."""
    if not _state.calls:
        return distinct([(module, ids)])[0], None
    key, predictions = key_of(module, ids), [prediction for _, prediction in _state.calls]
    # A call that predicted the lookup keeps it; otherwise the outermost call that has the ids takes it.
    if len(predictions) > 1:
        predictions = [one for one in predictions if key in one.ids] or predictions
    for prediction in predictions:
        if prediction.learn(key, ids):
            break
    pulled = _state.pulled.get(key)
    if pulled is None or _is_stale(module, pulled[0], pulled[2]):
        _pull({key: ids})
        pulled = _state.pulled[key]
    _state.unused.discard(key)
    if not _state.unused:
        start_upcoming()
    return pulled[:2]


def _is_stale(module: Any, found: Distinct, writes: int) -> bool:
    cluster = module.table.cluster
    # Stale steps complete at any time, and reads are allowed to miss them.
    if getattr(engine_of(cluster), "staleness", 0):
        return False
    # Any other write would have settled this push first.
    if found.urgent_in is not None and found.urgent_in is cluster._deferred.staged:
        return False
    if writes == cluster.stats()["messages_acked"] and not cluster._deferred.pending:
        return False
    return not getattr(module._current_worker(), "steps_in_flight", 0)


@eager
def _depth() -> int:
    return len(_state.calls)


@eager
def _enter(owner: Lookahead, arguments: tuple) -> None:
    with Span("lookup"):
        prediction = Prediction(arguments, owner.plan)
        _state.calls.append((owner, prediction))
        _pull({key: ids for key, ids in prediction.ids.items() if key not in _state.pulled})


@eager
def _leave(depth: int) -> None:
    for owner, prediction in _state.calls[depth:]:
        owner.plan = list(prediction.confirmed)
    del _state.calls[depth:]
    if not depth:
        _state.pulled.clear()
        if _state.unused:
            _state.unused.clear()
            start_upcoming()


def _pull(wanted: dict[Key, np.ndarray]) -> None:
    _state.unused.update(wanted)
    for cluster in {module.table.cluster for module, _ in wanted}:
        keys = [key for key in wanted if key[0].table.cluster is cluster]
        found = distinct([(key[0], wanted[key]) for key in keys], keys)
        settle(cluster, found)
        writes = cluster.stats()["messages_acked"]
        rows = read(cluster, [(one.table, one.ids, one) for one in found])
        _state.pulled.update((key, (one, values, writes)) for key, one, values in zip(keys, found, rows))
        gather([(key[0], one, values) for key, one, values in zip(keys, found, rows)])
        if len(keys) > 1 and engine_of(cluster) is not None:
            track_together([(key[0], one) for key, one in zip(keys, found)])
