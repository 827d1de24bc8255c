"""Measures the seconds from a fault until the job has passed that step, under torchrun.

Each job has two ranks and three servers, and must end with the bits of an undisturbed one. Its script imports PyTorch,
and then computes for --head seconds. The run has resident rows, so it repeats the steps since its last commit.

ranks  A rank meets the --faults in turn: SIGKILL, an exception and SIGSTOP. Jobs with and without restart_here() run
       in turns, with the same lease. So does a plain job, which has local tables and torch.save. It is spared SIGSTOP,
       which would stall it for its process group's timeout. Its time excludes the steps that it must repeat.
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
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

import cli
import recording
import report
import restart_hosts
import turns
from system_evershard import local

import evershard as es

FAULTS = ["kill", "raise", "stop"]
#: By column: the script's flags.
KINDS = {"plain": ["--plain"], "torchrun": [], "restart_here": ["--restart-here"]}
STEPS_BETWEEN = restart_hosts.STEPS_BETWEEN
TIMEOUT_SECONDS = 300.0


def options(add: cli.Add) -> None:
    add("--rounds", type=cli.count, default=3)
    add("--head", type=float, default=3.0, help="CPU seconds of the script after its imports")
    add("--lease", type=cli.positive, default=4.0, help="in seconds (default: 4, as with spares or restart_here)")
    add("--faults", nargs="+", choices=FAULTS, default=FAULTS)


class Job:
    """One launch of restart_job.py, which describes the files in `folder`."""

    def __init__(self, cluster: es.Cluster, folder: Path, flags: list[str]):
        self._folder = folder
        self._is_plain = "--plain" in flags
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
        starts = self._first_steps()
        began = time.monotonic()
        if fault != "raise":
            os.kill(int(waiting.read_text()), signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
        (self._folder / f"raise-{step}").touch()
        if self._is_plain:
            self._wait(lambda: self._first_steps() > starts)
        else:
            self._wait((self._folder / f"reached-{step + 1}").exists)
        return time.monotonic() - began

    def bits(self) -> str:
        self._wait(lambda: self._launcher.poll() == 0)
        return (self._folder / "bits").read_text()

    def close(self) -> None:
        self._launcher.terminate()
        self._launcher.wait(TIMEOUT_SECONDS)

    def _first_steps(self) -> int:
        return len(list(self._folder.glob("stepped-*")))

    def _wait(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            if self._launcher.poll() or time.monotonic() > deadline:
                sys.exit(f"{(self._folder / 'log').read_text()[-4000:]}\nthe job has failed or is stuck")
            time.sleep(0.01)


def ranks(args: cli.Args) -> None:
    steps = [STEPS_BETWEEN * (at + 1) for at in range(len(args.faults))]
    common = [f"--steps={steps[-1] + STEPS_BETWEEN}", f"--lease={args.lease}"]
    #: By kind of job and fault.
    seconds: dict[tuple[str, str], list[float]] = defaultdict(list)
    with local(3, shards=2) as cluster:

        def train(flags: list[str], faults: dict[int, str]) -> tuple[list[float], str]:
            flags = [*common, *flags, *(f"--wait-at={step}" for step in faults)]
            scratch = tempfile.TemporaryDirectory(prefix="restart-", dir="/dev/shm")
            with scratch as folder, contextlib.closing(Job(cluster, Path(folder), flags)) as job:
                return [job.disturb(fault, step) for step, fault in faults.items()], job.bits()

        expected = {is_plain: train(["--plain"] * is_plain, {})[1] for is_plain in (False, True)}
        for _, kind in turns.order(list(KINDS), args.rounds):
            faults = {step: one for step, one in zip(steps, args.faults) if (kind, one) != ("plain", "stop")}
            found, bits = train([f"--head={args.head}", *KINDS[kind]], faults)
            if bits != expected[kind == "plain"]:
                sys.exit(f"{kind}: the weights differ from those of the undisturbed job")
            for fault, one in zip(faults.values(), found):
                seconds[kind, fault].append(one)
                recording.add(f"ranks {kind} {fault}", one)
            print(f"{kind}:", *(f"{one:.2f} s" for one in found))
    rows = []
    for fault in dict.fromkeys(args.faults):
        medians = [f"{statistics.median(some):.2f}" if (some := seconds[kind, fault]) else "" for kind in KINDS]
        rows.append([fault, *medians, turns.ratio(seconds["restart_here", fault], seconds["torchrun", fault])])
    print(report.table(["fault", *(f"{kind} (s)" for kind in KINDS), "restart_here over torchrun"], rows))
    print("all jobs have ended with the bits of undisturbed ones")


CASES = {"ranks": ranks, "hosts": restart_hosts.run}
