"""Batches the lookups of an unchanged ``forward`` into one round trip.

A call pulls the rows of the lookups that it expects (prediction.py) before ``forward`` starts. A wrong prediction
costs a round trip and never changes a result. Rows are discarded when the outermost ``forward`` ends, and whenever
this client has written since.

In a pipeline, a call also prepares the outputs of its lookups, with one autograd node. A lookup then only compares its
ids and its module's settings with the expected ones, and takes its output. Without gradients, the outputs are
pulled directly (evaluation.py). Lookups of ids on a device may wait for each other (deferred.py).
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import threading
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from evershard._torch.compat.private import eager, is_under_compile, untraced
from evershard._torch.device import Distinct, Operands, Outputs, Path, gather
from evershard._torch.grad import Tracked, absent, hand_over, is_spawning, track_together
from evershard._torch.layers import compiled_layers, deferred, evaluation
from evershard._torch.pull import Key, Plan, Prediction, Step, ahead, key_of, state_without_wrappers
from evershard._torch.ranks import world_size
from evershard.timing import OTHER, Span, timed


class _Prepared(NamedTuple):
    """An expected lookup that has its output."""

    #: The object that the other collections hold, which they find without comparing the ids again.
    key: Key
    tracked: Tracked
    #: The module's ``_request_terms()`` at the start of the call.
    terms: tuple
    prediction: Prediction
    steps: dict[Step, None]


class _State(threading.local):
    def __init__(self) -> None:
        #: The running calls, outermost first.
        self.calls: list[tuple[Lookahead, Prediction]] = []
        #: The distinct ids, their rows, and the client's write count.
        self.pulled: dict[Key, tuple[Distinct, np.ndarray, int | None]] = {}
        self.unused: set[Key] = set()
        self.prepared: dict[Key, _Prepared] = {}
        self.outputs: dict[Key, evaluation.Output] = {}
        #: The modules that have had a lookup in `prepared` or `outputs`.
        self.modules: set[Any] = set()
        self.operands: Operands | None = None
        #: That of the outermost call, unless ``torch.compile`` watches it.
        self.deferred: deferred.Call | None = None
        self.is_compiled = False
        #: Whether the calls should expect the lookups that come now.
        self.learns = True


_state = _State()


class Lookahead:
    """Replaces the ``forward`` attribute of a module that contains several tables.

    Args:
        known: the lookups that the first call expects, as for `Plan`.
    """

    has_exposed_layers = False

    def __init__(self, module: nn.Module, known: list[tuple]):
        self.module, self.plan = module, Plan(known)
        #: The inputs that the last call used as offsets or weights on a device.
        self.operands: list[Path] = []
        self.habits = deferred.Habits()

    def attach(self) -> None:
        """Copies and pickles of the module leave it out, because they are plain models."""
        self.module.forward = self
        vars(self.module)["__getstate__"] = functools.partial(_state_without_lookahead, self.module)

    def __getstate__(self) -> dict[str, Any]:
        """A copy learns its own plan."""
        return {**vars(self), "plan": [], "operands": [], "habits": None, "has_exposed_layers": False}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, plan=Plan(), operands=[], habits=deferred.Habits())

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
        depth = _depth(self)
        try:
            _enter(self, (*args, *kwargs.values()))
            return type(self.module).forward(self.module, *args, **kwargs)
        finally:
            _leave(self, depth)

    @contextlib.contextmanager
    def expecting(self, *inputs: Any) -> Iterator[None]:
        """A block that takes the place of a call with these arguments."""
        depth = len(_state.calls)
        try:
            _enter(self, inputs)
            yield
        finally:
            _leave(self, depth)


def _state_without_lookahead(module: nn.Module) -> Any:
    state = state_without_wrappers(module)
    if is_spawning() or not isinstance(state, dict):
        return state
    own = ("__getstate__", "forward") if isinstance(state.get("forward"), Lookahead) else ("__getstate__",)
    return {name: value for name, value in state.items() if name not in own}


def take_prepared(module: Any, input: Any) -> torch.Tensor | None:
    """The output of a lookup, if a running call has prepared it and it is still valid."""
    state = _state
    if module not in state.modules:
        return None
    ids, shape = module._flat_ids_of(input)
    key = key_of(module, ids)
    if state.outputs and (pulled := state.outputs.get(key)) is not None:
        _learn(key)
        output = evaluation.use(module, pulled, shape)
        if output is not None and not pulled.is_shared:
            del state.outputs[key]
        return output
    prepared = state.prepared.pop(key, None)
    if prepared is None:
        return None
    key, tracked, terms, prediction, steps = prepared
    found, _, writes = state.pulled[key]
    if terms != module._request_terms() or ahead.is_stale(module, found, writes):
        return None
    if state.learns:
        prediction.confirmed.update(steps)
    module._check_handle()
    output = hand_over(tracked, module.training, shape)
    _use(key)
    return output


def lookup(module: Any, ids: np.ndarray) -> tuple[Distinct, np.ndarray | None]:
    """The distinct ids, and their rows if a `Lookahead` call is running."""
    if not _state.calls:
        return ahead.distinct([(module, ids)], reads_now=True)[0], None
    key = key_of(module, ids)
    _learn(key)
    if _state.outputs and key in _state.outputs:
        # What has made this output useless probably applies to the others too.
        keys, _state.outputs = list(_state.outputs), {}
        _pull(keys)
    pulled = _state.pulled.get(key)
    if pulled is None or ahead.is_stale(module, pulled[0], pulled[2]):
        _pull([key])
        pulled = _state.pulled[key]
    _use(key)
    return pulled[:2]


def deferring_call() -> deferred.Call | None:
    return _state.deferred


@contextlib.contextmanager
def pulling_together(lookups: Sequence[tuple[Any, np.ndarray]], learns: bool) -> Iterator[None]:
    """Reads the rows of the block's lookups in one round trip. Unless it `learns`, later calls do not expect them."""
    state = _state
    if state.calls:
        keys = dict.fromkeys(key_of(*one) for one in lookups)
        _pull([key for key in keys if key not in state.pulled and key not in state.outputs])
    before, state.learns = state.learns, learns
    try:
        yield
    finally:
        state.learns = before


