"""The first phase of opening a run: its ranks, tables, model and optimizer."""

from __future__ import annotations

import contextlib
import functools
import sys

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from evershard import _seat
from evershard._local_state.team import Team
from evershard._run.loop import automatic
from evershard._run.loop.progress import OpenSteps
from evershard._run.ranks import launch, start_watch
from evershard._run.ranks.agreement import Agreement
from evershard._run.ranks.peers import Peers
from evershard._run.ranks.watchdog import Watchdog
from evershard._run.start import arguments, residence, stages, tables
from evershard._run.start.conversions import conversions_of
from evershard._run.start.drafts import Drafts
from evershard._run.start.fresh import starts_afresh
from evershard._run.start.migration import Migration
from evershard._run.start.warm_start import WarmStart
from evershard._run.stored import attempt, description, layers
from evershard._run.stored.differences import Differences
from evershard._run.stored.membership import Membership
from evershard._run.weights.weights import Weights
from evershard._torch.layers import DenseParameters, find_members
from evershard._torch.optim import Optimizer
from evershard._torch.ranks import world_size
from evershard.catalog import Retunable
from evershard.cluster import Cluster
from evershard.errors import InvalidArgument


class Parts:
    """What a run consists of before it has loaded its state. All ranks create one together."""

    def __init__(self, cluster: Cluster, name: str, module: nn.Module, given: arguments.Arguments):
        given.check(name, module)
        self.given, self.module, self.device = given, module, launch.find_device(module, given.device)
        rank, workers = launch.find_rank(given.rank, given.workers)
        #: Why each step is a commit, as a predicate. None on resident rows. `choose_residence` may add a reason.
        self.stepwise = residence.obstacle(cluster, module, given, workers)
        if given.resident and self.stepwise:
            raise InvalidArgument(
                f"run {name!r} cannot train on resident rows, because it {self.stepwise}: remove resident="
            )
        if given.is_distributed and workers > 1 and given.commit == "auto":
            automatic.require_support(name)
        options = given.job if attempt.current is None else {"lease": attempt.LEASE_SECONDS, **given.job}
        seat = _seat.current()
        if seat is not None:
            options = {"lease": seat.lease, **given.job}
        job = cluster.job(name, workers, given.staleness, on_dead_worker="wait", **options)
        launch_id = given.launch_id or (None if seat is None else seat.launch_id)
        member = self.member = Membership(job, rank, launch_id, given.stage, "lease" in given.job)
        self.migration = Migration(name, given.stage, given.migrate)
        self.differences = Differences(name, given.accept, self.say)
        if seat is not None and not seat.is_known_to(cluster._connection(), cluster.namespace):
            self.say(
                f"is in another cluster or namespace than launch {seat.name!r}, so a host that has lost its seat can "
                "still join it: give torchrun the run's endpoints and $EVERSHARD_NAMESPACE"
            )
        lacks_group = given.is_distributed and launch.lacks_group()
        #: Whether the run has initialized the process group.
        self.owns_group = lacks_group and tables.meet_ranks(member, given.stage, given.fresh, self.device)
        has_ranks = given.is_distributed and workers > 1 and not member.is_alone
        team = self.team = Team(torch.distributed.group.WORLD if has_ranks else None, self.device)
        watching = start_watch.ending_on_error() if has_ranks else contextlib.nullcontext()
        self.drafts = Drafts(member, module, self.migration, given.is_distributed, self.device)
        with tables.leaving_nothing(member, given.is_distributed, self.drafts), member.closing_on_error(), watching:
            if has_ranks and not self.owns_group:
                launch.watch_start(team, member.lease)
            elif given.rank is None and not world_size():
                member.require_only_task()
            warm = self._move_weights()
            self.model, self.optimizer = self._assemble(has_ranks) if given.driver is None else given.driver.assemble()
            self.local = self.optimizer.local_optimizer
            self.optimizer.worker = member.join() if member.is_rank_unused else member.worker
            if member.worker is not None and not member.has_trained:
                member.identify(is_new=True)
                member.describe(description.describe(name, module))
            elif member.worker is None:
                member.cover(description.describe(name, module)["tables"])
            if warm is not None and warm.seed_names:
                member.describe({"seed_names": warm.seed_names})
            fit = functools.partial(self.migration.fit, module)
            self.weights = Weights(member, module, self.optimizer, given.is_distributed, fit, self.drafts.begins_stage)
            self.weights.plain_files = given.plain_files
            if given.driver is None:
                self.weights.preload(given.directory)
        self.peers: Peers | None = None
        self.agreement: Agreement | None = None
        if has_ranks:
            peers = self.peers = Peers(member, team)
            self.agreement = self.weights.agreement = Agreement(name, self.model, self.local, team, lambda: peers.lost)
        self.watchdog = Watchdog(member, self.peers, given.step_timeout)
        self.steps = OpenSteps(self.optimizer, is_summed=given.staleness == 0)

    @property
    def is_resident(self) -> bool:
        """It is final once the first loop has begun."""
        return self.stepwise is None

    @property
    def overlaps(self) -> bool:
        """Whether each tick ends behind the next step. Those of resident rows are local."""
        return self.given.overlaps and not self.is_resident

    def choose_residence(self, has_each_step_call: bool) -> None:
        """For the first loop, on all ranks. Unless the script has chosen, one rank's reason makes all stepwise."""
        member, own = self.member, self.stepwise
        if own is None and self.given.resident is None:
            own = residence.preference(member.cluster, member.name, self.optimizer, has_each_step_call, member.rank)
        first = self.team.first(None if own is None else own.encode())
        self.stepwise = None if first is None else first.decode()

    def say(self, text: str) -> None:
        """Prints once for ranks that step together."""
        if self.member.is_alone or not (self.given.is_distributed and self.member.rank):
            print(f"run {self.member.name!r} {text}", file=sys.stderr, flush=True)

    def _assemble(self, has_ranks: bool) -> tuple[nn.Module, Optimizer]:
        module, given = self.module, self.given
        uses_ddp = has_ranks and not layers.is_sharded(module)
        model = DistributedDataParallel(module, **(given.ddp or {})) if uses_ddp else module
        local = None if given.local is None else given.local(list(module.parameters()))
        return model, Optimizer(model, local=local, distributed=given.averaging)

    def _move_weights(self) -> WarmStart | None:
        """Moves the model's weights to the cluster, and its layers to their device."""
        member, model, given = self.member, self.module, self.given
        fresh = given.fresh and starts_afresh(member, given.launch_id is not None, self.device)
        stages.require_open(member.name, given.stage, [] if fresh else self.drafts.described.get("stages", []))
        own = member.found if given.is_distributed else member.found[member.rank :][:1] or member.found
        is_new = fresh or not any(worker["clock"] for worker in own)
        warm = None
        if given.start_from is not None and is_new:
            conversions = conversions_of(model, given.rule, given.convert)
            unbounded = {one for each in conversions if each.options.get("unbounded") for one in each.embeddings}
            warm = WarmStart(member, given.start_from, model, unbounded, given.is_distributed or member.size == 1)
        if member.is_rank_unused and given.is_distributed and not fresh:
            # If the job is refused, no table is left, even for a token that cannot drop one.
            member.join()
        if given.rule is not None:
            tables.open_tables(member, model, given, fresh, self.drafts, warm)
        if warm is not None:
            tables.start_warm(member, warm, given.is_distributed, self.device)
        if given.device is not None:
            model.to(self.device)
        if given.dense is not None:
            self.drafts.require_same_dense_layers()
            rule = given.dense if given.stage is None else Retunable(given.dense)
            DenseParameters(model, member.cluster, f"{member.name}.dense", optimizer=rule)
        self.drafts.adopt()
        for one in find_members(model):
            one.list_handles()
        if not given.has_local_optimizer:
            arguments.require_trained(model, not given.is_distributed, is_converted=True)
        return warm
