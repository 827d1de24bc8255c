"""Finds the local state of the job's clock, loads it, and starts a run that keeps it."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import os
import secrets
import warnings
import weakref
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch.distributed as dist

from evershard._local_state.board import Board
from evershard._local_state.boundaries import BoundaryTracker
from evershard._local_state.codec import Reference
from evershard._local_state.copier import Copier
from evershard._local_state.copies import Copies, partial
from evershard._local_state.frozen import keeping
from evershard._local_state.frozen.fetching import Fetcher
from evershard._local_state.frozen.uploads import Uploads
from evershard._local_state.handout import hand_out
from evershard._local_state.keeper import Keeper
from evershard._local_state.late_changes import LateChanges
from evershard._local_state.mirror import Mirror
from evershard._local_state.objects import Objects
from evershard._local_state.rescue import Rescue
from evershard._local_state.shipping import Shipping
from evershard._local_state.snapshot import Snapshot
from evershard._local_state.state import State
from evershard._local_state.store import Record, Store
from evershard._local_state.table import Stored, frozen_ids
from evershard._local_state.team import Team, TickRanks
from evershard._local_state.tracker import Tracker
from evershard._step.hooks import Slot
from evershard._torch.compat import local_state
from evershard._torch.ranks import pace, world_size
from evershard.cluster import Cluster
from evershard.errors import InvalidArgument, LocalStateLost, StateWarning
from evershard.job import Worker, step_of

#: How long a worker that lacks the state waits for that upload to begin, and how long if its predecessor was live.
HANDOVER_SECONDS, LIVE_HANDOVER_SECONDS = 1.0, 5.0
#: The slot of the copy from which a run starts.
_LOADED = "loaded"


def start(
    worker: Worker,
    kept: Objects,
    attached: Sequence[Stored] | None,
    if_lost: str,
    directory: str | os.PathLike | None,
    replaces_live: bool = False,
    mirror: bool | None = None,
    is_resident: bool = False,
) -> Tracker:
    """The work of `resume`. Only a `Run` passes `attached`. Its restart repeats what it changes after a tick."""
    clock, step = worker.clock, step_of(worker)
    if step.hooks.get(Slot.STATE) or clock != step.first_clock or step.needs_tick:
        raise RuntimeError("call resume() once for each worker, with all objects, before its first step")
    team = _team_of(worker, kept)
    for ddp in kept.ddps:
        _fix_buckets(ddp)
    cluster, is_shared = worker.job.cluster, team.size > 1
    store = Store(cluster, worker.job.name, step.handle.local_states(), 0 if is_shared else worker.rank, is_shared)
    store.attached = attached
    try:
        copies = copies_of(cluster, worker.job.name, store.rank, directory)
        wait = LIVE_HANDOVER_SECONDS if replaces_live else HANDOVER_SECONDS
        run, before, copier = _begin(worker, kept, team, store, copies, if_lost, wait)
        store.outlast_fencing()
        sender = None if team.rank or is_resident else Mirror(store, copies, mirror)
        if sender is not None and clock:
            sender.replenish()
    except BaseException:
        if kept.frozen is not None:
            kept.frozen.close()
        store.close()
        raise
    keeper = Keeper(store, copies, (run, before), team.rank, copier.is_writer, step.rates, sender)
    if is_resident:
        tracker: Tracker = BoundaryTracker(kept, team, copier, keeper, clock, Shipping(team, store, run))
    else:
        tracker = Tracker(kept, team, copier, keeper, clock, worker.steps_in_flight + 2)
    step.hooks.add(Slot.STATE, tracker)
    step.tick_ranks = TickRanks(team) if is_shared else None
    if is_shared:
        pace.report(worker, team.group, kept.ddps, kept.fsdp_units, kept.device)
    weakref.finalize(worker, keeper.stop).atexit = False
    if kept.frozen is not None:
        # This may take minutes, so the keeper must already serve checkpoints and signals.
        kept.frozen.start(kept.module_states())
    if is_resident and clock:
        # A stepwise start may have left its last state only on this host.
        keeper.save()
    if attached is None and not team.rank:
        tracker.late_changes = LateChanges(store, kept, clock, if_lost == "continue")
    return tracker


def copies_of(cluster: Cluster, job: str, rank: int, directory: str | os.PathLike | None) -> Copies:
    """Those of a worker on this host. Ranks that step together share those of rank 0."""
    identity = [cluster.routing()["cluster_id"], cluster.namespace, job, rank]
    return Copies(hashlib.blake2b(json.dumps(identity).encode(), digest_size=12).hexdigest(), directory)


def load_alone(worker: Worker, kept: Objects) -> None:
    """Loads one rank's part of a shared state from the cluster. The worker must not tick."""
    with _first_store(worker) as store:
        data = _download(store, store.read()[1], worker.clock)
    if data is None:
        raise LocalStateLost(f"the cluster lacks the local state of job {worker.job.name!r}: start all of its ranks")
    with Fetcher(worker.job.cluster, worker.job.name, kept.parameters) as fetch:
        kept.load(Snapshot(data), worker.rank, worker.job.workers, fetch)


