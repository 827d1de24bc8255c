"""Batches the lookups of an unchanged ``forward`` into one round trip.

When a lookup's ids equal one of the module's inputs, or a slice of one along its second dimension, the next
call pulls the rows for that input before ``forward`` starts. A lookup uses pulled rows only if its ids are
exactly the predicted ones, so a wrong prediction costs a round trip and never changes a result. Rows are
discarded when the outermost ``forward`` ends, and whenever this client has written since.
"""

from __future__ import annotations

import dataclasses
import functools
import threading
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import nn

from evershard._torch.exchange import eager

NESTING_MAX = 5


class _State(threading.local):
    def __init__(self) -> None:
        #: The running calls, outermost first.
        self.calls: list[_Call] = []
        #: By module and ids: the result of `Rows._distinct`, the rows, and the client's write count.
        self.pulled: dict[tuple, tuple] = {}


_state = _State()


class Lookahead:
    """Replaces the ``forward`` attribute of a module that contains several tables."""

    def __init__(self, module: nn.Module, plan: list[tuple]):
        self.module = module
        #: Expected lookups: the embedding module, the path to an input, and an index into it or None.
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


class _Call:
    def __init__(self, owner: Lookahead, arguments: tuple):
        self.owner = owner
        self.inputs = dict(_tensors(arguments, ()))
        self.predicted: dict[tuple, list[tuple]] = {}
        #: The next call's plan, as an ordered set.
        self.confirmed: dict[tuple, None] = {}

    def learn(self, key: tuple, ids: np.ndarray) -> bool:
        """Records which inputs the ids came from, and returns whether there are any."""
        steps = self.predicted.get(key) or [(key[0], *source) for source in self._sources(ids)]
        self.confirmed.update(dict.fromkeys(steps))
        return bool(steps)

    def _sources(self, ids: np.ndarray) -> Iterator[tuple]:
        for path, tensor in self.inputs.items():
            if tensor.numel() == len(ids):
                if np.array_equal(_as_ids(tensor), ids):
                    yield path, None
            elif tensor.dim() > 1 and tensor.numel() == len(ids) * tensor.shape[1]:
                columns = _as_ids(tensor.transpose(0, 1)).reshape(tensor.shape[1], len(ids))
                yield from ((path, int(at)) for at in np.flatnonzero((columns == ids).all(1))[:1])


def lookup(module: Any, ids: np.ndarray) -> tuple[Any, torch.Tensor | None]:
    """``module._distinct(ids)``, and the rows if a `Lookahead` call is running."""
    if not _state.calls:
        return module._distinct(ids), None
    key = (module, ids.tobytes())
    # A call that predicted the lookup keeps it; otherwise the outermost call that has the ids takes it.
    for call in [call for call in _state.calls if key in call.predicted] or _state.calls:
        if call.learn(key, ids):
            break
    if key not in _state.pulled or _is_stale(module, _state.pulled[key][2]):
        _pull({key: module._distinct(ids)})
    return _state.pulled[key][:2]


def _is_stale(module: Any, writes: int) -> bool:
    # Steps in flight complete at any time, and reads are allowed to miss them.
    has_written = writes != module.table.cluster.stats()["messages_acked"]
    return has_written and not getattr(module._current_worker(), "steps_in_flight", 0)


@eager
def _depth() -> int:
    return len(_state.calls)


@eager
def _enter(owner: Lookahead, arguments: tuple) -> None:
    call = _Call(owner, arguments)
    _state.calls.append(call)
    wanted = {}
    for step in owner.plan:
        module, path, column = step
        try:
            ids = _as_ids(call.inputs[path] if column is None else call.inputs[path][:, column])
            key = (module, ids.tobytes())
            if key not in _state.pulled and key not in wanted:
                wanted[key] = module._distinct(ids)
        except (KeyError, IndexError):
            # The inputs have changed. If the ids are really invalid, the lookup raises.
            continue
        call.predicted.setdefault(key, []).append(step)
    _pull(wanted)


@eager
def _leave(depth: int) -> None:
    for call in _state.calls[depth:]:
        call.owner.plan = list(call.confirmed)
    del _state.calls[depth:]
    if not depth:
        _state.pulled.clear()


def _pull(wanted: dict[tuple, Any]) -> None:
    for cluster in {module.table.cluster for module, _ in wanted}:
        keys = [key for key in wanted if key[0].table.cluster is cluster]
        writes = cluster.stats()["messages_acked"]
        for key, rows in zip(keys, cluster.pull_many([(key[0].table, wanted[key][0]) for key in keys])):
            _state.pulled[key] = (wanted[key], torch.from_numpy(rows), writes)


def _as_ids(tensor: torch.Tensor) -> np.ndarray:
    return tensor.to("cpu", torch.int64).numpy().reshape(-1)


def _tensors(value: Any, path: tuple) -> Iterator[tuple[tuple, torch.Tensor]]:
    """The tensors in a nested argument that could be ids, with their paths."""
    children: Any = ()
    if type(value) is torch.Tensor:
        if value.layout == torch.strided and not (
            value.requires_grad or value.is_nested or value.is_quantized
        ):
            yield path, value
    elif isinstance(value, Mapping):
        children = value.items()
    elif isinstance(value, (list, tuple)):
        children = enumerate(value)
    elif dataclasses.is_dataclass(value):
        children = ((field.name, getattr(value, field.name, None)) for field in dataclasses.fields(value))
    elif type(value).__name__ == "KeyedJaggedTensor":
        children = ((name, feature.values()) for name, feature in value.to_dict().items())
    if len(path) < NESTING_MAX:
        for name, child in children:
            yield from _tensors(child, (*path, name))
