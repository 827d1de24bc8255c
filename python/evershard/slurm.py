"""Runs a training command in a Slurm job, with servers of its own, and requeues the job until the command has ended.

    #!/bin/sh
    #SBATCH --nodes=3 --ntasks-per-node=1 --time=24:00:00 --requeue --open-mode=append
    exec python -m evershard.slurm --dir /shared/ranking -- torchrun --nproc-per-node 8 --max-restarts 3 train.py

The directory identifies the cluster: a later job with the same one continues its runs. Every node must mount it, with
working fsync and file locks. One job uses it at a time, and only its owner can read it. A cluster that starts on three
or more nodes has three servers, and otherwise one. It keeps that number, on any number of nodes. The servers use TLS,
take their settings from EVERSHARD_* variables, and write logs to the directory. While they run, `. DIR/env` points
evershardctl to them.

srun starts the command once for each of the job's tasks, with these variables:
  EVERSHARD_ENDPOINTS, EVERSHARD_TLS_CA, EVERSHARD_TOKEN_FILE     for es.connect(os.environ["EVERSHARD_ENDPOINTS"])
  RANK, LOCAL_RANK, WORLD_SIZE, MASTER_ADDR, MASTER_PORT          for a script with one task for each rank
  PET_NNODES, PET_NODE_RANK, PET_MASTER_ADDR, PET_MASTER_PORT     for torchrun with one task on each node

With --local-disk, the servers keep their data on the nodes, and write a checkpoint to the directory every
--checkpoint-minutes and when the job stops. Each start restores the newest one. --endpoints uses a running cluster
instead of --dir, and --srun passes options to the command's srun.

The command gets SIGTERM --stop-seconds before the time limit, and on `scancel --batch --signal=USR1`. The job is
then requeued, as it is after a preemption or the loss of a node. It is not requeued after `scancel`, or if the command
fails while all nodes answer. Start this with `exec`, because Slurm signals only the batch script's own process.

Exit status: the highest of the command's tasks, or 2 if the servers cannot start, or --local-disk cannot save them.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import shlex
import sys
from pathlib import Path

from evershard._slurm import say
from evershard._slurm.checkpoints import Checkpoints
from evershard._slurm.directory import Directory
from evershard._slurm.job import SlurmJob
from evershard._slurm.servers import Servers
from evershard._slurm.stop import Interrupted, Stop
from evershard._slurm.training import train
from evershard.errors import EvershardError

__all__: list[str] = []

_FAILED = 2


def _positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise ValueError(text)
    return float(text)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m evershard.slurm",
        usage="%(prog)s (--dir DIR | --endpoints URLS) [OPTIONS] -- COMMAND...",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    cluster = parser.add_mutually_exclusive_group(required=True)
    cluster.add_argument("--dir", help="the cluster's directory on shared storage")
    cluster.add_argument("--endpoints", metavar="URLS", help="use this running cluster, and start no servers")
    parser.add_argument(
        "--local-disk",
        metavar="DIR",
        help="keep the servers' data in this directory of each node, and only checkpoints in --dir",
    )
    parser.add_argument(
        "--checkpoint-minutes",
        type=_positive,
        metavar="MINUTES",
        help="the interval of those checkpoints (default: 10)",
    )
    parser.add_argument(
        "--stop-seconds",
        type=_positive,
        default=180,
        metavar="SECONDS",
        help="stop this long before the time limit, but use at least three quarters of it (default: 180)",
    )
    parser.add_argument(
        "--srun",
        type=shlex.split,
        default=[],
        metavar="OPTIONS",
        help="more options for the command's srun, as in --srun='--label --cpu-bind=none'",
    )
    parser.add_argument("command", nargs="+", metavar="COMMAND", help="starts the script, without srun")
    options = parser.parse_args()
    if "" in (options.dir, options.endpoints, options.local_disk):
        parser.error("--dir, --endpoints and --local-disk must not be empty")
    if options.local_disk and not options.dir:
        parser.error("--local-disk needs --dir")
    if options.checkpoint_minutes and not options.local_disk:
        parser.error("--checkpoint-minutes needs --local-disk. Otherwise pass checkpoints= to Run")
    if os.path.basename(options.command[0]) == "srun":
        parser.error("leave out srun, which this calls itself, and pass its options as --srun='...'")
    return options


def _train_on_own_servers(options: argparse.Namespace, job: SlurmJob, stop: Stop) -> int:
    with contextlib.ExitStack() as stack:
        checkpoints = None
        with stop.interrupting():
            directory = stack.enter_context(Directory(Path(options.dir), job, is_local=bool(options.local_disk)))
            servers = stack.enter_context(Servers(job, directory, options.local_disk))
            cluster = servers.start()
            if options.local_disk:
                checkpoints = Checkpoints(cluster, directory)
                checkpoints.restore()
                checkpoints.schedule(options.checkpoint_minutes or 10)
        status = train(job, options.command, options.srun, servers.client_environment(), stop)
        if checkpoints is not None:
            checkpoints.save()
        return status


def _main() -> int:
    options = _parse()
    try:
        job = SlurmJob()
        say(job.describe())
        stop = Stop(job, options.stop_seconds)
    except (EvershardError, OSError) as error:
        say(str(error))
        return _FAILED
    try:
        if options.dir:
            status = _train_on_own_servers(options, job, stop)
        else:
            environment = {**os.environ, "EVERSHARD_ENDPOINTS": options.endpoints}
            status = train(job, options.command, options.srun, environment, stop)
    except Interrupted as interrupted:
        status = 128 + interrupted.signal
    except (EvershardError, OSError) as error:
        say(str(error))
        status = _FAILED
    stop.requeue_if_due(has_failed=status != 0)
    return status


if __name__ == "__main__":
    sys.exit(_main())