def _first_store(worker: Worker) -> contextlib.closing[Store]:
    job = worker.job
    return contextlib.closing(Store(job.cluster, job.name, step_of(worker).handle.local_states(), 0, job.workers > 1))


def _fix_buckets(ddp: Any) -> None:
    """Makes DDP lay out its buckets now, and not after a run's first step.

    The layout decides the order in which three or more ranks' gradients are summed, and so their rounding.
    """
    if dist.get_world_size(ddp.process_group) > 2 and hasattr(ddp, "reducer"):
        local_state.rebuild_buckets(ddp)


def _team_of(worker: Worker, kept: Objects) -> Team:
    """The process group whose ranks are the job's workers, if they step together."""
    job = worker.job
    groups = [ddp.process_group for ddp in kept.ddps] or [dist.group.WORLD] * (world_size() > 1)
    group = next((one for one in groups if dist.get_world_size(one) > 1), None)
    if group is not None and step_of(worker).is_summed and dist.get_world_size(group) == job.workers:
        return Team(group, kept.device)
    if group is not None and kept.ddps:
        raise InvalidArgument(
            "under DDP, resume() needs a job with one worker for each rank and staleness=0, because the ranks must "
            "come back at the same clock: use job_from_environment(cluster, name)"
        )
    return Team(None, kept.device)


def _begin(
    worker: Worker, kept: Objects, team: Team, store: Store, copies: Copies, if_lost: str, wait: float
) -> tuple[str, str, Copier]:
    """Loads the state. Returns the new run, the run of the loaded copy, and what writes the next copies."""
    clock = worker.clock
    run, unused = secrets.token_hex(8), secrets.token_hex(8)
    if team.rank == 0:
        # The rank that uploads first must be a writer, which can read its copies even if they are deleted.
        copies.claim(run, 0)
    # All ranks have joined after this exchange, so an earlier worker can only add an upload to the record.
    own = [clock, run, unused]
    starts = [json.loads(one) for one in team.gather(json.dumps(own).encode())]
    if any(start[0] != clock for start in starts):
        raise RuntimeError(f"the ranks are at the clocks {[start[0] for start in starts]}: restart all of them")
    _, run, unused = starts[0]
    copier = Copier(copies, team, _writers(team, copies, run))
    record = store.read()[1]
    before = record.run_of(clock) or unused
    found = _find(team, store, copier, record, clock) if clock else None
    if clock and found is None:
        with team.patiently():
            record = record if team.rank else store.await_upload(clock, wait)
            data = _download(store, record, clock) if record.version and not team.rank else None
        found = hand_out(team, copier.writers, data)
    if clock and found is None:
        before, found = unused, _older(worker, team, store, copier, record, if_lost)
    references: list[Reference] = []
    if found is not None:
        references = found.references(team.rank)
        # Some ranks may have to download frozen tensors.
        waiting = team.patiently() if references else contextlib.nullcontext()
        loaded = found
        if found.ranks != team.size > 1 and kept.has_optimizer_shards():
            # The first rank's host has the whole state.
            loaded = hand_out(team, copier.writers, None if team.rank else bytes(found.data), whole=True) or found
        with waiting, Fetcher(worker.job.cluster, worker.job.name, kept.parameters) as fetch:
            kept.load(loaded, team.rank, team.size, fetch)
    kept.check()
    if clock and found is None:
        copier.write(before, _LOADED, clock, kept.save(team, copier.writers), is_behind=False)
    if team.rank == 0:
        _keep_loaded(copies, (run, before), clock, found)
    # Independent workers have a record each, so none of them would know when the rows of a tensor can be removed.
    has_references = team.size == worker.job.workers
    uploads = Uploads(worker.job.cluster, store) if has_references and team.rank == 0 else None
    if has_references:
        board = Board(team, store, run, copies.sealer.require_running)
        new_fetcher = functools.partial(Fetcher, worker.job.cluster, worker.job.name, ())
        kept.frozen = keeping.Frozen(team, kept.parameters, uploads, board, new_fetcher, clock)
    if team.rank == 0:
        needed = [frozen_ids(*one) for one in {(one.first_id, one.size) for one in references}]
        strays = store.begin(run, clock, before, worker.job.workers, None if found is None else found.data, needed)
        if uploads is not None:
            uploads.adopt(references, strays, clock)
        Rescue(copies).prune(before, clock)
    # No rank may upload before the record names this run, or replace a partial copy before the first host has all.
    team.gather_fixed(b"\0")
    if team.rank and copier.is_writer:
        _keep_loaded(copies, (run, before), clock, found)
    # A host's other ranks may read that copy.
    team.gather_fixed(b"\0")
    return run, before, copier


