"""Connects pulled rows to autograd, and gives their gradients to the `Optimizer` when the backward pass ends."""

from __future__ import annotations

import collections
import functools
import itertools
import math
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from evershard._step.threads import Lane
from evershard._torch.compat.private import eager, unsafe_view, will_run
from evershard._torch.device import (
    Distinct,
    Download,
    Event,
    Pooling,
    Shipment,
    pool,
    private_memory,
    sum_gradients,
    upload,
)
from evershard._torch.grad import absent, device_sums, local_layers
from evershard._torch.grad.backward import after_backward
from evershard._torch.grad.gradient import PendingSums
from evershard._torch.grad.handle import Handle
from evershard._torch.grad.member import Member
from evershard._torch.grad.row_sum import RowSum
from evershard._torch.pull import ahead, has_result
from evershard._torch.ranks import world_size
from evershard._torch.tables import Counts, combined, count
from evershard.job import Worker, step_of
from evershard.table import Table
from evershard.timing import OTHER, Span, timed

#: Between overlapped steps, fewer gradients are not worth waking a second thread.
HALVED_FLOATS_MIN = 1 << 19
_calls = itertools.count()


class Request(NamedTuple):
    """The rows that a module needs for one lookup."""

    member: Member
    handle: Handle
    table: Any
    #: Distinct ids; None for a whole dense tensor.
    ids: np.ndarray | None
    lr: float | None
    #: Computes the module's output from the rows and the `operands`.
    finish: Callable[..., Any]
    #: The position in `ids` of a padding row, which is never pushed.
    padding: int | None = None
    found: Distinct | None = None
    #: Computes the same output as `finish` natively, if it can.
    pooling: Pooling | None = None
    #: Arrays that go to the handle's device with the rows; a lookup's first is `found.inverse`. With None, `finish`
    #: gets the rows on the host.
    operands: tuple[np.ndarray, ...] | None = None
    #: Changes the rows on the host, given whether they are trained.
    adjust: Callable[[torch.Tensor, bool], None] | None = None


class _Route(NamedTuple):
    """Where the gradient of one lookup goes."""

    request: Request
    worker: Any
    #: Grows with each call of a module. Gradients are added in descending order, however they share autograd nodes.
    call: int
    #: On a device, the end of the work that computes the gradient.
    computed: Event | None = None


#: A request with its flat output, the routes of a shared autograd node, and its position in them.
Tracked = tuple[Request, torch.Tensor, list, int]


def pull(requests: Sequence[Request]) -> list[torch.Tensor]:
    """Reads the rows of all requests in one round trip."""
    if not requests:
        return []
    cluster = requests[0].table.cluster
    if any(request.table.cluster is not cluster for request in requests):
        raise ValueError("tables that are looked up together must belong to one cluster")
    return ahead.read(cluster, [(request.table, request.ids, request.found) for request in requests])


def rows_for(
    requests: Sequence[Request], training: Sequence[bool], pulled: Sequence[torch.Tensor] | None = None
) -> list[torch.Tensor]:
    """The rows on the host as the modules show them, given each one's mode. It reads them unless they are `pulled`."""
    evaluated = {
        at: request.found
        for at, request in enumerate(requests)
        if request.found is not None and absent.applies(request.member, training[at])
    }
    if evaluated:
        absent.find([*evaluated.values()], is_read_next=pulled is None)
    values = list(pull(requests) if pulled is None else pulled)
    for at, found in evaluated.items():
        if found.placement is None:
            values[at] = absent.zeroed(found, values[at])
    return values


def run(
    requests: Sequence[Request],
    training: Sequence[bool],
    rows: Sequence[torch.Tensor] | None = None,
    are_calls: bool = False,
) -> list[Any]:
    """Returns each request's output, pulling the rows unless they are given.

    With `are_calls`, their gradients are added in the order that a call for each request would give.
    """
    workers = [_worker_of(request) for request in requests]
    values = rows_for(requests, training, rows)
    placed = {at: request for at, request in enumerate(requests) if _is_placed(request)}
    native = {at: (one.pooling, values[at]) for at, one in enumerate(requests) if one.pooling and at not in placed}
    for at, output in (*zip(native, pool(list(native.values()))), *zip(placed, map(_take_placed, placed.values()))):
        values[at] = output
    for at, request in placed.items():
        if request.found is not None and absent.applies(request.member, training[at]):
            values[at] = absent.zeroed(request.found, values[at])
    operands = _send(requests, training, values) if len(native) < len(requests) else {}
    if rows is None:
        ahead.start_upcoming()
    if torch.is_grad_enabled():
        call = next(_calls)
        routes = {
            at: _Route(request, workers[at], next(_calls) if are_calls else call)
            for at, request in enumerate(requests)
            if _is_trained(request, training[at])
        }
        if routes:
            handles = [route.request.handle for route in routes.values()]
            own = [values[at].detach() for at in routes]
            for at, tracked in zip(routes, _Track.apply([*routes.values()], own, *handles)):
                values[at] = tracked
    return [
        value if request.pooling else request.finish(value, *operands.get(at, ()))
        for at, (request, value) in enumerate(zip(requests, values))
    ]


