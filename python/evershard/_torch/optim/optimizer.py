"""The ``torch.optim.Optimizer`` for weights on the cluster. The update rules run on the servers."""

from __future__ import annotations

import dataclasses
import inspect
import math
import secrets
from collections.abc import Callable, Iterable
from typing import Any, Literal, cast

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from evershard._step import residents
from evershard._step.first_rank import FirstRank
from evershard._step.follower import Follower
from evershard._step.rates import Rate
from evershard._torch.compat import patches, private
from evershard._torch.compat.private import eager
from evershard._torch.device import streams
from evershard._torch.grad import (
    GradientSource,
    Handle,
    Member,
    ShardedRanks,
    StepGuard,
    TableRun,
    gradients_on_host,
    local_optimizers,
    push,
    summary,
)
from evershard._torch.layers import Rows, lookahead, members_of
from evershard._torch.optim import groups as script_groups
from evershard._torch.optim import optimizer_state, rebuilding, schedulers
from evershard._torch.ranks import Ranks, StepGradient, pace, step_on_all, world_size
from evershard._torch.tables import Counts, Occurrences, combined, rules, with_counts
from evershard.catalog import CorrectedRate
from evershard.definitions import FTRL, SparseAdam
from evershard.job import Worker, require_current, step_of
from evershard.timing import OTHER, SET_OPTIONS, Span, timed

#: A table's rate must be positive. This one stands for 0: it updates only the optimizer state.
_RATE_MIN, _RATE_MAX = float(np.finfo(np.float32).tiny), float(np.finfo(np.float32).max)


@dataclasses.dataclass
class _Weight:
    """A table or dense tensor, however many modules use it."""

    handle: Handle
    #: The ``lr=`` of its modules, and the rate in its definition if that is known.
    module_lr: float | None
    table_lr: float | None
    #: The other options of its definition, as a parameter group has them. Equal ones are one object.
    options: dict[str, Any]
    #: The worker, table number and changes for which the definition was last updated.
    published: tuple | None = None

    @property
    def table(self) -> Any:
        return self.handle.source.table  # type: ignore[attr-defined]