def _writers(team: Team, copies: Copies, run: str) -> list[int]:
    """The rank that owns the files of each rank's host. The first rank has claimed its own."""
    is_writer = team.rank == 0 or copies.claim(run, team.rank)
    team.gather_fixed(b"\0")
    return team.numbers(team.rank if is_writer else copies.writer_of(run, team.size))


def _keep_loaded(copies: Copies, runs: tuple[str, str], clock: int, found: Snapshot | None) -> None:
    """Leaves this host with the copy from which the run starts, and with no other of an earlier run."""
    run, before = runs
    if found is not None and not copies.adopt(before, clock):
        state = State([np.frombuffer(found.data, np.uint8)])
        copies.write(before, partial(_LOADED) if found.is_partial else _LOADED, clock, state)
    copies.prune(run, before)


def _find(team: Team, store: Store, copier: Copier, record: Record, clock: int) -> Snapshot | None:
    """The state of a clock, from the ranks' hosts, or else from where a rank has left it, or from the cluster."""
    run = record.run_of(clock) or ""
    if (found := _on_hosts(team, copier, run, clock)) is not None:
        return found
    with team.patiently():
        data = None if team.rank else Rescue(copier.copies).read(run, clock) or _download(store, record, clock)
    return hand_out(team, copier.writers, data)


def _on_hosts(team: Team, copier: Copier, run: str, clock: int) -> Snapshot | None:
    """The first rank looks first, because in a shared directory each host would read the whole state."""
    copies = copier.copies
    found = hand_out(team, copier.writers, None if team.rank else copies.read(run, clock))
    if found is not None or team.size == 1:
        return found
    data = copies.read(run, clock) or copies.read(run, clock, is_partial=True) if copier.is_writer else None
    return hand_out(team, copier.writers, data)


def _download(store: Store, record: Record, clock: int) -> bytes | None:
    rank = store.rank
    if not record.version and rank:
        # A rank that a resize has added starts like the first.
        rank, record = 0, store.await_mirror(0)
        if record.find(clock) and not record.is_shared:
            warnings.warn(
                f"worker {store.rank} has no local state, and starts with that of worker 0", StateWarning, stacklevel=6
            )
    elif not record.find(clock):
        record = store.await_mirror(rank)
    stored = record.find(clock)
    return None if stored is None else store.download(rank, stored)


def _older(worker: Worker, team: Team, store: Store, copier: Copier, record: Record, if_lost: str) -> Snapshot | None:
    copies = copier.copies
    clock, job, is_run = worker.clock, worker.job.name, store.attached is not None
    on_host = [at for run, at in copies.list(on_all_hosts=True) if at < clock and run == record.run_of(at)]
    in_cluster = [one for one in record.stored if one.clock < clock]
    newest = max([0, *on_host, *(one.clock for one in in_cluster)])
    newest = max(int(one) for one in team.gather(str(newest).encode()))
    fallback = f"the state of clock {newest}" if newest else "the objects as they are"
    if if_lost != "continue":
        damage = "".join(f". The copy {path} is damaged or incomplete" for path in sorted(copies.rejected))
        means = f"`evershardctl run rewind {job} --before-step N`, if_lost='restore' or " * is_run + "cluster.restore()"
        raise LocalStateLost(
            f"job {job!r} is at clock {clock}, but neither its hosts nor the cluster have the local state of that "
            f"clock. Return to a complete checkpoint from before it with {means}, or pass if_lost='continue' to go on "
            f"with the trained tables and {fallback}{damage}"
        )
    data = _on_hosts(team, copier, record.run_of(newest) or "", newest)
    stored = next((one for one in in_cluster if one.clock == newest), None)
    if data is None:
        downloaded = None if team.rank or stored is None else store.download(store.rank, stored)
        data = hand_out(team, copier.writers, downloaded)
    fallback = fallback if data else "the objects as they are"
    # A run continues at its cursor, which is empty up to release 0.6.0.
    if not (is_run and worker.cursor):
        since = newest if data else 0
        fallback += f". If that includes a loader's position, the tables get the batches since clock {since} twice"
    warnings.warn(f"job {job!r} continues at clock {clock} with {fallback}", StateWarning, stacklevel=5)
    return data
