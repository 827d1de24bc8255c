"""The ``torch.optim.Optimizer`` for weights on the cluster. The update rules run on the servers."""

from __future__ import annotations

import dataclasses
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from evershard._torch.accumulate import send
from evershard._torch.dense_layer import layers_of
from evershard._torch.distributed import Ranks
from evershard._torch.exchange import Request, eager
from evershard._torch.handle import Handle
from evershard._torch.modules import EmbeddingGroup
from evershard._torch.rows import Rows
from evershard.definitions import FTRL

#: A table's rate must be positive. This one stands for 0: it updates only the optimizer state.
_RATE_MIN = float(np.finfo(np.float32).tiny)


@dataclasses.dataclass
class _Weight:
    """A table or dense tensor, however many modules use it."""

    table: Any
    handle: Handle
    #: The ``lr=`` of its modules, and the rate in its definition if that is known.
    module_lr: float | None
    table_lr: float | None
    #: The worker and rate for which the definition was last updated.
    published: tuple | None = None


class _Group(dict):
    """A parameter group that explains a missing rate."""

    def __missing__(self, key: str) -> Any:
        raise KeyError(_UNKNOWN_RATE if key == "lr" else key)


_UNKNOWN_RATE = (
    "the optimizer of a table that was opened by name is unknown, so its rate cannot be scheduled: "
    "open it with cluster.create_table() or with optimizer="
)


