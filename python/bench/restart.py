"""Measures the seconds from a fault to the next committed step, under torchrun.

Each job has two ranks and three servers, and must end with the bits of an undisturbed one. Its script imports PyTorch,
and then computes for --head seconds.

ranks  A rank meets the --faults in turn: SIGKILL, an exception and SIGSTOP. Jobs with and without restart_here() run
       in turns, with the same lease.
hosts  Each rank has a host in a network namespace, under --rdzv-backend evershard with a spare. Each host in turn has
       its rank killed, falls silent, and gets SIGTERM. It needs root.
"""

from __future__ import annotations

import contextlib
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import cli
import report
import restart_hosts
from system_evershard import local

import evershard as es

FAULTS = ["kill", "raise", "stop"]
STEPS_BETWEEN = 20
TIMEOUT_SECONDS = 300.0


def options(add: cli.Add) -> None:
    add("--rounds", type=cli.count, default=3)
    add("--head", type=float, default=3.0, help="CPU seconds of the script after its imports")
    add("--lease", type=cli.positive, default=4.0)
    add("--faults", nargs="+", choices=FAULTS, default=FAULTS)


class Job:
    """One launch of restart_job.py, which describes the files in `folder`."""

    def __init__(self, cluster: es.Cluster, folder: Path, flags: list[str]):
        self._cluster = cluster
        self._folder = folder
        script = [str(Path(__file__).with_name("restart_job.py")), ",".join(cluster.endpoints), str(folder), *flags]
        launch = ["-m", "torch.distributed.run", "--nproc-per-node=2", "--max-restarts=100"]
        environment = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", **os.environ}
        with open(folder / "log", "w") as log:
            self._launcher = subprocess.Popen(
                [sys.executable, *launch, *script], env=environment, stdout=log, stderr=log
            )

    def disturb(self, fault: str, step: int) -> float:
        waiting = self._folder / f"waiting-{step}"
        self._wait(lambda: waiting.exists() and bool(waiting.read_text()))
        time.sleep(0.3)
        began = time.monotonic()
        if fault != "raise":
            os.kill(int(waiting.read_text()), signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
        (self._folder / f"raise-{step}").touch()
        described = self._cluster.job(self._folder.name, 2).describe
        self._wait(lambda: described()["workers"][0]["clock"] > step)
        return time.monotonic() - began

    def bits(self) -> str:
        self._wait(lambda: self._launcher.poll() == 0)
        return (self._folder / "bits").read_text()

    def close(self) -> None:
        self._launcher.terminate()
        self._launcher.wait(TIMEOUT_SECONDS)

    def _wait(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            if self._launcher.poll() or time.monotonic() > deadline:
                sys.exit(f"{(self._folder / 'log').read_text()[-4000:]}\nthe job has failed or is stuck")
            time.sleep(0.01)


def ranks(args: cli.Args) -> None:
    steps = [STEPS_BETWEEN * (at + 1) for at in range(len(args.faults))]
    common = [f"--steps={steps[-1] + STEPS_BETWEEN}", f"--lease={args.lease}"]
    disturbed = [*common, f"--head={args.head}", *(f"--wait-at={step}" for step in steps)]
    #: By whether the script has the line: for each round, the seconds of each fault.
    seconds: dict[bool, list[list[float]]] = {False: [], True: []}
    with local(3, shards=2) as cluster:

        def train(flags: list[str], faults: list[str]) -> tuple[list[float], str]:
            scratch = tempfile.TemporaryDirectory(prefix="restart-", dir="/dev/shm")
            with scratch as folder, contextlib.closing(Job(cluster, Path(folder), flags)) as job:
                return [job.disturb(fault, step) for fault, step in zip(faults, steps)], job.bits()

        expected = train(common, [])[1]
        for has_line in [False, True] * args.rounds:
            found, bits = train([*disturbed, *["--restart-here"] * has_line], args.faults)
            if bits != expected:
                sys.exit("the weights differ from those of the undisturbed job")
            seconds[has_line].append(found)
            print("restart_here:" if has_line else "torchrun:", *(f"{one:.2f} s" for one in found))
    rows = []
    for at, fault in enumerate(args.faults):
        plain = statistics.median(one[at] for one in seconds[False])
        forked = statistics.median(one[at] for one in seconds[True])
        rows.append([fault, f"{plain:.2f}", f"{forked:.2f}", f"{forked / plain:.3f}"])
    print(report.table(["fault", "torchrun (s)", "restart_here (s)", "ratio"], rows))
    print("all jobs have ended with the same bits")


CASES = {"ranks": ranks, "hosts": restart_hosts.run}
