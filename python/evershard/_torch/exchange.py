"""Connects pulled rows to autograd, and routes their gradients at the end of the backward pass.

A gradient goes to the module's `Optimizer`, else to an open ``accumulate()`` block, else into one summed push.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from evershard._torch import local_layers
from evershard._torch.accumulate import Accumulation, _added
from evershard._torch.ahead import read, start_upcoming
from evershard._torch.backward import after_backward
from evershard._torch.distributed import world_size
from evershard._torch.handle import Handle
from evershard._torch.member import Member
from evershard._torch.pooling import Distinct, Pooling, pool, sum_gradients
from evershard._torch.remote import eager
from evershard.job import Worker
from evershard.timing import Span

#: Set from when an enabled ``GradScaler`` scales a loss until the next gradients are delivered.
loss_scaling = threading.Event()
_will_run: Callable[[Any], bool] = getattr(torch._C, "_will_engine_execute_node", lambda _: True)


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
        # With an Optimizer, eval() does not stop gradients, as in PyTorch.
        trained = [
            at
            for at, request in enumerate(requests)
            if (training[at] or request.member._optimizer is not None) and request.handle.requires_grad
        ]
        if trained:
            routes = [(requests[at], workers[at], group) for at in trained]
            handles = [requests[at].handle for at in trained]
            for at, tracked in zip(trained, _Track.apply(routes, [values[at] for at in trained], *handles)):
                values[at] = tracked
    return [value if request.pooling else request.finish(value) for request, value in zip(requests, values)]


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
        local_layers.before_lookup(worker)
    return worker


class _Track(torch.autograd.Function):
    """The identity on pulled rows or on natively pooled outputs, as a function of their handles."""

    @staticmethod
    def forward(ctx: Any, routes: list, rows: list, *handles: Handle) -> tuple:
        ctx.routes = routes
        ctx.set_materialize_grads(False)
        outputs = tuple(values.detach() for values in rows)
        ctx.tensors = {at: weakref.ref(outputs[at]) for at, route in enumerate(routes) if route[0].ids is None}
        return outputs

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor | None) -> tuple:
        found = [(*route, grad) for route, grad in zip(ctx.routes, grads) if grad is not None]
        if all(request.handle.captured is None for request, _, _ in ctx.routes):
            nodes = ctx.next_functions
            wanted = [at for at, grad in enumerate(grads) if grad is not None and _is_wanted(ctx, at, nodes[at][0])]
            after_backward(_deliver, [(*ctx.routes[at], grads[at].detach()) for at in wanted])  # type: ignore
        for request, _, _, grad in found:
            if request.handle.captured is not None:
                if request.pooling:
                    grad = _differentiable_sums(request, request.pooling, grad)
                if request.padding is not None:
                    grad = grad.index_fill(0, torch.tensor(request.padding), 0)
                request.handle.captured.append((request.ids, grad))
        # DDP waits for a gradient of every parameter.
        return (None, None, *(request.handle.like for request, _, _ in ctx.routes))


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
    return torch.autograd.grad(output, rows, grad, create_graph=torch.is_grad_enabled())[0]


def _after_hooks(gradients: list) -> Iterator[tuple]:
    """Each route with its ids and rows. The gradients of a weight that has hooks are summed first."""
    hooked: dict[int, tuple] = {}
    summed = iter(sum_gradients([(request.pooling, grad) for request, _, _, grad in gradients if request.pooling]))
    for request, worker, group, grad in gradients:
        ids, rows = request.ids, next(summed) if request.pooling else grad.contiguous().numpy()
        if request.padding is not None:
            ids, rows = np.delete(ids, request.padding), np.delete(rows, request.padding, 0)
        if not request.handle.hooks:
            yield request, worker, group, ids, rows
            continue
        if id(request.handle) in hooked:
            earlier, sums = hooked[id(request.handle)][3:]
            ids, rows = (None, sums + rows) if ids is None else _added(earlier, sums, ids, rows)
        hooked[id(request.handle)] = (request, worker, group, ids, rows)
    for request, worker, group, ids, rows in hooked.values():
        yield (request, worker, group, *request.handle.run_hooks(ids, rows))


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
        _route(gradients)


def _route(gradients: list) -> None:
    pushes: dict[tuple, Accumulation] = {}
    optimizers = set()
    for request, worker, group, ids, rows in _after_hooks(gradients):
        member, cluster = request.member, request.table.cluster
        if member._optimizer is not None:
            optimizers.add(member._optimizer)
        if ids is not None and not len(ids):
            continue
        if member._optimizer is not None:
            member._optimizer._accumulate(request, ids, rows)
        else:
            _warn_before_push(request, worker)
            sums = member._current_accumulation(group) or pushes.setdefault(
                (cluster, worker), Accumulation(member)
            )
            sums.add(cluster, worker, [(request.table, ids, rows, request.lr)])
            sums._members.add(member)
        if isinstance(worker, Worker):
            worker._open_step.holders.add(member._optimizer or sums)
    loss_scaling.clear()
    # All ranks must run their collectives in the same order.
    for optimizer in sorted(optimizers, key=lambda optimizer: optimizer._weights[0].table.name):
        optimizer._after_backward()
    for sums in pushes.values():
        sums._send()
    for handle in {id(request.handle): request.handle for request, *_ in gradients}.values():
        for hook in list(handle.post_hooks.values()):
            hook(handle)
