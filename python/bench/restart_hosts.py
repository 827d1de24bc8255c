"""The case `hosts` of restart.py: spares take over under ``torchrun --rdzv-backend evershard``.

Each host has a network namespace and a directory of its own, on a bridge with three servers and no route out. A job has
two hosts and a spare. A new spare starts after each loss, and is waiting before the next fault.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import cli
import monitor
import recording
import report

import evershard as es
from evershard.binary import find_binary

#: Each fault, with the rank whose process or host it hits. A killed rank gives the unit.
FAULTS = [("kill", 1), ("silent", 0), ("term", 0), ("kill", 0), ("silent", 1), ("term", 1)]
TITLES = {"kill": "a rank is killed", "silent": "a host falls silent", "term": "a host gets SIGTERM"}
#: A step takes over 10 ms, so commits fall between two faults.
STEPS_BETWEEN = 170
TIMEOUT_SECONDS = 300.0
SUBNET = "10.77.1"
SERVERS = [f"{SUBNET}.{node}:7400" for node in (1, 2, 3)]
_addresses = itertools.cycle(range(10, 250))
_numbers = itertools.count()


def execute(*commands: str) -> None:
    for command in commands:
        subprocess.run(command.split(), check=True)


class Host:
    def __init__(self, folder: Path, command: list[str]):
        self.name = name = f"host{next(_numbers)}"
        self.home = folder / name
        self.home.mkdir()
        execute(
            f"ip netns add {name}",
            f"ip link add {name} up master bridge0 type veth peer name eth0 netns {name}",
            f"ip -n {name} address add {SUBNET}.{next(_addresses)}/24 dev eth0",
            f"ip -n {name} link set eth0 up",
            f"ip -n {name} link set lo up",
        )
        environment = {"OMP_NUM_THREADS": "1", **os.environ, "GLOO_SOCKET_IFNAME": "eth0"}
        with open(self.home / "log", "w") as log:
            self.launcher = subprocess.Popen(
                ["ip", "netns", "exec", name, *command], cwd=self.home, env=environment, stdout=log, stderr=log
            )

    @property
    def log(self) -> str:
        return (self.home / "log").read_text(errors="replace")

    def processes(self) -> list[int]:
        return list(map(int, subprocess.check_output(["ip", "netns", "pids", self.name]).split()))

    def lose_power(self) -> None:
        """No packet says that its connections have ended."""
        execute(f"ip link set {self.name} nomaster")
        for pid in self.processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


class Job:
    """One launch of restart_job.py, which describes the files in `folder`."""

    def __init__(self, cluster: es.Cluster, folder: Path, lease: float, flags: list[str]):
        self._folder = folder
        endpoints = ",".join(cluster.endpoints)
        self._command = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--max-restarts=100"]
        self._command += ["--rdzv-backend=evershard", f"--rdzv-endpoint={endpoints}", f"--rdzv-id={folder.name}"]
        self._command += [f"--rdzv-conf=lease={lease}", str(Path(__file__).with_name("restart_job.py")), endpoints]
        self._command += [str(folder), f"--lease={lease}", *flags]
        self._hosts = [Host(folder, self._command) for _ in range(2)]
        self._wait(lambda: all("has seat" in host.log for host in self._hosts))

    def disturb(self, fault: str, step: int) -> float:
        waiting = self._folder / f"waiting-{step}"
        self._wait(lambda: waiting.exists() and bool(waiting.read_text()))
        self.add_spare()
        rank = int(waiting.read_text())
        host = next(one for one in self._hosts if rank in one.processes())
        time.sleep(0.3)
        began = time.monotonic()
        if fault == "kill":
            os.kill(rank, signal.SIGKILL)
        elif fault == "silent":
            self._hosts.remove(host)
            host.lose_power()
        else:
            self._hosts.remove(host)
            host.launcher.terminate()
        self._reach(step + 1)
        seconds = time.monotonic() - began
        if fault != "kill":
            host.launcher.wait(TIMEOUT_SECONDS)
        return seconds

    def add_spare(self) -> None:
        if len(self._hosts) == 2:
            self._hosts.append(spare := Host(self._folder, self._command))
            self._wait(lambda: "waits as a spare" in spare.log)

    def finish(self, step: int, steps: int) -> float:
        """The job waits at `step` for a last spare. Returns the seconds from the last step until all have exited."""
        self.add_spare()
        (self._folder / f"continue-{step}").touch()
        self._reach(steps - 1)
        began = time.monotonic()
        self.bits()
        return time.monotonic() - began

    def bits(self) -> str:
        self._wait(lambda: all(host.launcher.poll() == 0 for host in self._hosts))
        return (self._folder / "bits").read_text()

    def _reach(self, step: int) -> None:
        self._wait((self._folder / f"reached-{step}").exists)

    def _wait(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            if any(host.launcher.poll() for host in self._hosts) or time.monotonic() > deadline:
                sys.exit("\n".join([*(host.log[-3000:] for host in self._hosts), "the job has failed or is stuck"]))
            time.sleep(0.01)


def start_cluster(directory: Path) -> es.Cluster:
    execute("mount -t tmpfs tmpfs /run", "ip link set lo up")
    # Otherwise the bridge takes the lowest address of its ports, which changes with the hosts.
    execute("ip link add bridge0 up address 02:00:00:00:00:01 type bridge")
    urls = ",".join(f"http://{server}" for server in SERVERS)
    for node, server in enumerate(SERVERS, 1):
        execute(f"ip address add {SUBNET}.{node}/24 dev bridge0")
        flags = f"server --node-id {node} --listen {server} --http 127.0.0.{node}:7401 --peers {urls}".split()
        flags += ["--bootstrap-shards=2", "--insecure", f"--data={directory}/node{node}"]
        with open(directory / f"node{node}.log", "w") as log:
            subprocess.Popen([find_binary(), *flags], stdout=log, stderr=log)
    try:
        cluster = es.connect(urls, connect_timeout=60)
        monitor.wait_caught_up(cluster)
    except (es.EvershardError, RuntimeError):
        print(*(log.read_text()[-2000:] for log in directory.glob("*.log")), sep="\n", file=sys.stderr)
        raise
    return cluster


def measure(args: cli.Args, directory: Path, memory: Path) -> None:
    *steps, last_wait, total = (STEPS_BETWEEN * at for at in range(1, len(FAULTS) + 3))
    waits = [f"--{'' if rank else 'first-'}wait-at={step}" for (_, rank), step in zip(FAULTS, steps)]
    disturbed = [f"--steps={total}", f"--head={args.head}", *waits, f"--wait-at={last_wait}"]
    seconds: dict[str, list[float]] = {fault: [] for fault in TITLES}
    exits = []
    with start_cluster(directory) as cluster:

        def launch(flags: list[str]) -> Job:
            return Job(cluster, Path(tempfile.mkdtemp(prefix="restart-", dir=memory)), args.lease, flags)

        expected = launch([f"--steps={total}"]).bits()
        for _ in range(args.rounds):
            job = launch(disturbed)
            for (fault, rank), step in zip(FAULTS, steps):
                seconds[fault].append(job.disturb(fault, step))
                print(f"{TITLES[fault]} (seat {rank}): {seconds[fault][-1]:.2f} s", flush=True)
            exits.append(job.finish(last_wait, total))
            if job.bits() != expected:
                sys.exit("the weights differ from those of the undisturbed job")
    for name, values in {**seconds, "exit": exits}.items():
        recording.add(f"hosts {name}", *values)
    unit = statistics.median(seconds["kill"])
    rows = [[TITLES[fault], *summary(some), f"{statistics.median(some) / unit:.2f}"] for fault, some in seconds.items()]
    rows.append(["the last step, until all launchers have exited", *summary(exits), ""])
    print(report.table(["with a spare", "median (s)", "range (s)", "killed ranks"], rows))
    print("all jobs have ended with the same bits")


def summary(seconds: list[float]) -> list[str]:
    return [f"{statistics.median(seconds):.2f}", f"{min(seconds):.2f} to {max(seconds):.2f}"]


def run(args: cli.Args) -> None:
    if os.geteuid() or not (shutil.which("unshare") and shutil.which("ip")):
        problem = "the case `hosts` needs root, util-linux and iproute2"
        if args.cases:
            sys.exit(problem)
        print(f"skipped: {problem}")
        return
    # The servers, hosts and mounts all end with the first process of these namespaces.
    private = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        if code := subprocess.call([*private, sys.executable, __file__, json.dumps(vars(args)), directory, memory]):
            sys.exit(code)


if __name__ == "__main__":
    if os.getpid() != 1 or len(sys.argv) != 4:
        sys.exit("run this benchmark as `python python/bench restart hosts`")
    measure(argparse.Namespace(**json.loads(sys.argv[1])), Path(sys.argv[2]), Path(sys.argv[3]))
