"""Connects pulled rows to autograd, and routes their gradients at the end of the backward pass.

A gradient goes to the module's `Optimizer`, else to an open ``accumulate()`` block, else into one summed push.
"""

from __future__ import annotations

import functools
import itertools
import math
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from evershard._torch import local_layers
from evershard._torch.accumulate import Accumulation, _added
from evershard._torch.ahead import engine_of, read, start_upcoming
from evershard._torch.backward import after_backward
from evershard._torch.distributed import world_size
from evershard._torch.handle import Handle
from evershard._torch.lane import Task
from evershard._torch.member import Member
from evershard._torch.occurrences import combined, count
from evershard._torch.pooling import Distinct, Pooling, pool, private_memory, sum_gradients
from evershard._torch.remote import eager
from evershard.job import Worker
from evershard.timing import Span

#: Set from when an enabled ``GradScaler`` scales a loss until the next gradients are delivered.
loss_scaling = threading.Event()
_will_run: Callable[[Any], bool] = getattr(torch._C, "_will_engine_execute_node", lambda _: True)
_calls = itertools.count()
_unsafe_view = torch.ops.aten._unsafe_view.default


class Request(NamedTuple):
    """The rows that a module needs for one lookup."""

    member: Member
    handle: Handle
    table: Any
    #: Distinct ids; None for a whole dense tensor.
    ids: np.ndarray | None
    lr: float | None
    #: Computes the module's output from the rows.
    finish: Callable[[torch.Tensor], Any]
    #: The position in `ids` of a padding row, which is never pushed.
    padding: int | None = None
    found: Distinct | None = None
    #: Computes the same output as `finish` natively, if it can.
    pooling: Pooling | None = None


class _Route(NamedTuple):
    """Where the gradient of one lookup goes."""

    request: Request
    worker: Any
    group: Any
    #: Grows with each call of a module. Gradients are added in descending order, however they share autograd nodes.
    call: int


def pull(requests: Sequence[Request]) -> list[torch.Tensor]:
    """Reads the rows of all requests in one round trip."""
    if not requests:
        return []
    cluster = requests[0].table.cluster
    if any(request.table.cluster is not cluster for request in requests):
        raise ValueError("the tables of an EmbeddingGroup must belong to one cluster")
    return read(cluster, [(request.table, request.ids, request.found) for request in requests])


def run(
    requests: Sequence[Request],
    training: Sequence[bool],
    group: Any = None,
    rows: Sequence[torch.Tensor] | None = None,
) -> list[Any]:
    """Returns each request's output, pulling the rows unless they are given."""
    workers = [_worker_of(request, group) for request in requests]
    values = list(pull(requests) if rows is None else rows)
    native = {at: (request.pooling, values[at]) for at, request in enumerate(requests) if request.pooling}
    for at, output in zip(native, pool(list(native.values()))):
        values[at] = output
    if rows is None:
        start_upcoming()
    if torch.is_grad_enabled():
        call = next(_calls)
        routes = {
            at: _Route(request, workers[at], group, call)
            for at, request in enumerate(requests)
            if _is_trained(request, training[at])
        }
        if routes:
            handles = [route.request.handle for route in routes.values()]
            for at, tracked in zip(routes, _Track.apply([*routes.values()], [values[at] for at in routes], *handles)):
                values[at] = tracked
    return [value if request.pooling else request.finish(value) for request, value in zip(requests, values)]


def run_one(request: Request, training: bool, rows: torch.Tensor | None) -> Any:
    """As `run`, with a short path for an output that `track_together` has prepared."""
    pooling = request.pooling
    if pooling is not None and pooling.found.tracked is not None:
        (routes, at, output), pooling.found.tracked = pooling.found.tracked, None
        if torch.is_grad_enabled() and _is_trained(request, training):
            routes[at] = _Route(request, _worker_of(request, None), None, next(_calls))
            pooling.found.gathered = None
            # With a node of its own, the output's hooks run only if it has a gradient. It is not a view.
            return _unsafe_view(output, (*pooling.shape, pooling.dim))
    return run([request], [training], rows=None if rows is None else [rows])[0]


