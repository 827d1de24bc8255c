"""`restart_here`: the public call."""

from __future__ import annotations

import contextlib
import os
import resource
import signal
from typing import NoReturn

from evershard._launch.forking.head import Head
from evershard._launch.forking.parent import Parent
from evershard._launch.forking.progress import Progress
from evershard._launch.forking.script import Carried, take_carried
from evershard._run.stored import slurm_tasks
from evershard.cluster import Cluster
from evershard.errors import EvershardError, InvalidArgument
from evershard.launch import from_environment

#: Set in a child and in all that it starts, such as Lightning's other ranks. A server refuses the usual prefix.
_VARIABLE = "_EST_RESTART_HERE"


def restart_here(cluster: Cluster, name: str) -> None:
    """Makes the ranks restart from this line after a fault, so that the code before it, the *head*, runs only once::

        data = build_index(files)
        model = Model()
        est.restart_here(cluster, "ranking")
        with est.Run(cluster, "ranking", model, rule, local=torch.optim.Adam, device="cuda") as run:
            ...

    The process forks, and the call returns in the child. When any rank's child fails, all ranks fork again. A child
    fails if it exits with status 1, as after an exception, if it gets SIGKILL or crashes, or if it is stopped for as
    long as the lease. If a host is lost, the others upload the state, and wait here for up to 30 minutes for its
    replacement. A new run's lease is 4 s by default.

    The parent exits as its child has: when all ranks have finished, after any other status, after three attempts in
    a row without a commit, or after SIGTERM, SIGINT, SIGHUP or SIGQUIT. It passes those on, and SIGUSR1 and SIGUSR2.

    Each child starts with the head's memory, generators, locks and positions in files that it only reads. So it keeps
    the head's code and data even if their files change. The parent holds on to the model's initial weights: build
    large embeddings on ``meta``. Whatever else a child changes outside its memory stays changed. The head's ``atexit``
    handlers run only in the last child, and not after an uncaught exception. A killed child uploads nothing: until
    the next one has reached its first loop, the state is only on the hosts and in the mirror.

    In two cases, all ranks run the head's exit handlers, and then the whole script again, in the same processes:

    - The run was rewound or restored, unless the script did that itself and its source is unchanged.
    - A child has read from a pipe, a download or a queue of the head, or has deleted its temporary files.

    That is impossible in a process of ``multiprocessing``, and with a temporary `evershard.local`. The ranks then say
    so, and fork. A loop raises if its trained batches came from such a pipe, or from one on standard input.

    ``$TORCHELASTIC_RESTART_COUNT`` counts these restarts too, and ``$MASTER_PORT`` names a new store each time. The
    ranks must reach ``$MASTER_ADDR`` on any port. Without that variable, each restarts by itself. A second call, also
    in a process that the child has started, does nothing.

    Args:
        name: that of the run. Its commits show whether an attempt has made progress.

    Raises:
        RuntimeError: the head has started CUDA or another device, a thread or a process group.
        InvalidArgument: ``srun`` has started several tasks without ``$RANK``.
    """
    if not isinstance(cluster, Cluster) or not isinstance(name, str):
        raise TypeError("restart_here() takes the cluster and the name of the run, as Run does")
    if _VARIABLE in os.environ:
        return
    if slurm_tasks.is_unranked_task():
        raise InvalidArgument(
            "restart_here() cannot tell whether the tasks of this srun train together: start the script with "
            "torchrun, or set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT"
        )
    here = from_environment()
    rank, size = here[:2] if "MASTER_ADDR" in os.environ else (0, 1)
    head = Head()
    carried = take_carried()
    status = Parent(name, rank, size, carried, head, Progress(cluster, name, carried.fruitless)).run()
    if status is None:
        os.environ[_VARIABLE] = "1"
        return
    if isinstance(status, Carried):
        head.script.rerun(status)
    # This ends the servers of `evershard.local`, which no child owns.
    with contextlib.suppress(EvershardError):
        cluster.close()
    _exit_with(status)


def _exit_with(status: int) -> NoReturn:
    """The last child has run the rest of the script and its exit handlers."""
    if status < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with contextlib.suppress(OSError):
            signal.signal(-status, signal.SIG_DFL)
        signal.raise_signal(-status)
    # The first process of a container survives its own signal.
    os._exit(status if status >= 0 else 128 - status)