def _is_placed(request: Request) -> bool:
    return request.found is not None and request.found.placement is not None


def _take_placed(request: Request) -> torch.Tensor:
    """Its output, or its distinct rows. An earlier lookup of the same ids may have taken those of the last read."""
    assert request.found is not None
    if request.found.gathered is None:
        pull([request])
    taken = request.found.take_gathered()
    is_flat = request.pooling is None or len(request.pooling.shape) == 1
    return taken if is_flat or request.pooling is None else taken.view(*request.pooling.shape, request.pooling.dim)


def _send(requests: Sequence[Request], training: Sequence[bool], values: list) -> dict[int, list[torch.Tensor]]:
    """Replaces rows with those on their device, and returns the operands there. What `gather` has packed is reused."""
    shipments: dict[torch.device, Shipment] = {}
    places: dict[int, list[tuple[Shipment, slice]]] = {}
    for at, request in enumerate(requests):
        if request.pooling or request.operands is None:
            continue
        if request.adjust is not None:
            request.adjust(values[at], torch.is_grad_enabled() and _is_trained(request, training[at]))
        is_placed = _is_placed(request)
        device = request.handle.like.device
        arrays = request.operands if is_placed else (values[at].numpy(), *request.operands)
        cargo = None if request.found is None or request.adjust else request.found.cargo
        places[at] = []
        if cargo is not None and cargo[1].device == device and (is_placed or np.may_share_memory(cargo[0], arrays[0])):
            places[at], arrays = [cargo[1:]], request.operands[1:]
            if not cargo[1].has_left:
                shipments.setdefault(device, cargo[1])
        if arrays:
            shipment = shipments.setdefault(device, Shipment(device))
            places[at].append((shipment, shipment.add(*arrays)))
    operands = {}
    for at, parts in places.items():
        operands[at] = [tensor for shipment, place in parts for tensor in shipment.take(place)]
        if not _is_placed(requests[at]):
            sent = operands[at].pop(0)
            # A dense tensor becomes a parameter, which must not share its storage.
            values[at] = sent if sent.is_cpu or requests[at].ids is not None else sent.clone()
    return operands


def track_together(requests: Sequence[Request], values: list[torch.Tensor]) -> list[Tracked]:
    """Gives the outputs of lookups that are still to come one autograd node."""
    routes: list[_Route | None] = [None] * len(requests)
    found: list[Any] = [request.found for request in requests]
    outputs = _Track.apply(routes, values, *[request.handle for request in requests])
    # With a node of its own, an output's hooks run only if it has a gradient. It is not a view. On an accelerator,
    # that would cost two operators for each table.
    own = [
        output if one.placement else unsafe_view(output, (len(one.inverse), one.table.dim))
        for one, output in zip(found, outputs)
    ]
    return list(zip(requests, own, itertools.repeat(routes), itertools.count()))


def hand_over(tracked: Tracked, training: bool, shape: tuple) -> torch.Tensor | None:
    """The output for ids of this shape. None if the lookup takes no gradient after all, and must use `run`."""
    request, output, routes, at = tracked
    if torch.is_grad_enabled() and _is_trained(request, training):
        routes[at] = _Route(request, _worker_of(request), next(_calls))
        if request.found is not None and request.found.made is not None:
            request.found.made.share([output])
        return output if len(shape) == 1 else unsafe_view(output, (*shape, request.table.dim))
    request.found.gathered = output.detach()  # type: ignore[union-attr]
    return None


def _is_trained(request: Request, training: bool) -> bool:
    """As in PyTorch, ``eval()`` does not stop gradients, except in a module that no Optimizer trains."""
    member = request.member
    return (training or member.table_optimizer is not None) and request.handle.is_trained and not member.is_read_only