def track_together(lookups: Sequence[tuple[Any, Distinct]]) -> None:
    """Gives the gathered outputs of lookups that are still to come one autograd node."""
    # DDP takes every input of a node for used, and an expected lookup may never come.
    if torch.is_grad_enabled() and not world_size():
        gathered = [(module._handle, found) for module, found in lookups if found.gathered is not None]
        ready = [(handle, found) for handle, found in gathered if handle.is_trained]
        if ready:
            routes: list[_Route | None] = [None] * len(ready)
            outputs = _Track.apply(routes, [found.gathered for _, found in ready], *(handle for handle, _ in ready))
            for at, ((_, found), output) in enumerate(zip(ready, outputs)):
                found.tracked = (routes, at, output)


def _is_trained(request: Request, training: bool) -> bool:
    """With an Optimizer, ``eval()`` does not stop gradients, as in PyTorch."""
    return (training or request.member._optimizer is not None) and request.handle.is_trained


def _worker_of(request: Request, group: Any) -> Any:
    worker = getattr(group, "worker", None) or request.member._current_worker()
    if worker is not None:
        if request.lr is not None and request.member._optimizer is None:
            raise ValueError(
                f"a worker cannot push to {request.table.name!r} with lr=: remove it, and give the table a schedule"
            )
        if worker.job.cluster is not request.table.cluster:
            raise ValueError(
                f"table {request.table.name!r} and the worker use different connections: call job() of the cluster "
                "object that opened the table"
            )
        level = request.found and request.found.terms and request.found.terms["consistency"]
        if level in ("bounded", "any") and worker.job.staleness is not None and not worker._has_left:
            raise ValueError(
                f"with consistency={level!r}, the rows of {request.table.name!r} may be older than the staleness of "
                f"job {worker.job.name!r} allows: train with consistency='leader', or in a job with staleness=None"
            )
        local_layers.before_lookup(worker)
    return worker


class _Track(torch.autograd.Function):
    """The identity on pulled rows or on natively pooled outputs, as a function of their handles."""

    @staticmethod
    def forward(ctx: Any, routes: list, rows: list, *handles: Handle) -> tuple:
        ctx.routes, ctx.handles = routes, handles
        ctx.set_materialize_grads(False)
        outputs = tuple(values.detach() for values in rows)
        ctx.tensors = {at: weakref.ref(outputs[at]) for at, one in enumerate(routes) if one and one.request.ids is None}
        return outputs

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor | None) -> tuple:
        found = [(at, ctx.routes[at], grad) for at, grad in enumerate(grads) if grad is not None]
        if all(handle.captured is None for handle in ctx.handles):
            nodes = ctx.next_functions
            wanted = [(route, grad.detach()) for at, route, grad in found if _is_wanted(ctx, at, nodes[at][0])]
            after_backward(_deliver, wanted)
            if not world_size():
                return (None,) * (2 + len(ctx.handles))
        for _, (request, *_), grad in found:
            if request.handle.captured is not None:
                if request.pooling:
                    grad = _differentiable_sums(request, request.pooling, grad)
                if request.padding is not None:
                    grad = grad.index_fill(0, torch.tensor(request.padding), 0)
                request.handle.captured.append((request.ids, grad))
        # DDP waits for a gradient of every parameter.
        return (None, None, *(handle.like for handle in ctx.handles))


def _is_wanted(ctx: Any, at: int, node: Any) -> bool:
    """False if ``backward(inputs=...)`` names neither this handle nor the dense tensor that was pulled for it."""
    if _will_run(node):
        return True
    pulled = ctx.tensors[at]() if at in ctx.tensors else None
    return pulled is not None and pulled.retains_grad


def _differentiable_sums(request: Request, pooling: Pooling, grad: torch.Tensor) -> torch.Tensor:
    # Pooling is linear, so the gradient does not depend on the rows.
    rows = grad.new_zeros(pooling.rows, pooling.dim).requires_grad_()
    with torch.enable_grad():
        output = request.finish(rows)
    return torch.autograd.grad(output, rows, grad.reshape(output.shape), create_graph=torch.is_grad_enabled())[0]


def _sums(gradients: list) -> list[np.ndarray]:
    """The gradient of the rows that each route pushes."""
    pooled = iter(sum_gradients([(route.request.pooling, grad) for route, grad in gradients if route.request.pooling]))
    sums = []
    for (request, *_), grad in gradients:
        rows = next(pooled) if request.pooling else grad.contiguous().numpy()
        sums.append(rows if request.padding is None else np.delete(rows, request.padding, 0))
    return sums


