"""Runs a training command in a Slurm job, with servers of its own, and requeues the job until the command has ended.

    #!/bin/sh
    #SBATCH --nodes=3 --ntasks-per-node=1 --time=24:00:00 --requeue --open-mode=append
    #SBATCH --cpus-per-task=32 --mem=256G --gpus-per-node=8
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

--spares N keeps N of the job's nodes waiting. The ranks continue on one when a node falls silent, and a lost server is
rebuilt. Submit the job with `sbatch --no-kill`. The command then gets torchrun's rendezvous options in place of the
addresses, and any other command than torchrun runs under one, as a rank for each task.

The command gets SIGTERM --stop-seconds before the time limit, and when the batch script gets USR1, USR2 or TERM, as
with `--signal=B:TERM`. A start that ends without success is requeued, until three in a row have committed no new
step. Preemptions and waits for the directory do not count. `scancel` is final, and so is a failure before the job's
first commit. Start this with `exec`, because Slurm signals only the batch script's own process.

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

from evershard._local_state import rescue
from evershard._run.values import sealing
from evershard._tools.slurm import say
from evershard._tools.slurm.checkpoints import Checkpoints
from evershard._tools.slurm.claim import LOCK, Busy, Superseded
from evershard._tools.slurm.commits import Commits
from evershard._tools.slurm.directory import Directory
from evershard._tools.slurm.job import SlurmJob
from evershard._tools.slurm.requeues import TallyFile
from evershard._tools.slurm.servers import Servers
from evershard._tools.slurm.stop import Interrupted, Stop
from evershard._tools.slurm.training import Command, train
from evershard.cluster import Cluster
from evershard.errors import EvershardError, InvalidArgument

__all__: list[str] = []

_FAILED = 2
#: For a question about the clocks, which must not delay the end of a start.
_POLL_SECONDS = 3.0


def _positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise ValueError(text)
    return float(text)


def _count(text: str) -> int:
    if int(text) < 0:
        raise ValueError(text)
    return int(text)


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
        "--spares",
        type=_count,
        default=0,
        metavar="N",
        help="this many of the job's nodes wait to replace a lost one (default: 0)",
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


class _Start:
    def __init__(self, options: argparse.Namespace):
        self._options = options
        self._job = job = SlurmJob()
        say(job.describe())
        self._command = Command(options.command, options.srun, options.spares)
        self._command.check(job)
        for limit in job.name_limits():
            say(limit)
        home = Path(options.dir) if options.dir else Path(os.path.expanduser("~/.cache/evershard/slurm"))
        path = home / "jobs" / f"{job.start.cluster}-{job.id}.json"
        self._tally = TallyFile(path, not job.start.restarts, home / LOCK if options.dir else None)
        if options.spares and self._tally.tally.finished_in == job.start.restarts:
            # The servers would take the same command for a late spare, and run nothing.
            raise InvalidArgument(f"job {job.id} has finished a command with --spares: give the next one its own job")
        self._stop = Stop(job, options.stop_seconds, self._tally)
        self._servers: Servers | None = None

    def run(self) -> int:
        start = self._job.start.restarts
        words = shlex.join(self._command.words)
        if self._tally.take_success(start, words):
            say("runs nothing, because Slurm has requeued the job after its command had succeeded")
            return 0
        is_busy = False
        try:
            status = self._train_on_own_servers() if self._options.dir else self._train_on_running_cluster()
        except Superseded as error:
            say(str(error))
            return _FAILED
        except Interrupted as interrupted:
            status = 128 + interrupted.signal
            is_busy = self._options.dir and self._servers is None
        except (EvershardError, OSError) as error:
            say(str(error))
            status = _FAILED
            is_busy = isinstance(error, Busy)
        is_cancelled = self._servers is not None and self._servers.have_got_sigterm
        if self._stop.conclude(status, is_busy, is_cancelled):
            return status
        has_succeeded = not status and not self._stop.has_given_up
        self._tally.note_end(start, words if has_succeeded else None, bool(self._options.spares))
        return status or int(self._stop.has_given_up)

    def _train_on_running_cluster(self) -> int:
        environment = {**os.environ, "EVERSHARD_ENDPOINTS": self._options.endpoints}
        with contextlib.ExitStack() as stack:
            # The script may have credentials of its own, or read the addresses in its own way.
            with contextlib.suppress(EvershardError, OSError):
                cluster = Cluster(self._options.endpoints, timeout=_POLL_SECONDS, connect_timeout=_POLL_SECONDS)
                self._watch_commits(stack, cluster, is_shared=True)
            return train(self._job, self._command, environment, self._stop)

    def _train_on_own_servers(self) -> int:
        options = self._options
        job = self._job
        checkpoints = None

        def attend() -> None:
            directory.claim.require()
            if options.spares:
                servers.replace_lost()
            if checkpoints is not None:
                checkpoints.save_rewinds(commits.rewound)

        with contextlib.ExitStack() as stack:
            with self._stop.interrupting():
                directory = stack.enter_context(Directory(Path(options.dir), job, is_local=bool(options.local_disk)))
                servers = stack.enter_context(Servers(job, directory, options.local_disk, options.spares))
                self._servers = servers
                cluster = servers.start()
                environment = {**servers.client_environment(), sealing.VARIABLE: str(directory.text_key)}
                if options.local_disk:
                    checkpoints = Checkpoints(cluster, directory)
                    checkpoints.restore()
                    checkpoints.schedule(options.checkpoint_minutes or 10)
                else:
                    environment[rescue.VARIABLE] = str(directory.path / "states")
                commits = self._watch_commits(stack, servers.connect(_POLL_SECONDS), is_shared=False)
            status = train(job, self._command, environment, self._stop, directory.claim.path, attend)
            directory.claim.require()
            if checkpoints is not None:
                checkpoints.save()
            return status

    def _watch_commits(self, stack: contextlib.ExitStack, cluster: Cluster, is_shared: bool) -> Commits:
        stack.callback(cluster.close)
        commits = self._stop.commits = stack.enter_context(Commits(cluster, is_shared, self._tally.note_commit))
        return commits


def _main() -> int:
    options = _parse()
    try:
        start = _Start(options)
    except (EvershardError, OSError) as error:
        say(str(error))
        return _FAILED
    return start.run()


if __name__ == "__main__":
    sys.exit(_main())