def note_lookup(member: Member, handle: Handle, table: Table) -> None:
    """The checks of `run`, for a lookup at the default consistency that has its output and takes no gradient."""
    _worker_of(Request(member, handle, table, None, None, lambda rows: rows))


def _worker_of(request: Request) -> Worker | None:
    worker = request.member.worker
    if worker is not None:
        if worker.job.cluster is not request.table.cluster:
            raise ValueError(
                f"table {request.table.name!r} and the worker use different connections: call job() of the cluster "
                "object that opened the table"
            )
        level = request.found and request.found.terms and request.found.terms["consistency"]
        if level in ("bounded", "any") and worker.job.staleness is not None and not step_of(worker).has_left:
            raise ValueError(
                f"with consistency={level!r}, the rows of {request.table.name!r} may be older than the staleness of "
                f"job {worker.job.name!r} allows: train with consistency='leader', or in a job with staleness=None"
            )
        step = step_of(worker)
        step.lookups[torch.is_grad_enabled()] += 1
        if step.on_lookup is not None and request.found is not None and torch.is_grad_enabled():
            step.on_lookup(request.table.name, request.found.ids, request.found.inverse)
        refuse_stale_rows(request)
        if step.awaits_lookup and torch.is_grad_enabled():
            local_layers.before_lookup(worker)
    else:
        request.member.before_lookup_without_worker()
    if (run := request.member.effective_run()) is not None:
        run.note_use()
    return worker


def refuse_stale_rows(request: Request) -> None:
    """Raises if the rows lack a step of a run's optimizer. Outside a run, the script ticks itself."""
    member = request.member
    if member.worker is None:
        return
    resident = step_of(member.worker).resident
    if resident is not None and resident.is_out_of_reach(request.table.name):
        raise RuntimeError(
            f"the rows of {request.table.name!r} would lack steps that only the parent of this forked process has: "
            "fork at the top of the loop's body, in a function of run.after_step(), or after the loop"
        )
    if not step_of(member.worker).stepped:
        return
    # That may commit the step before a ``break``.
    request.table.cluster._deferred.run_due()
    is_open = id(member.table_optimizer) in step_of(member.worker).stepped
    if not (is_open and request.handle.is_trained and member.effective_run() is not None):
        return
    if request.adjust is not None and torch.is_grad_enabled():
        cause = "max_norm outside no_grad()"
    elif request.found is not None and request.found.terms:
        cause = "another consistency than 'leader'"
    elif step_of(member.worker).queue.overlaps:
        cause = "a pipeline's staleness"
    # The worker's thread may have committed meanwhile.
    elif not has_result(request.table) and step_of(member.worker).stepped:
        cause = "dense layers on the cluster, a forked process or a shard that has just split"
    else:
        return
    raise RuntimeError(
        f"the rows of {request.table.name!r} would lack this step, because {cause} prevents their lookup between "
        "optimizer.step() and the commit: call the model at the top of the loop's body, in a function of "
        "run.after_step(), or after the loop. With commit='manual', call run.commit() first"
    )


class _Track(torch.autograd.Function):
    """The identity on pulled rows or on natively pooled outputs, as a function of their handles.

    The tensors of `outputs` become the node's outputs, so nothing else may use them.
    """

    @staticmethod
    def forward(ctx: Any, routes: list, outputs: list, *handles: Handle) -> tuple:
        ctx.routes, ctx.handles = routes, handles
        ctx.set_materialize_grads(False)
        ctx.tensors = {at: weakref.ref(outputs[at]) for at, one in enumerate(routes) if one and one.request.ids is None}
        return tuple(outputs)

    @staticmethod
    @timed(OTHER)
    def backward(ctx: Any, *grads: torch.Tensor | None) -> tuple:
        routes = ctx.routes
        if not [handle for handle in ctx.handles if handle.captured is not None]:
            wanted = [
                (routes[at], grad.detach())
                for at, (grad, (node, _)) in enumerate(zip(grads, ctx.next_functions))
                if grad is not None and (will_run(node) or _is_retained(ctx, at))
            ]
            after_backward(_deliver, _with_events(wanted))
            if not world_size():
                return (None,) * (2 + len(ctx.handles))
        for request, grad in [(route.request, grad) for route, grad in zip(routes, grads) if grad is not None]:
            if request.handle.captured is not None:
                if request.pooling:
                    grad = _differentiable_sums(request, request.pooling, grad)
                grad = grad.float().cpu()
                if request.padding is not None:
                    grad = grad.index_fill(0, torch.tensor(request.padding, device="cpu"), 0)
                request.handle.captured.append((request.ids, grad))
        # DDP waits for a gradient of every parameter.
        return (None, None, *(handle.like for handle in ctx.handles))


