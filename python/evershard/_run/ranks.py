"""Keeps the ranks of a run in the same loop, and their layers equal.

Ranks may take different numbers of batches, as long as they train the same number. So a collective for each batch
would be wrong. Instead each rank posts its count of training passes in the store of ``torch.distributed``, and the
ranks meet there at the end of a loop. One that stalls in a pass that another will never make is waiting in vain.
"""

from __future__ import annotations

import time
import warnings
import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from evershard._resume.objects import Objects
from evershard._run.launch import on_any_rank
from evershard._run.saved import workers_of
from evershard._torch.compat import local_state, private
from evershard._torch.grad import Remote, local_layers
from evershard._torch.layers import local_only
from evershard.cluster import Cluster
from evershard.errors import LoopWarning

#: How long a rank must stay in an extra pass to count as waiting.
STALL_SECONDS = 5.0
#: A meeting's counter has three fields: the ranks that have come, those with data left, and those that do not wait.
_FIELD = 1 << 20
#: The hook finds its object here, so that the model can still be copied and pickled.
_of_model: weakref.WeakKeyDictionary[nn.Module, Agreement] = weakref.WeakKeyDictionary()


class Agreement:
    """For a model under DDP or FSDP2. All ranks make the same calls."""

    def __init__(self, cluster: Cluster, name: str, model: nn.Module):
        self._cluster, self._name, self._model = cluster, name, model
        self._ddp: Any = model if isinstance(model, DistributedDataParallel) else None
        self._rank, self._size = dist.get_rank(), dist.get_world_size()
        #: DDP ignores the parameters that were frozen when it wrapped the model.
        self._frozen = [one for one in model.parameters() if not one.requires_grad and not isinstance(one, Remote)]
        self._store: Any = None
        self._passes = self._committed_passes = self._meetings = 0
        self._is_in_loop = self._is_suspect = self._has_warned = self._has_loaded = self._owes_sync = False
        self._last_evaluation = ""
        local_layers.listeners.add(self)
        first: dict[str, Any] = {"prepend": True} if self._ddp is None else {}
        self._hooks = [model.register_forward_pre_hook(_before_forward, **first)]
        _of_model[model] = self

    def start(self, token: str, objects: Objects) -> None:
        """`token` identifies this start of the ranks."""
        self._objects = objects
        # This backend has no store.
        if dist.get_backend() != "mpi":
            self._store = dist.PrefixStore(f"evershard/{token}", private.default_store())
            self._post()

    def close(self) -> None:
        _of_model.pop(self._model, None)
        for hook in self._hooks:
            hook.remove()

    def begin_loop(self) -> None:
        self._is_in_loop, self._passes, self._committed_passes = True, 0, 0
        if self._ddp is not None:
            self._ddp.require_forward_param_sync = True

    def end_loop(self, is_exhausted: bool) -> bool:
        """Waits for the other ranks. Returns whether the data of all has ended."""
        total = self._meet(1 + _FIELD * (not is_exhausted), waits=True)
        if total < _FIELD**2:
            # This takes the place of the broadcast in DDP's next forward pass, which not all ranks may make.
            self._is_in_loop = False
            if self._ddp is not None:
                local_state.broadcast_buffers(self._ddp)
        return total < _FIELD

    def abandon_loop(self) -> None:
        """For a loop whose last step is not committed, which other ranks may be waiting for."""
        self._meet(1 + _FIELD**2, waits=False)

    def before_forward(self) -> None:
        ddp, has_grad = self._ddp, torch.is_grad_enabled()
        if not self._is_in_loop:
            if ddp is not None and not (has_grad and ddp.module.training):
                ddp.require_forward_param_sync = False
        elif has_grad and (ddp is None or ddp.require_backward_grad_sync):
            self._passes += 1
            self._post()
        if ddp is not None and self._is_in_loop:
            if has_grad or ddp.module.training:
                ddp.require_forward_param_sync |= self._owes_sync
                self._owes_sync = False
            elif ddp.will_sync_module_buffers() and not self._do_all_evaluate():
                ddp.require_forward_param_sync, self._owes_sync = False, True
        if ddp is not None and self._is_in_loop and (thawed := [one for one in self._frozen if one.requires_grad]):
            self._frozen, self._is_suspect = [one for one in self._frozen if not one.requires_grad], True
            self._objects.compare_soon()
            # A rank that does not use the parameter would not join the collective.
            self._hooks += [] if ddp.find_unused_parameters else [one.register_hook(self._mean) for one in thawed]

    def after_load(self, loaded: set[int]) -> None:
        """Perhaps only this rank has called ``load_state_dict()``."""
        self._has_loaded |= not local_only.get() and not loaded.isdisjoint(map(id, self._model.parameters()))

    def before_step_commit(self) -> None:
        if self._ddp is not None and self._passes == self._committed_passes and not self._is_suspect:
            self._is_suspect = True
            self._objects.compare_soon()
        self._committed_passes = self._passes

    def after_commit(self) -> None:
        if self._is_suspect and not self._objects.trusts_ddp and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                f"the ranks of run {self._name!r} have different layers: train through run.model, load states on all "
                "ranks, and freeze layers only after Run has wrapped them",
                LoopWarning,
                stacklevel=1,
            )

    def _mean(self, gradient: torch.Tensor) -> torch.Tensor:
        share = gradient / dist.get_world_size(self._ddp.process_group)
        share = share if share.is_sparse else share.contiguous()
        dist.all_reduce(share, group=self._ddp.process_group)
        return share

    def _do_all_evaluate(self) -> bool:
        """Inside a loop. All ranks that ask get one answer. They wait only if all have come the last time."""
        store, key = self._store, f"evaluating/{self._meetings}/{self._passes}"
        if store is None:
            return True
        if key != self._last_evaluation:
            waits = not self._last_evaluation or store.add(self._last_evaluation, 0) == self._size
            self._last_evaluation, deadline = key, time.monotonic() + STALL_SECONDS * waits
            store.add(key, 1)
            while store.add(key, 0) < self._size and time.monotonic() < deadline:
                time.sleep(0.002)
        return bool(store.compare_set(f"{key}/answer", "", str(store.add(key, 0) == self._size)) == b"True")

    def _post(self) -> None:
        if self._store is not None:
            self._store.set(f"passes/{self._rank}", f"{self._meetings} {self._passes}")

    def _meet(self, own: int, waits: bool) -> int:
        if self._store is None:
            return own
        key, began = f"ended/{self._meetings}", time.monotonic()
        total, checked, ahead = self._store.add(key, own), began, None
        is_first = total % _FIELD == 1
        # A rank that waits is not stalled, whatever its count.
        self._store.set(f"passes/{self._rank}", f"{self._meetings} 0")
        while waits and total % _FIELD < self._size:
            now = time.monotonic()
            if now - began > dist.default_pg_timeout.total_seconds():
                raise TimeoutError(f"other ranks of run {self._name!r} have not ended this loop: see their errors")
            if now - checked > (STALL_SECONDS if ahead else STALL_SECONDS / 5):
                if dead := [one["rank"] for one in workers_of(self._cluster, self._name) if one["state"] == "dead"]:
                    raise RuntimeError(f"the ranks {dead} of run {self._name!r} have stopped: see their errors")
                earlier, ahead, checked = ahead, self._rank_ahead() if is_first else None, now
                if ahead and ahead == earlier:
                    raise RuntimeError(
                        f"rank {self._rank} of run {self._name!r} has ended a loop after {self._passes} training "
                        f"passes, but rank {ahead[0]} waits in pass {ahead[1]}: give all ranks as many batches, with a "
                        "DistributedSampler or leased data, and break at the same step"
                    )
            time.sleep(min(max((now - began) / 4, 1e-4), 0.1))
            total = self._store.add(key, 0)
        self._meetings += 1
        # The store may end with the first rank's process, so no rank leaves while another polls it.
        if total < _FIELD**2 and on_any_rank(self._has_loaded, self._objects.device) and self._ddp is not None:
            self._has_loaded, self._is_suspect = False, True
            self._objects.compare_soon()
        return int(total)

    def _rank_ahead(self) -> tuple[int, int] | None:
        for rank in range(self._size):
            meetings, passes = map(int, self._store.get(f"passes/{rank}").split())
            if meetings == self._meetings and passes > self._passes:
                return rank, passes
        return None


@private.eager
def _before_forward(model: nn.Module, _: Any) -> None:
    if model in _of_model:
        _of_model[model].before_forward()
