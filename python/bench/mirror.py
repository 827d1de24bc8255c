"""What mirroring the local state adds to a step: `make bench-mirror`.

It trains the `usual` loop of `make bench-training` on three replicas with fsync, as it is and with more local state.
Runs with `mirror=True` and `mirror=False` alternate on one cluster. A sleep stands for the accelerator.
"""

from __future__ import annotations

import uuid
import warnings
from typing import Any

import cli
import habits
import monitor
import numpy as np
import recording
import report
import system_evershard as system
import torch
import training
import turns
import usage

import evershard as es
import evershard.torch as est


def measure(cluster: Any, model: torch.nn.Module, mirror: bool, loader: Any, args: cli.Args) -> list[float]:
    """Milliseconds per step: in all, of the worker's CPU, and of the servers' CPU."""
    name = uuid.uuid4().hex
    overlap = not args.no_overlap
    with est.Run(
        cluster, name, model, local=torch.optim.Adam, overlap=overlap, mirror=mirror, harmless=training.PREPARED
    ) as job:
        endings = habits.endings("usual", job.model, job.optimizer)
        times = training.measure(job.model, job.batches(loader), endings, monitor.pids(cluster), args)
    # The servers would otherwise flush the last upload during the next run.
    cluster.remove_job(name)
    return [times.step, times.worker_cpu, times.server_cpu]


def options(add: cli.Add) -> None:
    add("--accelerator-ms", type=float, default=50, help="length of the sleep in each step")
    add("--steps", type=cli.count, default=50, help="timed steps of each run")
    add("--turns", type=cli.count, default=2, help="runs of each side")
    add("--state-mib", type=int, nargs="+", default=[0, 16, 120], help="local state besides that of the loop")
    add("--no-overlap", action="store_true", help="wait for each commit")


def run(args: cli.Args) -> None:
    if min(args.state_mib) < 0:
        raise cli.UsageError(f"--state-mib takes sizes of at least 0, not {min(args.state_mib)}")
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "Adam with these options updates only the rows of each batch")
    loader, rows = training.batches(training.WARM_UP + args.steps), []
    with system.local(3) as cluster:
        model = est.convert(training.UsualModel(), cluster, es.Adam())
        # The first run pays for the flush of the new tables.
        measure(cluster, model, True, loader, args)
        for size in args.state_mib:
            model.register_buffer("state", torch.rand(size * usage.MIB // 4))
            runs = turns.alternate(lambda on: measure(cluster, model, on, loader, args), [False, True], args.turns)
            without, mirrored = np.array(runs)
            recording.add_ratios(f"mirror {size} ratio", mirrored[:, 0], without[:, 0])
            for field, values in zip(("step", "worker_cpu", "server_cpu"), (mirrored - without).T):
                recording.add(f"mirror {size} {field}", *values)
            bare, mirrored = np.mean(runs, axis=1)
            figures = (bare[0], mirrored[0], *(mirrored - bare)[1:])
            rows.append([str(size), *(f"{one:.1f}" for one in figures), f"{mirrored[0] / bare[0]:.2f}"])
    print(report.table(["added MiB", "step ms", "mirrored", "more worker CPU ms", "more server CPU ms", "ratio"], rows))
