"""Keeps the ranks of a run in the same loop, and their layers equal.

Ranks may take different numbers of batches, as long as they train the same number. So a collective for each batch
would be wrong. Instead each rank posts its count of training passes in the store of ``torch.distributed``, and the
ranks meet there at the end of a loop. One that stalls in a pass that another will never make is waiting in vain.
A script may also make forward passes without a backward pass, as in an evaluation, so the two kinds are counted apart.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from evershard._local_state.objects import Objects
from evershard._local_state.team import Team
from evershard._run.ranks.divergence import Divergence
from evershard._torch.compat import local_state, private
from evershard._torch.grad import Remote, local_layers
from evershard._torch.layers import local_only
from evershard._torch.ranks import pace

#: How long a rank must stay in an extra pass to count as waiting.
STALL_SECONDS = 5.0
#: How long a rank that has bypassed DDP waits to learn whether the others have too.
_BYPASS_SECONDS = 30.0
#: How long a rank waits for one that is still inside its ``with`` block.
_END_SECONDS_MAX = 7 * 24 * 3600.0
#: A meeting's counter has three fields: the ranks that have come, those with data left, and those that do not wait.
_FIELD = 1 << 20
#: The hook finds its object here, so that the model can still be copied and pickled.
_of_model: weakref.WeakKeyDictionary[nn.Module, Agreement] = weakref.WeakKeyDictionary()


class Agreement(local_layers.Listener):
    """For a model under DDP or FSDP2. All ranks make the same calls."""

    def __init__(self, name: str, model: nn.Module, local: Any, team: Team, lost_peers: Callable[[], str]):
        self._name, self._model, self._team, self._lost_peers = name, model, team, lost_peers
        self._ddp: Any = model if isinstance(model, DistributedDataParallel) else None
        self._rank, self._size = dist.get_rank(), dist.get_world_size()
        #: DDP ignores the parameters that were frozen when it wrapped the model.
        self._frozen = [one for one in model.parameters() if not one.requires_grad and not isinstance(one, Remote)]
        self._store: Any = None
        self._pace: pace.Pace | None = None
        self._passes = self._committed_passes = self._meetings = 0
        #: The loop's backward passes, in which this rank may wait, or has waited, for the others.
        self._joint_passes = 0
        self._is_in_forward = False
        #: The commits and meetings that this rank has begun.
        self._boundaries = 0
        self._is_in_loop = self._has_stepped = self._owes_sync = self.is_meeting = False
        #: Whether the layers may have come to differ since they were compared, and whether each step may cause that.
        self._has_doubt = self._lacks_mean = False
        #: Whether the next step compares them without a doubt: the first one, and the first after they begin to differ.
        self._is_check_due = True
        self._has_differed = False
        #: Whether any rank had such a doubt at this commit.
        self._was_doubted = False
        self._evaluations: list[str] = []
        self._checks_bypass = self._ddp is not None
        local_layers.listeners.add(self)
        first: dict[str, Any] = {"prepend": True} if self._ddp is None else {}
        self._hooks = [model.register_forward_pre_hook(_before_forward, **first)]
        self._hooks.append(model.register_forward_hook(_after_forward))
        if hasattr(local, "register_load_state_dict_post_hook"):
            self._hooks.append(local.register_load_state_dict_post_hook(lambda _: self._note_load()))
        _of_model[model] = self

    @property
    def has_open_pass(self) -> bool:
        return self._passes > self._committed_passes

    def start(self, token: str, objects: Objects, own_layers: list[str], is_resumed: bool) -> None:
        """`token` identifies this start of the ranks."""
        self._objects, objects.on_doubt = objects, self._compare
        self._divergence = Divergence(self._ddp, self._team, own_layers)
        # Release 0.4.0, a new stage and the first commit with a difference have no record of it.
        if is_resumed and not own_layers and self._ddp is not None:
            self._divergence.accept()
        # This backend has no store.
        if dist.get_backend() != "mpi":
            self._store = dist.PrefixStore(f"evershard/{token}", private.default_store())
            self._post()
            self.pass_boundary()

    def inform(self, measured: pace.Pace) -> None:
        """Tells it of the waits that it cannot see: DDP's broadcast of buffers, and the meetings."""
        self._pace, measured.is_waiting = measured, lambda: self.is_meeting

    def close(self) -> None:
        # The model outlives the run, and must not keep the store of a destroyed process group open.
        self._store = self._pace = None
        _of_model.pop(self._model, None)
        for hook in self._hooks:
            hook.remove()

    def begin_loop(self) -> None:
        self._is_in_loop, self._passes, self._committed_passes = True, 0, 0
        self._joint_passes = 0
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

    def gather_at_end(self, own: bytes) -> list[bytes]:
        """Every rank's data. A rank's code after its loops may outlast the group's timeout and `step_timeout`."""
        began = time.monotonic()
        count = self._size if self._store is None else self._store.add("leaving", 1)
        while count < self._size:
            waited = time.monotonic() - began
            if lost := self._lost_peers():
                raise RuntimeError(f"run {self._name!r} cannot store its layers, because {lost}: restart all ranks")
            if waited > _END_SECONDS_MAX:
                raise TimeoutError(f"other ranks of run {self._name!r} have not left their with block: stop them")
            time.sleep(min(max(waited / 4, 1e-4), 0.1))
            count = self._store.add("leaving", 0)
        return self._team.gather(own)

    def on_any_rank(self, value: bool) -> bool:
        return b"\1" in self._team.gather_fixed(bytes([value]))

    def count_waits(self, more: int) -> int:
        """Adds to a count of all ranks, and returns it. Any thread may call this. See checkpoint_waits.py."""
        store = self._store
        return 0 if store is None else int(store.add("waits", more))

    def abandon_loop(self) -> None:
        """For a loop whose last step is not committed, which other ranks may be waiting for."""
        self._meet(1 + _FIELD**2, waits=False)

    def before_forward(self) -> None:
        if self._pace is not None:
            self._pace.mark()
        ddp, has_grad = self._ddp, torch.is_grad_enabled()
        if not self._is_in_loop:
            if ddp is not None and not (has_grad and ddp.module.training):
                ddp.require_forward_param_sync = False
        elif has_grad and (ddp is None or ddp.require_backward_grad_sync):
            self._passes += 1
            self._is_in_forward = True
            self._post()
        if ddp is not None and self._is_in_loop:
            if has_grad or ddp.module.training:
                ddp.require_forward_param_sync |= self._owes_sync
                self._owes_sync = False
            elif ddp.will_sync_module_buffers() and not self._do_all_evaluate():
                ddp.require_forward_param_sync, self._owes_sync = False, True
        if ddp is not None and self._is_in_loop and (thawed := [one for one in self._frozen if one.requires_grad]):
            self._frozen, self._has_doubt = [one for one in self._frozen if not one.requires_grad], True
            self._lacks_mean = ddp.find_unused_parameters
            # A rank that does not use the parameter would not join the collective.
            self._hooks += [] if ddp.find_unused_parameters else [one.register_hook(self._mean) for one in thawed]

    def after_forward(self, output: Any) -> None:
        def begin_backward(*_: Any) -> None:
            if not begun:
                begun.append(True)
                self._joint_passes += 1
                self._post()

        if not self._is_in_forward:
            return
        self._is_in_forward = False
        begun: list[bool] = []
        nodes = _nodes_of(output)
        for node in nodes:
            node.register_hook(begin_backward)
        # An output of another kind hides its backward pass.
        if not nodes:
            self._joint_passes += 1
        self._post()

    def before_average(self) -> None:
        """Ends a backward pass. If only some ranks have bypassed DDP, their collectives would wait for each other."""
        if self.has_open_pass or not (self._checks_bypass and self._is_in_loop) or self._store is None:
            return
        self._has_doubt, count, began = True, self._store.add("bypassed", 1), time.monotonic()
        while self._checks_bypass and self._store.add("bypassed", 0) < count + -count % self._size:
            waited = time.monotonic() - began
            if waited > STALL_SECONDS and any(self._posted(rank)[2] == self._boundaries for rank in range(self._size)):
                raise RuntimeError(
                    f"rank {self._rank} of run {self._name!r} has bypassed DDP, and another rank has not: train "
                    "through run.model on all ranks"
                )
            self._checks_bypass = waited < _BYPASS_SECONDS
            time.sleep(min(max(waited / 4, 1e-4), 0.1))

    def before_load(self, module: nn.Module, state: Any) -> None:
        """Perhaps only this rank calls ``load_state_dict()``."""
        if not {*map(id, module.parameters())}.isdisjoint(map(id, self._model.parameters())):
            self._note_load()

    def before_commit(self, has_stepped: bool) -> None:
        if has_stepped:
            self._has_doubt |= self._lacks_mean or not self.has_open_pass
            self._committed_passes = self._passes
        self._has_stepped = has_stepped
        self._objects.has_doubt = self._ddp is not None and (self._has_doubt or (has_stepped and self._is_check_due))
        self.pass_boundary()

    def after_commit(self) -> None:
        was_doubted, self._was_doubted = self._was_doubted, False
        self._is_check_due &= not self._has_stepped
        if not (was_doubted or self._objects.trusts_ddp or self._ddp is None):
            self._is_check_due |= not self._has_differed
            self._has_differed = True
            self._divergence.accept()

    def pass_boundary(self) -> None:
        self._boundaries += 1
        if self._store is not None and not self._rank:
            self._store.set("boundaries", str(self._boundaries))

    def has_first_passed(self) -> bool:
        """Whether the first rank is beyond this rank's point of the script."""
        own = (self._meetings, self._passes * self._is_in_loop)
        return int(self._store.get("boundaries")) > self._boundaries or self._posted(0)[:2] > own

    def _note_load(self) -> None:
        self._has_doubt |= not local_only.get()

    def _compare(self) -> bool:
        """Refuses the commit of a step. Until the next step, one rank may have other weights, as for validation."""
        self._was_doubted |= not (self._has_stepped and self._is_check_due) or self.on_any_rank(self._has_doubt)
        if not self._has_stepped:
            return True
        self._has_doubt = False
        if local_state.uses_local_sgd(self._ddp):
            return False
        if ranks := self._objects.differing_ranks(self._team):
            names = self._divergence.find() if self._was_doubted else []
            if names := names or self._divergence.find_distant():
                raise RuntimeError(
                    f"the ranks {ranks} of run {self._name!r} have different layers than rank 0, such as {names[0]!r}, "
                    "so this step is not committed: initialize layers before Run, train through run.model, load states "
                    "on all ranks, and freeze layers only after Run wraps them. Make DDP ignore a parameter that each "
                    "rank trains for itself"
                )
        return False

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
        if key not in self._evaluations:
            waits = not self._evaluations or store.add(self._evaluations[-1], 0) == self._size
            for old in self._evaluations[:-1]:
                self._delete(old, f"{old}/answer")
            self._evaluations, deadline = [*self._evaluations[-1:], key], time.monotonic() + STALL_SECONDS * waits
            store.add(key, 1)
            while store.add(key, 0) < self._size and time.monotonic() < deadline:
                time.sleep(0.002)
        return bool(store.compare_set(f"{key}/answer", "", str(store.add(key, 0) == self._size)) == b"True")

    def _post(self) -> None:
        if self._store is not None:
            counts = (self._meetings, self._passes, self._boundaries, self._joint_passes, int(self._is_in_forward))
            self._store.set(f"passes/{self._rank}", " ".join(map(str, counts)))

    def _posted(self, rank: int) -> tuple[int, ...]:
        return tuple(map(int, self._store.get(f"passes/{rank}").split()))

    def _delete(self, *keys: str) -> None:
        # Some stores cannot delete.
        with contextlib.suppress(RuntimeError):
            for key in keys:
                self._store.delete_key(key)

    def _meet(self, own: int, waits: bool) -> int:
        if self._store is None:
            return own
        self.is_meeting = True
        self.pass_boundary()
        key, began = f"ended/{self._meetings}", time.monotonic()
        total, checked, ahead = self._store.add(key, own), began, None
        is_first = total % _FIELD == 1
        # A rank that waits is not stalled, whatever its count.
        self._store.set(f"passes/{self._rank}", f"{self._meetings} 0 0 0 0")
        while waits and total % _FIELD < self._size:
            now = time.monotonic()
            if now - began > dist.default_pg_timeout.total_seconds():
                raise TimeoutError(f"other ranks of run {self._name!r} have not ended this loop: see their errors")
            if lost := self._lost_peers():
                raise RuntimeError(f"run {self._name!r} cannot end this loop, because {lost}: restart all ranks")
            if now - checked > (STALL_SECONDS if ahead else STALL_SECONDS / 5):
                earlier, ahead, checked = ahead, self._rank_ahead() if is_first else None, now
                if ahead and ahead == earlier:
                    raise RuntimeError(
                        f"rank {self._rank} of run {self._name!r} has ended a loop after {self._joint_passes} "
                        f"training passes, but rank {ahead[0]} waits in pass {ahead[1]}: give all ranks as many "
                        "batches, with a DistributedSampler or leased data, and break at the same step"
                    )
            time.sleep(min(max((now - began) / 4, 1e-4), 0.1))
            total = self._store.add(key, 0)
        self._meetings += 1
        # The store may end with the first rank's process, so no rank leaves while another polls it.
        if total < _FIELD**2:
            self._team.gather_fixed(b"\0")
            if not self._rank:
                self._delete(key)
        self.is_meeting = False
        return int(total)

    def _rank_ahead(self) -> tuple[int, int, int] | None:
        """One that is in a pass that this rank has not made, and its counts, which change while it makes progress."""
        for rank in range(self._size):
            meetings, passes, _, joint, is_in_forward = self._posted(rank)
            has_extra_forward = is_in_forward and passes > self._passes and joint >= self._joint_passes
            if meetings == self._meetings and (joint > self._joint_passes or has_extra_forward):
                return rank, joint + is_in_forward, passes
        return None


def _nodes_of(output: Any) -> set[Any]:
    """The autograd nodes of its tensors."""
    if isinstance(output, torch.Tensor):
        return {output.grad_fn} - {None}
    parts = output.values() if isinstance(output, Mapping) else output if isinstance(output, (list, tuple)) else ()
    return {node for part in parts for node in _nodes_of(part)}


@private.eager
def _before_forward(model: nn.Module, _: Any) -> None:
    if model in _of_model:
        _of_model[model].before_forward()


@private.eager
def _after_forward(model: nn.Module, _: Any, output: Any) -> None:
    if model in _of_model:
        _of_model[model].after_forward(output)