class Optimizer(torch.optim.Optimizer):
    """Trains a model's tables: ``backward()`` accumulates their gradients, and ``step()`` pushes them together.

    It also covers the model's `DenseParameters`. There is one parameter group for each initial learning rate.
    As in PyTorch, gradients stay until ``zero_grad()``, and ``eval()`` does not stop them.

    The tables' optimizer state is on the servers, so the first `Optimizer` of a process continues with it. A later one
    resets it at its first step, as in PyTorch, unless it has loaded a state, or has the same `local` or a new worker.
    In the same worker of a job, that step raises instead.

    Any optimizer of PyTorch other than `local` raises ``RuntimeError`` at its ``step()`` if it was given a table that
    is not frozen, because it cannot train that. Give it only local parameters. If it only edits gradients, as a task
    balancer does, put the tables back: ``balancer.param_groups[0]["params"].append(model.user.weight)``.

    Under ``torch.distributed``, every rank must use a table in each backward pass. ``no_sync()`` works, and so does
    ``join()`` outside a job. Without ``torch.distributed``, clipping and overflow checks see only this worker's
    gradients.

    With ``distributed="sharded"``, a table's ``.grad`` supports only this:

    - Clipping, ``GradScaler``, ``zero_grad()`` and elementwise operations with scalars, if all ranks do the same.
    - Norms of order 1, 2 and infinity, ``min``, ``max``, ``any`` and ``isfinite().all()``, also on one rank alone.
    - Other reductions to one number, and norms after clamping, on all ranks together. Otherwise they raise after 10 s,
      or 30 s if all have asked before.

    The sums are bit-identical to unsharded ones, but norms and clipped gradients can differ by rounding. So can a step
    that continues after a synchronized backward pass, once a rank has computed more than 1 GiB of further gradients of
    one table.

    The gradients of `DenseParameters` are not sharded, nor are any inside ``join()`` once a rank has run out of data.
    If a rank dies inside ``tick()`` under ``on_dead_worker="continue"``, the step can apply without its share. The
    table ``evershard.shares`` records that, and the surviving ranks or the job's next ``step()`` raise.

    A restarted script converts with its original rate even if a scheduler has changed it, because the table
    ``evershard.scheduled`` records it. After ``restore(tables=...)`` into another namespace or cluster, that raises
    `Conflict`: first call ``set_optimizer`` with the original rule on each restored table.

    ``type(optimizer)(params, **options)``, by which trainers such as PyKEEN's rebuild their optimizer, works with the
    same parameters and the options of the first group. The `local` optimizer is then new too.

    Args:
        model: contains the modules; may be wrapped in ``DistributedDataParallel``.
        worker: makes each ``step()`` part of this worker's step. Call ``worker.tick()`` after it.
        local: the optimizer of the model's local parameters. This optimizer then steps, clears, schedules
            and saves both, and a ``GradScaler`` overflow in either skips both.
        distributed: whether to average gradients over the ranks if ``torch.distributed`` is initialized. With
            ``"sharded"``, each rank sums and pushes only a share of the ids, and ``.grad`` holds only that share.
        keep_table_state: continues with the optimizer state that an earlier `Optimizer` has given the tables.
    """

    table_run: TableRun | None = None
    #: Whether a load or a reset has set the tables' counts of steps, so that 0 is true in a job that continues.
    has_step_counts = False
    #: Whether ``step()`` has pushed, and has not finished with the local parameters.
    is_half_stepped = False
    #: A run's check at the end of each backward pass that reaches the tables.
    after_table_pass: Callable[[], None] | None = None
    #: Stands in for `state` while PyTorch packs it.
    _packed_state: dict[Any, Any] | None = None

    @rebuilding.accepts_parameters
    def __init__(
        self,
        model: nn.Module,
        worker: Any = None,
        *,
        local: torch.optim.Optimizer | None = None,
        distributed: bool | Literal["sharded"] = True,
        keep_table_state: bool = False,
    ):
        if not isinstance(model, nn.Module):
            raise TypeError(f"Optimizer takes the model itself, not a {type(model).__name__}")
        if isinstance(distributed, str) and distributed != "sharded":
            raise ValueError(f"distributed must be True, False or 'sharded', not {distributed!r}")
        if local is not None and local in local_optimizers.lost_states:
            raise ValueError(f"local= cannot continue, so build a new one: {local_optimizers.lost_states[local]}")
        self.table_members = members_of(model)
        for member in self.table_members:
            member.require_writable()
        self._by_name = _weights_of(self.table_members)
        self.table_weights = list(self._by_name.values())
        self._cluster = self.table_weights[0].table.cluster
        self.ddp_wrapper = next((m for m in model.modules() if isinstance(m, DistributedDataParallel)), None)
        self._distributed, self._is_averaged = distributed, True
        self.last_job_step: tuple | None = None
        self._collectives: Ranks | None = None
        #: Whether a backward pass has run since the last ``step()`` or ``zero_grad()``.
        self.has_unpushed_gradients = False
        #: How many backward passes have reached the tables in this process.
        self.table_passes = 0
        #: In a run: how many of them found no unapplied gradient to add to.
        self.first_passes = 0
        #: For mistakes.py: its checks, and what `resume` keeps for them.
        self.loop_checks: Any = None
        self.step_history: dict[str, Any] = {"steps": 0, "schedulers": []}
        #: The tables whose optimizer state the next step resets first.
        self.tables_to_reset = [] if keep_table_state else rebuilding.inherited_states(self.table_members, local)
        #: The members whose tables have moved on since a loaded state was saved, unless they have its rows.
        self.unrestored_members: list[Member] = []
        earlier = self.table_members[0].table_optimizer
        if earlier is not None and earlier.table_run is not None and earlier.table_run.is_training:
            raise RuntimeError(
                "a new Optimizer would take the tables from a Run, which commits only the steps of run.optimizer: use "
                "run.rebuild_optimizer(lr=...)"
            )
        #: Changes with each push, so that a loaded state shows whether the tables have moved on.
        self.push_stamp: int = secrets.randbits(62) if earlier is None else earlier.push_stamp
        by_rate: dict[float | None, list[_Weight]] = {}
        for weight in self.table_weights:
            by_rate.setdefault(weight.table_lr if weight.module_lr is None else weight.module_lr, []).append(weight)
        groups = [_group_of(rate, weights, local) for rate, weights in by_rate.items()]
        self._local, self._own_groups = None, len(groups)
        super().__init__(groups, {})
        self._local = local
        # Schedulers look here to see whether there is a momentum to cycle.
        self.defaults = {k: v for k, v in (groups[0] if local is None else local.defaults).items() if k != "params"}
        self._contradiction = None
        if local is not None:
            self._copy_own_keys(local)
            self._contradiction = script_groups.find_contradiction(groups, local)
        self.param_groups = self.param_groups[:]
        for member in self.table_members:
            member.table_optimizer = self
            member.list_handles()
        for weight in self.table_weights:
            # That of an earlier run.
            weight.handle.rows_device = None
        if worker is not None:
            self.worker = worker

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The tables' groups, then the current ones of the `local` optimizer.

        A loop over all groups changes the tables and the layers. So does ``param_groups[0]["lr"] = x``, if the tables
        and layers that the script gave `local` as that group have equal values. Otherwise the change is undone, and the
        next use of the optimizer raises ``RuntimeError``. A scheduler of `local` reaches the tables in the same way. To
        change only one part, use `table_groups`, or the groups of `local_optimizer`. After a use of `table_groups`,
        positions are those of this list.

        A table's group has the further keys of the group in which the script gave that table to `local`. If those have
        ``initial_lr``, it reads as the table's own first rate. PyTorch's schedulers also take a list with a value for
        each of the script's groups.
        """
        if self._local is not None:
            self._all_groups[self._own_groups :] = self._local.param_groups
        return self._all_groups

    @param_groups.setter
    def param_groups(self, groups: list[dict[str, Any]]) -> None:
        self._all_groups = script_groups.Groups(groups)
        self._all_groups.local = self._local
        self._all_groups.start_following()
        for group in groups[: self._own_groups]:
            if isinstance(group, script_groups.TableGroup):
                group.owner = self._all_groups

    @property
    def table_groups(self) -> list[dict[str, Any]]:
        """The groups of the weights on the cluster. Use it to change only their rate or options."""
        self._all_groups.settle()
        self._all_groups.is_layout_known = True
        return self._all_groups[: self._own_groups]

    @property
    def local_optimizer(self) -> torch.optim.Optimizer | None:
        """The one that was given as `local`."""
        self._all_groups.settle()
        return self._local

    @property
    def state(self) -> Any:
        """The state of the `local` optimizer. That of the tables is on the servers."""
        if self._packed_state is not None:
            return self._packed_state
        return self._no_state if self._local is None else self._local.state

    @state.setter
    def state(self, value: Any) -> None:
        self._no_state = value
        if self._local is not None:
            self._local.state = value

    @property
    def worker(self) -> Any:
        """The worker of the model's modules. Assigning a new one after a rejoin discards all gradients."""
        if self.table_run is not None:
            self.table_run.join()
        workers = {member.worker for member in self.table_members} - {None}
        if len(workers) > 1:
            raise ValueError("the model's modules have different workers: assign one to Optimizer.worker")
        return next(iter(workers), None)

    @worker.setter
    def worker(self, worker: Any) -> None:
        is_rejoining = any(member.worker not in (None, worker) for member in self.table_members)
        jobs = {member.worker.job.name for member in self.table_members if member.worker is not None}
        is_same_job = is_rejoining and worker is not None and worker.job.name in jobs
        if any(member.worker is not worker for member in self.table_members):
            self.tables_to_reset = []
        for member in self.table_members:
            member.worker = worker
        if worker is not None:
            step_of(worker).holders.add(self)
            if self._distributed == "sharded" and step_of(worker).is_summed:
                StepGuard.of(worker)
        # The new worker repeats the unfinished step.
        for weight in self.table_weights:
            weight.handle.grad = None
            if is_same_job and rules.counts_steps(weight.table):
                weight.handle.steps = min(weight.handle.steps, worker.clock)
        if is_rejoining:
            self.has_unpushed_gradients, self.last_job_step = False, None
            if self._local is not None:
                self._local.zero_grad(set_to_none=True)

    def step(self, closure: Any = None) -> Any:
        """Pushes all gradients. Without a worker or a pipeline, it returns when a quorum of replicas has them.

        Raises:
            NonFiniteGradient: on all ranks, if the tables' gradient is not finite. Nothing has changed, so the loop
                can skip the batch with ``zero_grad()``.
            RuntimeError: the last backward pass ran under ``no_sync()``, a newer optimizer has taken over, or a
                load has left the rows, the layers and the optimizer's state at different steps.
        """
        with torch.enable_grad():
            loss = None if closure is None else closure()
        self._push()
        if self._local is not None:
            self.is_half_stepped = True
            self._local.step()
            self.is_half_stepped = False
            # Some change their own rate, as TorchRec's ``WarmupOptimizer`` does.
            self._groups().follow_local(lambda: True)
        return loss

    @eager
    @timed(OTHER)
    def zero_grad(self, set_to_none: bool = True) -> None:
        """As in PyTorch."""
        # PyTorch would first build each table's `.grad`.
        for weight in self.table_weights if set_to_none else ():
            weight.handle.set_gradient(None)
        super().zero_grad(set_to_none)
        if self._local is not None and type(self._local).zero_grad is not torch.optim.Optimizer.zero_grad:
            # A wrapper may know gradients that its groups do not have.
            with Span(None):
                names = () if set_to_none else inspect.signature(self._local.zero_grad).parameters.values()
                keeps_zeros = any(one.name == "set_to_none" or one.kind is one.VAR_KEYWORD for one in names)
                self._local.zero_grad(**({"set_to_none": False} if keeps_zeros else {}))
        self.has_unpushed_gradients = False
        if self.loop_checks is not None:
            self.loop_checks.after_zero_grad(self)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds local parameters to the `local` optimizer, or raises ``ValueError`` without one."""
        if isinstance(param_group, script_groups.TableGroup):
            super().add_param_group(param_group)
        elif self._local is None:
            raise ValueError("this Optimizer updates only weights on the cluster: give it local= for others")
        else:
            self._local.add_param_group(param_group)

    def state_dict(self) -> dict[str, Any]:
        """The groups and the `local` optimizer's state. After `include_tables`, also that of the tables."""
        self._settle_groups()
        self._packed_state = optimizer_state.visible_state(self)
        try:
            saved = super().state_dict()
        finally:
            self._packed_state = None
        return optimizer_state.save(self, saved)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads the result of `state_dict`, or the state of a plain PyTorch optimizer of the same model."""
        before, after = private.load_hooks_of(self)
        for hook in before:
            state_dict = hook(self, dict(state_dict)) or state_dict
        optimizer_state.load(self, state_dict)
        self._groups().accept()
        for hook in after:
            hook(self)

    @eager
    def _groups(self) -> script_groups.Groups:
        return cast(script_groups.Groups, self.param_groups)

    def _settle_groups(self) -> None:
        groups = self._groups()
        groups.settle()
        groups.follow_local(lambda: bool(schedulers.of(self._local)) and not schedulers.of(self))

    def _copy_own_keys(self, local: torch.optim.Optimizer) -> None:
        for group in self._all_groups[: self._own_groups]:
            keys, differing = script_groups.own_keys(group["params"], local)
            group.update(keys)
            group.script_keys, group.differing_keys = tuple(keys), tuple(differing)
            if any("initial_lr" in one for one in local.param_groups):
                group.initial_rate = group.get("lr")
            if "name" in (*keys, *differing):
                patches.wrap_frameworks()

    def attached_schedulers(self) -> list[Any]:
        return schedulers.of(self) + ([] if self._local is None else schedulers.of(self._local))

    def awaits_tick(self) -> bool:
        """Whether a synchronous job has a step of this optimizer that only the next tick applies."""
        return self.last_job_step is not None and id(self) in step_of(self.last_job_step[0]).stepped

    def before_whole_read(self, copies: dict[int, Any] | None) -> None:
        self._cluster._deferred.run_due()
        if self.table_run is not None:
            self.table_run.before_whole_read(copies)
        if self.awaits_tick() and not self._has_resident_rows():
            in_run = "in a function of run.after_step(), or with run_trainer() in a callback of the class Checkpoint"
            remedy = "after worker.tick()" if self.table_run is None else f"at the top of the loop's body, {in_run}"
            uses = "read, copied or saved" if copies is None else "copied or saved"
            raise RuntimeError(
                f"weights cannot be {uses} after step() and before the job's step ends, because their stored "
                f"rows lack this step while the local parameters have it: do that {remedy}"
            )

    def _has_resident_rows(self) -> bool:
        """They have each step at once."""
        return any(residents.holding(self._cluster, name) for name in self._by_name)

    def before_table_gradients(self) -> None:
        self.has_unpushed_gradients = True
        self.table_passes += 1
        if self.loop_checks is not None:
            self.loop_checks.before_pass(self)

    def add_table_gradient(self, source: GradientSource, ids: np.ndarray | None, rows: Any, counts: Counts) -> None:
        weight = self._by_name[source.table.name]
        if source.lr != weight.module_lr:
            raise ValueError(
                f"lr of {source.table.name!r} was changed: set it in the Optimizer's param_groups"
            )
        weight.handle.accumulate(ids, rows)
        if counts:
            weight.handle.add_counts(counts)

    def table_ranks(self) -> Ranks | None:
        if not (self._distributed and world_size()):
            return None
        group = dist.group.WORLD if self.ddp_wrapper is None else self.ddp_wrapper.process_group
        if self._collectives is None or self._collectives.group is not group:
            kind = ShardedRanks if self._distributed == "sharded" else Ranks
            self._collectives = kind(group, self.table_weights, self.table_weights[0].handle.like.device)
        return self._collectives

    def _extend_join(self, ddp: DistributedDataParallel, hook: Any) -> None:
        """Makes a rank that has run out of data take part in the others' averaging, as DDP's hook does."""
        self.ddp_wrapper = ddp
        ranks = self.table_ranks()
        if ranks is None:
            return
        if self.worker is not None:
            raise RuntimeError("the workers of a job must all tick, so they cannot use join(): use PartitionDataset")
        main_hook, post_hook = hook.main_hook, hook.post_hook

        def shadow() -> None:
            main_hook()
            if ddp.require_forward_param_sync:
                ranks.average(has_joined=True)

        def end(is_last_joiner: bool) -> None:
            post_hook(is_last_joiner)
            ranks.active = None
            ranks.once(lambda: None)

        hook.main_hook, hook.post_hook = shadow, end

    def check_leased_step(self) -> None:
        handles = [weight.handle for weight in self.table_weights]
        if any(not one.is_applied and one.grad is not None and one.grad.any() for one in handles):
            grads = [one.grad for group in self.param_groups for one in group["params"] if one.grad is not None]
            # After an overflow, GradScaler skips step() on purpose.
            if all(private.stored_values(grad).isfinite().all() for grad in grads):
                raise RuntimeError(
                    "gradients are not pushed yet: call step() before the batch ends, or zero_grad() to discard "
                    "them; micro_batches= gives a step several batches"
                )

    def after_table_gradients(self) -> None:
        ranks = self.table_ranks()
        if ranks is not None:
            # Skipped only if both the forward and the backward pass ran under no_sync().
            ddp = self.ddp_wrapper
            self._is_averaged = (
                ddp is None or ddp.require_forward_param_sync or ddp.require_backward_grad_sync
            )
            if self._is_averaged:
                if self.table_run is not None:
                    self.table_run.before_average()
                ranks.average(counts_joined=private.counts_joined_ranks(ddp))
                if self._distributed != "sharded":
                    ranks.recommend_sharding()
                if isinstance(ranks, ShardedRanks) and (worker := self.worker) and step_of(worker).is_summed:
                    StepGuard.of(worker).expect(ranks)
                pace.mark(self.worker, has_waited=True)
        if self.after_table_pass is not None:
            self.after_table_pass()

    @eager
    @timed(OTHER)
    def _push(self) -> None:
        streams.note()
        self._require_one_model()
        if not self._is_averaged:
            raise RuntimeError("the last backward pass ran under no_sync(): run one outside it before step()")
        worker, ranks = self.worker, self.table_ranks()
        step = (worker, step_of(worker).open_clock) if worker is not None and step_of(worker).is_summed else None
        if step is not None and step == self.last_job_step:
            raise RuntimeError(
                "a synchronous job applies one update per tick: call worker.tick() after step(). In a Run, call step() "
                "at most once per batch of run.batches(), and with commit='manual', call run.commit() after each "
                "step(). For a trainer of transformers or Lightning, use evershard.torch.run_trainer()"
            )
        self._settle_groups()
        if self._contradiction is not None and not self._all_groups.is_layout_known:
            raise ValueError(self._contradiction)
        if self.loop_checks is not None:
            self.loop_checks.before_push(self, worker)
        for checkpoints in {one.table_checkpoints for one in self.table_members if one.table_checkpoints}:
            checkpoints.check_step()
        # Libraries create optimizer state by a step without a backward pass, before they load one.
        if self.tables_to_reset and self.has_unpushed_gradients:
            rebuilding.reset_tables(self, worker, ranks)
        self._accept_assigned_zeros()
        if ranks is None:
            self._send(worker, 1)
            self.push_stamp += 1
        else:
            pace.mark(worker)
            # Each row of the mean is pushed by one rank, and the job must not divide it again.
            factor = worker.job.workers if worker is not None and step_of(worker).is_mean else 1
            resident = None if worker is None else step_of(worker).resident
            if isinstance(resident, (FirstRank, Follower)):
                self._send_on_all(ranks, worker, resident)
            elif isinstance(ranks, ShardedRanks) and ranks.active is None:
                self._send_share(ranks, worker, factor)
            else:
                ranks.once(lambda: self._send(worker, factor))
            pace.mark(worker, has_waited=True)
            self.push_stamp = ranks.stamp
            # The ranks train as one, so each may load what another has saved.
            for member in self.table_members:
                if len(member.state_origins) == 1:
                    member.state_origins += (ranks.stamp,)
        self.last_job_step, self.has_unpushed_gradients = step, False
        if step is not None:
            self._show_result(worker)
            step_of(worker).stepped.add(id(self))
        no_lookups = Occurrences()
        for weight in self.table_weights:
            handle = weight.handle
            if handle.census is not None:
                handle.census.note_step(self._trained_ids(weight, worker, ranks), 0 if step is None else step[1])
            handle.is_applied, handle.occurrences = True, no_lookups
            if handle.stored_gradient is not None and not handle.is_blank:
                counts_steps = worker is not None and rules.counts_steps(weight.table)
                handle.steps = (self._steps_of(handle, worker) if counts_steps else handle.steps) + 1
        self.unrestored_members = []
        for member in self.table_members:
            member.after_table_push(worker)
        if self.loop_checks is not None:
            self.step_history["steps"] += 1

    def _trained_ids(self, weight: _Weight, worker: Worker | None, ranks: Ranks | None) -> np.ndarray | None:
        """Those that the step has pushed to a table. None unless this process knows all of them."""
        if isinstance(ranks, ShardedRanks) or (ranks is None and worker is not None and worker.job.workers > 1):
            return None
        # FTRL skips a step whose rate is 0.
        if isinstance(rules.rule_of(weight.table), FTRL) and not all(one.get("lr", 1) for one in self.param_groups):
            return None
        pending = weight.handle.pending_placed()
        return np.empty(0, np.uint64) if pending is None else pending[0]

    def _show_result(self, worker: Worker) -> None:
        """In a run, lookups see the step from now on. The servers cannot compute dense tensors early."""
        if self.table_run is not None and all(isinstance(member, Rows) for member in self.table_members):
            trained = frozenset(name for name, weight in self._by_name.items() if weight.handle.is_trained)
            step_of(worker).end_pushes(self._cluster, trained, has_peers=worker.job.workers > 1)
            lookahead.discard_rows()

    def _require_one_model(self) -> None:
        for member in self.table_members:
            if member.table_optimizer is not self:
                raise RuntimeError("a newer Optimizer has taken over modules of this one: step the newer one")
            if member.step_refusal is not None:
                raise RuntimeError(member.step_refusal)
        optimizer_state.require_restored(self)

    def _accept_assigned_zeros(self) -> None:
        """They count as in PyTorch, except in a step of only zeros, by which libraries create optimizer state."""
        # A table without rows in the step changes only its count of steps.
        blank = [weight for weight in self.table_weights if weight.handle.is_blank]
        blank = [one for one in blank if not one.handle.source.is_table or rules.counts_steps(one.table)]
        grads = (one.grad for group in self.param_groups for one in group["params"])
        if blank and any(grad is not None and private.stored_values(grad).any() for grad in grads):
            for weight in blank:
                weight.handle.is_blank = False

    def _send(self, worker: Any, factor: int) -> None:
        with gradients_on_host(weight.handle for weight in self.table_weights):
            on_host = Handle.pending_later if factor == 1 else Handle.pending
            items, changed = self._plan(worker, factor, Handle.pending_placed if _trains_on_device(worker) else on_host)
        self._publish(worker, changed)
        push(self._cluster, worker, items)

    def _send_on_all(self, ranks: Ranks, worker: Worker, resident: FirstRank | Follower) -> None:
        """Each rank applies the whole gradient to its resident rows."""
        cluster = self._cluster
        items, changed = self._plan(worker, 1, Handle.pending_placed)

        def publish() -> None:
            self._publish(worker, changed)
            step_of(worker).send_rates(cluster)

        def send(gradients: list[StepGradient]) -> None:
            push(cluster, worker, [(*one, None) for one in gradients])

        step_on_all(ranks, resident, [StepGradient(*item[:3]) for item in items], publish, send)

    def _send_share(self, ranks: ShardedRanks, worker: Any, factor: int) -> None:
        items: list[tuple] = []
        ranks.require_finite()

        def prepare() -> None:
            with gradients_on_host(weight.handle for weight in self.table_weights):
                items[:], changed = self._plan(worker, factor, ranks.pending)
            self._publish(worker, changed, ranks.is_first)
            self._cluster._catalog.scheduled.update(weight.table.name for weight, _ in changed)

        rates = [float(group.get("lr", 0)) for group in self.param_groups[: self._own_groups]]
        is_synchronous = worker is not None and step_of(worker).is_summed
        clock = is_synchronous and step_of(worker).open_clock
        state = summary(ranks.shares(), (rates, worker and worker.job.name, clock))
        if is_synchronous:
            # Nothing applies before the tick, so the ranks meet only there.
            prepare()
            StepGuard.of(worker).push(ranks, items, state)
        else:
            ranks.push(state, prepare, lambda: push(self._cluster, worker, items))
        ranks.stamp = ranks.token

    def _plan(self, worker: Any, factor: int, pending_of: Callable[[Handle], Any]) -> tuple[list[Any], list[Any]]:
        """The items to push, and the weights whose definitions must change first."""
        catalog = self._cluster._catalog
        groups = {id(handle): group for group in self.param_groups for handle in group["params"]}
        items, changed = [], []
        # Most weights share their group and options.
        changes_of: dict[tuple, dict[str, Any]] = {}
        for weight in self.table_weights:
            handle = weight.handle
            table, group, rate = handle.source.table, groups[id(handle)], None
            rule, is_scheduled = catalog.get(table.name).optimizer, table.name in catalog.scheduled
            kind = (id(group), id(weight.options), rule is None)
            changes = changes_of.get(kind)
            if changes is None:
                changes = changes_of[kind] = rules.changes_in(group, weight.options, table)
            correction = self._correction(weight, group, worker) if isinstance(rule, SparseAdam) else 1.0
            # Schedulers add "initial_lr".
            has_own_rate = "initial_lr" in group or is_scheduled or changes or correction != 1
            if "lr" in group and (group["lr"] != weight.table_lr or has_own_rate):
                rate = float(group["lr"]) * correction
                if not rate >= 0:
                    raise ValueError(f"the learning rate of {table.name!r} must be at least 0, not {rate}")
                if rate == 0 and isinstance(rule, FTRL):
                    continue
                # In a job, the rate belongs to the table's definition, or to the steps that stand in for that.
                if worker is not None:
                    changes = {**changes, "lr": max(rate, _RATE_MIN)}
            if (changes or is_scheduled) and weight.published != (wanted := (worker, table.number, changes)):
                changed.append((weight, wanted))
            pending = pending_of(handle)
            if pending is not None:
                if isinstance(rule, SparseAdam):
                    rate = CorrectedRate(float(group["lr"]) * correction)
                ids, rows = pending if factor == 1 else (pending[0], pending[1] * np.float32(factor))
                if any(occurrences := handle.occurrences):
                    ids = with_counts(ids, combined(*occurrences))
                items.append((table, ids, rows, rate if worker is None else None))
        if items and (start := self.table_members[0].start_check) is not None:
            start.before_push(self.table_members[0], worker)
        return items, changed

    def _correction(self, weight: _Weight, group: dict[str, Any], worker: Any) -> float:
        """The factor of a SparseAdam rate. The servers correct the bias by the clock, which outside a job is 0."""
        clock = 0 if worker is None else step_of(worker).open_clock
        steps = self._steps_of(weight.handle, worker)
        if steps == clock or weight.handle.stored_gradient is None:
            return 1.0
        betas = group.get("betas", weight.options["betas"])
        return rules.bias_correction(betas, steps + 1) / rules.bias_correction(betas, clock + 1)

    def _steps_of(self, handle: Handle, worker: Any) -> int:
        """The earlier steps of a table. The job's clock stands for those that this process cannot know."""
        if worker is None:
            return handle.steps
        step = step_of(worker)
        sees_all = worker.job.workers == 1 or self.table_ranks() is not None
        is_counted = handle.steps or self.has_step_counts or not step.first_clock
        return handle.steps if sees_all and is_counted else int(step.open_clock)

    def _publish(self, worker: Any, changed: list[tuple[_Weight, tuple]], writes: bool = True) -> None:
        """Puts the groups' changed options into effect. Without `writes`, another rank writes the definitions."""
        if not changed:
            return
        if any(rules.rule_of(weight.table) is None for weight, _ in changed):
            raise ValueError(script_groups.UNKNOWN_RATE)
        rest = changed if worker is None else _carry_rates(worker, changed, writes)
        self._cluster._deferred.forget_rates([weight.table.name for weight, _ in rest])
        if rest and writes:
            with Span(SET_OPTIONS):
                if worker is not None:
                    require_current(worker)
                self._cluster._settled()
                self._cluster._catalog.mark_scheduled([weight.table for weight, _ in rest])
                new = [(one.table, dataclasses.replace(rules.rule_of(one.table), **wanted[2])) for one, wanted in rest]
                with residents.redefining(self._cluster, *(table.name for table, _ in new)):
                    self._cluster._write_optimizers(new)
        for weight, wanted in changed:
            weight.published = wanted


