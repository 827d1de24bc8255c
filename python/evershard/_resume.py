"""`resume`: keeps the local state of a loop without a `Run`, and adds the checks of such a loop."""

from __future__ import annotations

import os
from typing import Any

from evershard._diagnostics import mistakes
from evershard._local_state import call
from evershard._local_state.mirror import check_option
from evershard._local_state.objects import Objects
from evershard.errors import InvalidArgument
from evershard.job import Worker


def resume(
    worker: Worker,
    *objects: Any,
    if_lost: str = "error",
    directory: str | os.PathLike | None = None,
    mirror: bool | None = None,
) -> int:
    """Loads the state that `objects` had at the job's clock, and keeps it at every ``worker.tick()`` from then on.

    Call it on every rank, after the objects are built and before the first step. Returns the clock.
    It discards the gradients of an interrupted step, and from then on raises ``RuntimeError`` for a loop that a
    restart would change, such as one that ticks between the passes of a step, or does not keep its optimizer.
    If the script changes a parameter or a scheduler between a tick and the next step, a start at that clock raises
    unless it repeats the change.

    Under DDP, the job must sum or average its BSP steps, with one worker for each rank. The ranks must tick equally
    often, and ``on_dead_worker="continue"`` acts as ``"wait"``. With three or more ranks, DDP's buckets are fixed in
    parameter order, which makes sums reproducible and delays their all-reduce. Buffers and generators return to their
    own rank. After a resize from n ranks whose states differed, rank r gets that of rank r mod n, with a warning.
    The optimizer state of ZeRO moves with its parameters. In a job without a process group, an added worker starts with
    the state of worker 0.

    With a ``StatefulDataLoader``, keep the epoch too, and restart in that epoch. After an epoch's last tick, the loaded
    loader yields nothing once.

    A state holds only tensors, arrays, numbers and strings, in dicts, lists and tuples. Loading runs no pickle. A
    DTensor must be laid out like one of the parameters, and loads only on the same ranks.

    Each host keeps two copies of the state, and one more per step in flight. The files have checksums, and a running
    rank writes them again if something like systemd's ``RemoveIPC`` deletes them. They are removed once the worker has
    stopped and the cluster has the state. The table ``evershard.state.<job>`` gets the state every three minutes, when
    the workers stop, for a checkpoint, and for `load`. It takes 4/3 of the state's size, and twice that during an
    upload.

    Frozen parameters of at least 64 KiB, and 4 MiB together, are uploaded once by this call, and are in no copy or
    mirror while they stay unchanged. That excludes DTensors and the jobs of several independent workers. A restart
    downloads only those whose values the objects lack.

    If no server has space for a mirror, the default tries again each minute. Independent workers have a mirror each.
    If the mirror's server fails, the rank sends the state to another at its next step, or within about five seconds of
    the cluster answering again. A restart waits while a server stores the mirror. If that keeps failing, it raises
    `DeadlineExceeded` with the cause, whatever `if_lost` is: fix the cause, and start again. A restart does not wait
    for a server that has been silent for 3.5 s. By default it then raises, and a later start finds the state if that
    server has returned with its memory.

    On SIGTERM, SIGHUP or SIGUSR1 one rank uploads the state. The others do so only if none arrives for a second, or it
    takes longer than 1 s plus 1 s per 20 MB. If the program has its own handler, the upload happens when the worker
    leaves, or when the job's clock stands still for a second within five minutes of the signal. SIGUSR1 is left to
    Lightning, if that is imported. An event loop that later calls ``signal.set_wakeup_fd``, as asyncio's
    ``add_signal_handler`` does, delays the upload until a collective returns. A worker that was replaced or has lost
    its lease uploads too. Its successor waits 1 s for that (5 s in a `Run`, if the old lease had not ended), and then
    up to 30 minutes while rows arrive.

    Args:
        worker: has not ticked yet.
        objects: models, optimizers, schedulers or anything else with ``state_dict()`` and ``load_state_dict()``, and
            ``torch.Generator`` objects. Pass the same ones in the same order in every run.
        if_lost: ``"continue"`` warns instead of raising, and loads the newest older state if there is one.
        directory: holds this host's copies of the state, and must outlive the process. By default ``/dev/shm``, or
            the temporary directory if that would leave too little of it. Hosts may share a directory.
        mirror: whether each tick first sends the state to a server's memory, so that it survives the loss of all hosts.
            By default it does if the cluster can take it, and says so once if that adds over a tenth to the step. With
            True, a start's first tick raises `TooLarge` if no server has space. A later tick says so, and the next one
            tries again. Unless it is False, the state is also uploaded every three minutes.

    Raises:
        LocalStateLost: neither a host of the job nor the cluster has the state of the job's clock.
        InvalidArgument: the job's settings do not suit DDP.
        DeadlineExceeded: a server has the state in memory, but cannot store it, for example because of a quota.
        TypeError: an object has no state, or one that cannot be saved. An object other than a model, an optimizer or a
            scheduler is first saved, and checked, by the first tick.
        ValueError: another number of objects was saved.
        RuntimeError: the worker has already resumed or trained.
    """
    if not isinstance(worker, Worker):
        raise TypeError(f"resume() takes the job's worker first, not a {type(worker).__name__}")
    if if_lost == "restore":
        raise InvalidArgument("if_lost='restore' needs to know the job's tables: use Run, or call cluster.restore()")
    if if_lost not in ("error", "continue"):
        raise InvalidArgument(f"if_lost is 'error' or 'continue', not {if_lost!r}")
    check_option(mirror)
    clock = call.start(worker, Objects(objects), None, if_lost=if_lost, directory=directory, mirror=mirror).clock
    mistakes.watch(worker, objects)
    return clock