class Optimizer(torch.optim.Optimizer):
    """Makes ``backward()`` accumulate the gradients of a model's tables, and ``step()`` push them together.

    It also covers the model's `DenseParameters`. There is one parameter group for each initial learning rate.
    As in PyTorch, gradients stay until ``zero_grad()``, and ``eval()`` does not stop them.

    Args:
        model: contains the modules; may be wrapped in ``DistributedDataParallel``.
        worker: makes each ``step()`` part of this worker's step. Call ``worker.tick()`` after it.
        local: the optimizer of the model's local parameters. This optimizer then steps, clears, schedules
            and saves both, and a ``GradScaler`` overflow in either skips both.
        distributed: whether to average gradients over the ranks if ``torch.distributed`` is initialized.
    """

    def __init__(
        self,
        model: nn.Module,
        worker: Any = None,
        *,
        local: torch.optim.Optimizer | None = None,
        distributed: bool = True,
    ):
        if not isinstance(model, nn.Module):
            raise TypeError(f"Optimizer takes the model itself, not a {type(model).__name__}")
        self._members = _members_of(model)
        self._by_name = _weights_of(self._members)
        self._weights = list(self._by_name.values())
        self._cluster = self._weights[0].table.cluster
        self._ddp = next((m for m in model.modules() if isinstance(m, DistributedDataParallel)), None)
        self._distributed, self._is_averaged = distributed, True
        self._local = local
        self._last_step: tuple | None = None
        groups: dict[float | None, _Group] = {}
        for weight in self._weights:
            rate = weight.table_lr if weight.module_lr is None else weight.module_lr
            empty = _Group(params=[]) if rate is None else _Group(params=[], lr=rate)
            groups.setdefault(rate, empty)["params"].append(weight.handle)
        super().__init__(list(groups.values()), {})
        self._own_groups = len(groups)
        if local is not None:
            self.param_groups.extend(local.param_groups)
        for member in self._members:
            member._optimizer = self
            member._list_handles()
        if worker is not None:
            self.worker = worker

    @property
    def worker(self) -> Any:
        """The worker of the model's modules and groups. Assign a new one after joining a job again."""
        workers = {member._current_worker() for member in self._members} - {None}
        if len(workers) > 1:
            raise ValueError("the model's modules have different workers: assign one to Optimizer.worker")
        return next(iter(workers), None)

    @worker.setter
    def worker(self, worker: Any) -> None:
        for member in self._members:
            for owner in (member, *member._groups):
                owner.worker = worker
        if worker is not None:
            worker._open_step.holders.add(self)
        # The new worker repeats the unfinished step.
        for weight in self._weights:
            weight.handle.grad = None

    def step(self, closure: Any = None) -> Any:
        """Pushes all gradients. Without a worker, it returns when a quorum of replicas has them."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        self._push()
        if self._local is not None:
            self._local.step()
        return loss

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds local parameters to the `local` optimizer."""
        if isinstance(param_group, _Group):
            super().add_param_group(param_group)
        elif self._local is None:
            raise ValueError("this Optimizer updates only weights on the cluster: give it local= for others")
        else:
            self._local.add_param_group(param_group)
            self.param_groups[self._own_groups :] = self._local.param_groups

    def state_dict(self) -> dict[str, Any]:
        """The rates and the `local` optimizer's state. The tables' state is in ``cluster.checkpoint()``."""
        state = super().state_dict()
        return state if self._local is None else {**state, "local": self._local.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads the result of `state_dict`."""
        super().load_state_dict(state_dict)
        if self._local is not None:
            self._local.load_state_dict(state_dict["local"])
            self.param_groups[self._own_groups :] = self._local.param_groups

    def _accumulate(self, request: Request, ids: np.ndarray | None, rows: np.ndarray) -> None:
        weight = self._by_name[request.table.name]
        if request.lr != weight.module_lr:
            raise ValueError(
                f"lr of {request.table.name!r} was changed: set it in the Optimizer's param_groups"
            )
        weight.table = request.table
        weight.handle.accumulate(ids, rows)

    def _ranks(self) -> Ranks | None:
        if self._distributed and dist.is_available() and dist.is_initialized():
            return Ranks(None if self._ddp is None else self._ddp.process_group, self._weights)
        return None

    def _check_leased_step(self) -> None:
        if (self._ddp is not None or self._ranks() is not None) and dist.get_world_size() > 1:
            raise RuntimeError(
                "leased data gives the ranks different numbers of batches, so they cannot average gradients: "
                "use DenseParameters instead of DDP, Optimizer(distributed=False) and aggregate='mean'"
            )
        handles = [weight.handle for weight in self._weights]
        if any(not one.is_applied and one.grad is not None and one.grad.any() for one in handles):
            grads = [one.grad for group in self.param_groups for one in group["params"] if one.grad is not None]
            # After an overflow, GradScaler skips step() on purpose.
            if all((grad._values() if grad.is_sparse else grad).isfinite().all() for grad in grads):
                raise RuntimeError(
                    "gradients are not pushed yet: call step() before worker.tick(), or zero_grad() to discard "
                    "them; micro_batches= gives a step several batches"
                )

    def _after_backward(self) -> None:
        ranks = self._ranks()
        if ranks is not None:
            # Skipped only if both the forward and the backward pass ran under no_sync().
            ddp = self._ddp
            self._is_averaged = (
                ddp is None or ddp.require_forward_param_sync or ddp.require_backward_grad_sync
            )
            if self._is_averaged:
                ranks.average()

    @eager
    def _push(self) -> None:
        if any(member._optimizer is not self for member in self._members):
            raise RuntimeError("a newer Optimizer has taken over modules of this one: step the newer one")
        if not self._is_averaged:
            raise RuntimeError("the last backward pass ran under no_sync(): run one outside it before step()")
        worker, ranks = self.worker, self._ranks()
        step = (worker, worker.clock) if worker is not None and worker.job._sums_steps else None
        if step is not None and step == self._last_step:
            raise RuntimeError(
                "a synchronous job applies one update per tick: call worker.tick() after step()"
            )
        if ranks is None:
            self._send(worker, 1)
        else:
            # One rank pushes the mean, which the job must not divide again.
            factor = worker.job.workers if worker is not None and worker.job._aggregate == "mean" else 1
            ranks.push_once(lambda: self._send(worker, factor))
        self._last_step = step
        for weight in self._weights:
            weight.handle.is_applied = True
        for member in self._members:
            member._after_push(worker)

    def _send(self, worker: Any, factor: int) -> None:
        catalog = self._cluster._catalog
        groups = {id(handle): group for group in self.param_groups for handle in group["params"]}
        items, changed = [], []
        for weight in self._weights:
            group, name, rate = groups[id(weight.handle)], weight.table.name, None
            # Schedulers add "initial_lr".
            if "lr" in group and (
                group["lr"] != weight.table_lr or "initial_lr" in group or name in catalog.scheduled
            ):
                rate = float(group["lr"])
                if not rate >= 0:
                    raise ValueError(f"the learning rate of {name!r} must be at least 0, not {rate}")
            if rate == 0 and isinstance(catalog.get(name).optimizer, FTRL):
                continue
            if worker is not None and rate is not None and weight.published != (worker, rate):
                changed.append((weight, rate))
            rows = weight.handle.pending()
            if rows is not None:
                rows = rows if factor == 1 else rows * np.float32(factor)
                items.append((weight.table, weight.handle.ids, rows, rate if worker is None else None))
        if changed:
            self._publish_rates(worker, changed)
        send(self._cluster, worker, items)

    def _publish_rates(self, worker: Any, changed: list[tuple[_Weight, float]]) -> None:
        """A worker's push carries no rate, so the rate goes into the table's definition first."""
        catalog = self._cluster._catalog
        if any(catalog.get(weight.table.name).optimizer is None for weight, _ in changed):
            raise ValueError(_UNKNOWN_RATE)
        worker._require_current()
        catalog.mark_scheduled([weight.table for weight, _ in changed])

        def publish(weight: _Weight, rate: float) -> None:
            rule = dataclasses.replace(catalog.get(weight.table.name).optimizer, lr=max(rate, _RATE_MIN))
            self._cluster._send_optimizer(weight.table, rule)
            weight.published = (worker, rate)

        with ThreadPoolExecutor(32) as pool:
            list(pool.map(publish, *zip(*changed)))


def _members_of(model: nn.Module) -> list[Any]:
    members: list[Any] = []
    for module in model.modules():
        if isinstance(module, Rows):
            members.append(module)
        elif isinstance(module, EmbeddingGroup) and module.dense is not None:
            members.append(module.dense)
        members.extend(layer.dense for layer in layers_of(module))
    if not members:
        raise ValueError("the model has no weights on a cluster: call evershard.torch.convert() first")
    return list(dict.fromkeys(members))


def _weights_of(members: list[Any]) -> dict[str, _Weight]:
    weights: dict[str, _Weight] = {}
    for member in members:
        for table, handle in member._weights():
            rate = getattr(table.cluster._catalog.get(table.name).optimizer, "lr", None)
            weight = weights.setdefault(table.name, _Weight(table, handle, member.lr, rate))
            if table.cluster is not next(iter(weights.values())).table.cluster:
                raise ValueError("the model's tables belong to several clusters: use one Optimizer for each")
            if weight.module_lr != member.lr:
                raise ValueError(
                    f"the modules of table {table.name!r} differ in lr=: give them the same rate"
                )
    return weights