def _trains_on_device(worker: Worker | None) -> bool:
    resident = None if worker is None else step_of(worker).resident
    return resident is not None and resident.accelerate is not None


def _carry_rates(worker: Any, changed: list[tuple[_Weight, tuple]], writes: bool) -> list[tuple[_Weight, tuple]]:
    """Has the worker's steps carry each rate that is its table's only change. Returns the other changes."""
    step, cluster, rest = step_of(worker), worker.job.cluster, []
    for weight, wanted in changed:
        table, earlier, rate = weight.table, weight.published, wanted[2].get("lr", math.inf)
        is_alone = earlier is not None and (*earlier[:2], {**earlier[2], "lr": rate}) == wanted
        # Outside a summed step, a push's rate would replace the table's own schedule.
        has_schedule = not step.is_summed and getattr(rules.rule_of(table), "schedule", None) is not None
        if not (is_alone and rate <= _RATE_MAX and table.name in cluster._catalog.scheduled) or has_schedule:
            rest.append((weight, wanted))
        # One rank's rates hold for a whole summed step.
        elif writes or not step.is_summed:
            if table.name not in step.rates:
                # The steps in flight use the definition, which may change at any time from now on.
                step.queue.drain(goes_on=True)
            before = rate if earlier is None else earlier[2].get("lr", rate)
            step.rates.carry(Rate(table, wanted[2], is_written=not writes, defined=before))
    if writes and len(rest) < len(changed):
        cluster._deferred.add_rates(step.rates)
    return rest