def _with_events(gradients: list[tuple[_Route, torch.Tensor]]) -> list[tuple[_Route, torch.Tensor]]:
    """This node runs on its lookup's stream. Autograd makes no other wait for that, because it passes on no tensor."""
    events = {one: Event.for_other_streams(one) for one in {grad.device for _, grad in gradients if not grad.is_cpu}}
    if not events:
        return gradients
    return [(route._replace(computed=events.get(grad.device)), grad) for route, grad in gradients]


def _is_retained(ctx: Any, at: int) -> bool:
    """Whether ``backward(inputs=...)`` names the dense tensor that was pulled for a handle."""
    pulled = ctx.tensors[at]() if at in ctx.tensors else None
    return pulled is not None and pulled.retains_grad


def _differentiable_sums(request: Request, pooling: Pooling, grad: torch.Tensor) -> torch.Tensor:
    # Pooling is linear, so the gradient does not depend on the rows.
    rows = grad.new_zeros(pooling.rows, pooling.dim).requires_grad_()
    with torch.enable_grad():
        output = request.finish(rows, *upload(request.operands or (), grad.device))
    return torch.autograd.grad(output, rows, grad.reshape(output.shape), create_graph=torch.is_grad_enabled())[0]


def _sums(requests: list[Request], grads: Download, part: slice = slice(None)) -> list[np.ndarray]:
    """The gradient of the rows that each request pushes."""
    gradients = list(zip(requests, grads.result()))[part]
    pooled = iter(sum_gradients([(request.pooling, grad) for request, grad in gradients if request.pooling]))
    sums = []
    for request, grad in gradients:
        rows = next(pooled) if request.pooling else grad.contiguous().numpy()
        sums.append(rows if request.padding is None else np.delete(rows, request.padding, 0))
    return sums


def _start_sums(requests: list[Request], originals: list[torch.Tensor], grads: Download) -> PendingSums | None:
    """Has a pipeline compute `_sums`, if nothing needs them yet."""
    engine = ahead.engine_of(requests[0].table.cluster) if requests else None
    if engine is None or [one for one in requests if one.handle.hooks]:
        return None
    is_overlapped = any(engine.workers.values())
    if world_size() and not is_overlapped:
        return None
    # After the last pass of an overlapped step, the training thread has nothing else to do. After the others, small
    # sums cost it less than sharing the GIL would.
    may_idle = is_overlapped and not grads.copied
    is_small = sum(map(torch.numel, originals)) < HALVED_FLOATS_MIN
    are_pooled = all(one.pooling for one in requests)
    if may_idle and is_small and are_pooled:
        sums = _sums(requests, grads)
        return PendingSums(None, None, lambda: sums, are_own=True)
    on_host = [grad for grad in originals if grad.is_cpu] if grads.copied else originals
    memory = private_memory(on_host) if on_host else []
    if memory is None:
        return None
    # step() itself raises for a gradient that is not finite, so that a loop can skip the batch.
    check = engine.writer.submit(_are_finite, memory, grads) if engine.staleness else None
    if may_idle and not is_small:
        half = len(requests) // 2
        first = engine.writer.submit(_sums, requests, grads, slice(half)) if half else None
        rest = _offer(engine.writer, functools.partial(_sums, requests, grads, slice(half, None)))
        return PendingSums(first, check, rest, are_own=are_pooled)
    return PendingSums(engine.writer.submit(_sums, requests, grads), check, are_own=are_pooled)


def _offer(lane: Lane, compute: Callable[[], list[np.ndarray]]) -> Callable[[], list[np.ndarray]]:
    """Has the lane compute the sums. The result returns them, and computes them itself if the lane has not begun."""
    claim = threading.Lock()
    task = lane.submit(lambda: compute() if claim.acquire(blocking=False) else None)
    # The task has no result if an earlier call had the claim, and was interrupted.
    return lambda: compute() if claim.acquire(blocking=False) else task.result() or compute()