def _learn(key: Key) -> None:
    if not _state.learns:
        return
    predictions = [prediction for _, prediction in _state.calls]
    # A call that predicted the lookup keeps it; otherwise the outermost call that has the ids takes it.
    if len(predictions) > 1:
        predictions = [one for one in predictions if key in one.expected()] or predictions
    for prediction in predictions:
        if prediction.learn(key):
            break


def on_device(tensor: Any, device: torch.device) -> torch.Tensor | None:
    """A bag's offsets or weights, if they are on the host and the running call has sent them to the device."""
    if not _state.calls or device.type == "cpu" or type(tensor) is not torch.Tensor or not tensor.is_cpu:
        return None
    if _state.operands is None:
        owner, prediction = _state.calls[0]
        _state.operands = Operands(prediction.inputs, owner.operands, device)
    return _state.operands.find(tensor, device)


def discard_rows() -> None:
    """Called for a write to a weight, which another rank may make for this one."""
    if _state.deferred is not None:
        _state.deferred.interrupt()
    _state.pulled.clear()
    _state.prepared.clear()
    _state.outputs.clear()
    ahead.discard_carried()


def _use(key: Key) -> None:
    unused = _state.unused
    unused.discard(key)
    if not unused:
        ahead.start_upcoming()


@untraced
def _depth(owner: Lookahead) -> int:
    _state.is_compiled = is_under_compile()
    if _state.is_compiled and not (_state.calls or owner.has_exposed_layers):
        owner.has_exposed_layers = True
        eager(compiled_layers.expose)(owner.module)
    return len(_state.calls)


@eager
def _enter(owner: Lookahead, arguments: tuple) -> None:
    with Span("lookup"):
        prediction = Prediction(arguments, owner.plan, ahead.batch_prediction())
        if not (_state.calls or _state.is_compiled):
            _state.deferred = deferred.Call(owner.habits)
        _state.calls.append((owner, prediction))
        wanted, pulled, outputs = list(prediction.expected()), _state.pulled, _state.outputs
        if pulled or outputs:
            wanted = [key for key in wanted if key not in pulled and key not in outputs]
        if added := evaluation.pull_outputs(wanted, prediction.expected()):
            outputs.update(added)
            _state.modules.update([module for module, _ in added])
        else:
            _pull(wanted, prediction)


@eager
@timed(OTHER)
def _leave(caller: Lookahead, depth: int) -> None:
    try:
        if not depth and (call := _state.deferred) is not None:
            _state.deferred = None
            call.end()
    finally:
        _end_calls(caller, depth)


def _end_calls(caller: Lookahead, depth: int) -> None:
    for owner, prediction in _state.calls[depth:]:
        owner.plan.update(prediction)
    if not depth and _state.operands is not None:
        caller.operands, _state.operands = _state.operands.used, None
    del _state.calls[depth:]
    if not depth:
        _state.pulled.clear()
        _state.prepared.clear()
        _state.outputs.clear()
        _state.modules.clear()
        has_unused = bool(_state.unused)
        _state.unused.clear()
        if has_unused:
            ahead.start_upcoming()


def _pull(wanted: list[Key], prediction: Prediction | None = None) -> None:
    _state.unused.update(wanted)
    clusters = {module.table.cluster for module, _ in wanted}
    for cluster in clusters:
        keys = wanted if len(clusters) == 1 else [key for key in wanted if key[0].table.cluster is cluster]
        found, engine = ahead.claim(keys, reads_now=True), ahead.engine_of(cluster)
        absent.find([one for (module, _), one in zip(keys, found) if absent.applies(module, module.training)])
        ahead.settle(cluster, found)
        writes = ahead.write_count(cluster)
        # DDP takes every input of a node for used, and an expected lookup may never come.
        prepares = prediction and len(keys) > 1 and engine is not None and torch.is_grad_enabled() and not world_size()
        prepare = functools.cache(functools.partial(_prepare, keys, found, prediction)) if prepares else None
        rows = ahead.read_settled(cluster, [(one.table, one.ids, one) for one in found], prepare)
        prepared: dict[Key, _Prepared] = {}
        if prepare is not None:
            prepared, outputs = prepare()
            outputs.fill(dict(zip(map(id, found), rows)))
        _state.pulled.update(zip(keys, zip(found, rows, itertools.repeat(writes))))
        gather((key[0], one, own) for key, one, own in zip(keys, found, rows) if key not in prepared)
        _state.prepared.update(prepared)
        _state.modules.update([module for module, _ in prepared])


@timed(OTHER)
def _prepare(keys: list[Key], found: list[Distinct], prediction: Any) -> tuple[dict[Key, _Prepared], Outputs]:
    """Needs no rows, so it can run while they are pulled."""
    trained = [(key, one) for key, one in zip(keys, found) if not key[0].has_bags and key[0].weight_handle.is_trained]
    requests = {key: request for key, one in trained if (request := key[0]._expected_request(one)) and request.pooling}
    outputs, expected = Outputs([request.pooling for request in requests.values()]), prediction.expected()
    tracked = zip(requests, track_together(list(requests.values()), outputs.tensors) if requests else ())
    prepared = {key: _Prepared(key, one, key[0]._request_terms(), prediction, expected[key]) for key, one in tracked}
    return prepared, outputs