def _start_sums(gradients: list) -> list[Any]:
    """As `_sums`. If nothing needs them yet, a pipeline computes them, and each is a function that waits for it."""
    requests = [route.request for route, _ in gradients]
    engine = engine_of(requests[0].table.cluster) if requests and not world_size() else None
    if engine is None or any(one.member._optimizer is None or one.handle.hooks for one in requests):
        return _sums(gradients)
    memory = private_memory([grad for _, grad in gradients])
    # step() itself raises for a gradient that is not finite, so that a loop can skip the batch.
    if memory is None or (engine.staleness and not all(math.isfinite(values.sum()) for values in memory)):
        return _sums(gradients)
    task = engine.writer.submit(_sums, gradients)
    return [functools.partial(_part_of, task, at) for at in range(len(gradients))]


def _part_of(task: Task, at: int) -> np.ndarray:
    return task.result()[at]


def _after_hooks(gradients: list) -> Iterator[tuple]:
    """Each route with its ids, rows and counts. The gradients of a weight that has hooks are summed first."""
    hooked: dict[int, tuple] = {}
    for ((request, worker, group, _), _), rows in zip(gradients, _start_sums(gradients)):
        ids = request.ids if request.padding is None else np.delete(request.ids, request.padding)
        found = request.found
        counts = () if found is None else count(request.table, found.ids, found.inverse, request.padding)
        if not request.handle.hooks:
            yield request, worker, group, ids, rows, counts
            continue
        if id(request.handle) in hooked:
            earlier, sums, counted = hooked[id(request.handle)][3:]
            ids, rows = (None, sums + rows) if ids is None else _added(earlier, sums, ids, rows)
            counts = combined(counted, counts)
        hooked[id(request.handle)] = (request, worker, group, ids, rows, counts)
    for request, worker, group, ids, rows, counts in hooked.values():
        yield (request, worker, group, *request.handle.run_hooks(ids, rows), counts)


def _warn_before_push(request: Request, worker: Any) -> None:
    """Warns if a push by ``backward()`` is probably not what the program expects."""
    warn = request.table.cluster._catalog.warn_once
    if loss_scaling.is_set():
        warn(
            "backward() pushes gradients before GradScaler can unscale them: "
            "create an evershard.torch.Optimizer and pass it to scaler.step()"
        )
    elif request.member._is_reader:
        warn(
            "backward() trains the tables of a model that was converted without an optimizer: call "
            "requires_grad_(False) or eval() to only read them, or create an evershard.torch.Optimizer to train them"
        )
    elif request.handle.is_in_local_optimizer or (worker is None and request.member._is_listed and world_size() > 1):
        warn(
            "backward() updates the tables at once, so clipping, accumulation, schedulers and averaging over ranks "
            "skip them: use evershard.torch.Optimizer(model, local=optimizer) in place of the optimizer"
        )


@eager
def _deliver(gradients: list) -> None:
    with Span("gradients"):
        _route(sorted(gradients, key=lambda gradient: -gradient[0].call))


def _route(gradients: list) -> None:
    pushes: dict[tuple, Accumulation] = {}
    optimizers = set()
    for request, worker, group, ids, rows, counts in _after_hooks(gradients):
        member, cluster = request.member, request.table.cluster
        if member._optimizer is not None:
            optimizers.add(member._optimizer)
        if ids is not None and not len(ids):
            continue
        if member._optimizer is not None:
            member._optimizer._accumulate(request, ids, rows, counts)
        else:
            _warn_before_push(request, worker)
            sums = member._current_accumulation(group) or pushes.setdefault(
                (cluster, worker), Accumulation(member)
            )
            sums.add(cluster, worker, [(request.table, ids, rows, request.lr)], counts)
            sums._members.add(member)
        if isinstance(worker, Worker):
            worker._open_step.holders.add(member._optimizer or sums)
    loss_scaling.clear()
    # All ranks must run their collectives in the same order.
    for optimizer in sorted(optimizers, key=lambda optimizer: optimizer._weights[0].table.name):
        optimizer._after_backward()
    for sums in pushes.values():
        sums._send()
    hooked = [route.request.handle for route, _ in gradients if route.request.handle.post_hooks]
    for handle in {id(handle): handle for handle in hooked}.values():
        for hook in list(handle.post_hooks.values()):
            hook(handle)