def current_optimizers(objects: Iterable[object]) -> list[Optimizer]:
    """The optimizers among them that no newer one has replaced, in the same order on all ranks."""
    found = {one: one.table_members[0].table_optimizer for one in objects if isinstance(one, Optimizer)}
    return sorted((one for one in found if found[one] is one), key=lambda one: one.table_weights[0].table.name)


def _group_of(rate: float | None, weights: list[_Weight], local: Any) -> script_groups.TableGroup:
    """A group with the options on which the weights agree."""
    group = script_groups.TableGroup(params=[weight.handle for weight in weights])
    if rate is not None:
        group["lr"] = rate
    for key in {key: None for weight in weights for key in weight.options}:
        values = {weight.options.get(key) for weight in weights}
        if len(values) == 1:
            group[key] = values.pop()
    # A scheduler that cycles the local optimizer's betas reads them from every group.
    if local is not None and "betas" in local.defaults:
        betas = {weight.options["betas"] for weight in weights if "betas" in weight.options}
        if len(betas) <= 1:
            group["betas"] = next(iter(betas), local.defaults["betas"])
    return group


def _weights_of(members: list[Member]) -> dict[str, _Weight]:
    weights: dict[str, _Weight] = {}
    shared: dict[tuple, dict[str, Any]] = {}
    for member in members:
        for table, handle in member.cluster_weights():
            rule = rules.rule_of(table)
            options = rules.options_of(rule)
            options = shared.setdefault(tuple(options.items()), options)
            new = _Weight(handle, member.lr, getattr(rule, "lr", None), options)
            weight = weights.setdefault(table.name, new)
            if not getattr(member, "is_from_pytorch", True) and handle.is_trained:
                rules.require_initializer(table)
            if table.cluster is not next(iter(weights.values())).table.cluster:
                raise ValueError("the model's tables belong to several clusters: use one Optimizer for each")
            if weight.module_lr != member.lr:
                raise ValueError(
                    f"the modules of table {table.name!r} differ in lr=: give them the same rate"
                )
    return weights