def _are_finite(memory: list[torch.Tensor], grads: Download) -> bool:
    arrived = grads.result()
    return all(math.isfinite(values.sum()) for values in (*memory, *(arrived[at] for at in grads.copied)))


def _after_hooks(gradients: list) -> Iterator[tuple]:
    """Each route with its ids, rows and counts. The gradients of a weight that has hooks are summed first."""
    hooked: dict[int, tuple] = {}
    requests, originals = [route.request for route, _ in gradients], [grad for _, grad in gradients]
    grads = Download(originals)
    pending = _start_sums(requests, originals, grads)
    ready = [] if pending else _sums(requests, grads)
    for at, ((request, worker, _, _), _) in enumerate(gradients):
        ids = request.ids if request.padding is None else np.delete(request.ids, request.padding)
        found = request.found
        rows: Any = (pending, at) if pending else ready[at]
        counts = () if found is None else count(request.table, found.ids, found.inverse, request.padding)
        if not request.handle.hooks:
            yield request, worker, ids, rows, counts
            continue
        *_, total, counted = hooked.get(id(request.handle), (None, ()))
        if ids is None:
            total = rows if total is None else total + rows
        else:
            total = total or RowSum()
            total.add(ids, rows)
        hooked[id(request.handle)] = (request, worker, total, combined(counted, counts))
    for request, worker, total, counts in hooked.values():
        ids, rows = total.total() if isinstance(total, RowSum) else (None, total)
        yield (request, worker, *request.handle.run_hooks(ids, rows), counts)


def _summed_on_device(gradients: list) -> Iterator[tuple]:
    """As `_after_hooks`, with one item for each table."""
    routes = [route for route, _ in gradients]
    terms = [device_sums.Term(one.handle, one.found, one.padding, grad) for (one, *_), grad in gradients]
    for positions, placed in device_sums.sums(terms):
        counts: Counts = ()
        for _, found, padding, _ in map(terms.__getitem__, positions):
            counts = combined(counts, count(found.table, found.ids, found.inverse, padding))
        yield routes[positions[0]].request, routes[positions[0]].worker, placed.ids, placed, counts


@eager
def _deliver(gradients: list) -> None:
    with Span("gradients"):
        _route(sorted(gradients, key=lambda gradient: -gradient[0].call))


def _require_optimizers(requests: list[Request]) -> None:
    if names := sorted({request.table.name for request in requests if request.member.table_optimizer is None}):
        raise RuntimeError(
            f"backward() has reached {names}, which only an evershard.torch.Optimizer can train: create "
            "optimizer = evershard.torch.Optimizer(model, local=your_optimizer), and call its step() and zero_grad() "
            "after backward(). To only read these weights, call requires_grad_(False) on their modules"
        )


def _route(gradients: list) -> None:
    _require_optimizers([route.request for route, _ in gradients])
    optimizers = set()
    unused = []
    held: tuple = ()
    by_event = collections.defaultdict(list)
    on_host: list[tuple[_Route, torch.Tensor]] = []
    on_device: list[tuple[_Route, torch.Tensor]] = []
    for route, grad in gradients:
        by_event[route.computed].append(grad)
        (on_device if _is_placed(route.request) and not route.request.handle.hooks else on_host).append((route, grad))
    for event, grads in by_event.items():
        if event is not None:
            event.share(grads)
    summed = itertools.chain(_summed_on_device(on_device), _after_hooks(on_host) if on_host else ())
    for request, worker, ids, rows, counts in summed:
        optimizer = request.member.table_optimizer
        if optimizer not in optimizers:
            optimizers.add(optimizer)
            optimizer.before_table_gradients()
        if ids is not None and not len(ids):
            unused.append(request.handle)
            continue
        optimizer.add_table_gradient(request, ids, rows, counts)
        # Most tables have the worker and the optimizer of the one before.
        if worker is not None and held != (worker, optimizer) and isinstance(worker, Worker):
            held = (worker, optimizer)
            step_of(worker).holders.add(optimizer)
    # All ranks must run their collectives in the same order.
    for optimizer in sorted(optimizers, key=lambda optimizer: optimizer.table_weights[0].table.name):
        optimizer.after_table_gradients()
    for handle in unused:
        handle.fill_missing_gradient()
    hooked = [route.request.handle for route, _ in gradients if route.request.handle.post_hooks]
    for handle in {id(handle): handle for handle in hooked}.values():
        for hook in list(handle.post_hooks.values()):
            hook(handle)
