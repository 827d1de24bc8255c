"""What the network's round-trip time (RTT) adds to a step: `make bench-network`.

One worker and three nodes (R=3, eight shards, fsync) each have a network namespace, and each pair has a link with the
same RTT. A plain step is a pull and a push; a BSP step also ticks. `ping` measures all links while the steps run.
Round trips per step are the growth of the median step over the growth of the mean RTT, both from the first RTT.

`run-default` is a step of `est.Run` with its defaults. `run` and `run-overlap` are stepwise, without and with overlap.
Half of each batch is rows that the step before has changed, and the others are mostly new. A sleep stands for a
computation that covers the commit, and is not counted in the step.

Needs root, iproute2 and ping, and Debian's vde-wirefilter if the kernel lacks netem. The namespaces have no route out.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import cli
import monitor
import numpy as np
import recording
import report
import runner
import system_evershard as system
from workload import Workload

import evershard as es
from evershard.binary import find_binary

WORKER, NODES = 4, (1, 2, 3)
PAIRS = list(itertools.combinations((*NODES, WORKER), 2))
WARM_UP_SECONDS = 0.5
#: By kind of run: its `overlap=`.
OVERLAPS = {"run-default": None, "run": False, "run-overlap": True}
KINDS = ["plain", "BSP", *OVERLAPS]
#: A kind of step, and the added RTT.
Case = tuple[str, int]


def options(add: cli.Add) -> None:
    add("--rtt", type=int, nargs="+", default=[0, 1, 5, 20], help="added milliseconds, ascending")
    add("--batch", type=cli.count, default=64, help="uniform ids per step")
    add("--dim", type=cli.count, default=16)
    add("--seconds", type=cli.positive, default=3, help="per RTT, kind of step and round")
    add("--rounds", type=cli.count, default=3)
    add("--kinds", nargs="+", choices=KINDS, default=KINDS, help="of steps")


def compute_ms(args: cli.Args) -> int:
    """Covers a commit and the next pull. It is equal at all RTTs: a wait at the first would lower the round trips."""
    return 40 + 10 * max(args.rtt)


def address(host: int) -> str:
    return f"10.77.0.{host}"


def on(host: int, command: str) -> list[str]:
    return ["ip", "netns", "exec", f"host{host}", *command.split()]


def execute(host: int, *commands: str) -> None:
    for command in commands:
        subprocess.run(on(host, command), check=True)


class Netem:
    """A link whose ends, such as `1to2` and `2to1`, start in this process's namespace."""

    def __init__(self, a: int, b: int, _directory: Path) -> None:
        self._ends = [(a, b), (b, a)]
        execute(WORKER, f"ip link add {a}to{b} type veth peer name {b}to{a}")

    def set_rtt(self, milliseconds: int) -> None:
        for host, peer in self._ends:
            execute(host, f"tc qdisc replace dev {host}to{peer} root netem delay {milliseconds * 500}us limit 100000")


class Wirefilter:
    """The same in user space. It delays by whole milliseconds, so one direction gets all of the RTT."""

    def __init__(self, a: int, b: int, directory: Path) -> None:
        # The option cannot hold the colon of a URL, but it can name files that do.
        plugs = [directory / f"{a}to{b}", directory / f"{b}to{a}"]
        for plug in plugs:
            execute(WORKER, f"ip tuntap add {plug.name} mode tap")
            plug.write_text(f"tap://{plug.name}\n")
        command = ["wirefilter", "-v", ":".join(plug.name for plug in plugs)]
        pipe, null = subprocess.PIPE, subprocess.DEVNULL
        self._process = subprocess.Popen(command, cwd=directory, stdin=pipe, stdout=null, stderr=pipe, bufsize=0)
        assert self._process.stderr
        if b"starting" not in (line := self._process.stderr.readline()):
            raise RuntimeError(f"wirefilter did not start: {line.decode()}")

    def set_rtt(self, milliseconds: int) -> None:
        assert self._process.stdin
        self._process.stdin.write(f"delay LR{milliseconds}\n".encode())


def connect_hosts(device: type[Netem | Wirefilter], directory: Path) -> list[Netem | Wirefilter]:
    """Makes this process the worker's host, and links every pair of hosts."""
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
    subprocess.run(["ip", "netns", "attach", f"host{WORKER}", str(os.getpid())], check=True)
    for node in NODES:
        subprocess.run(["ip", "netns", "add", f"host{node}"], check=True)
    for host in (*NODES, WORKER):
        execute(host, "ip link set lo up")
    links = [device(a, b, directory) for a, b in PAIRS]
    for host, peer in itertools.permutations((*NODES, WORKER), 2):
        end = f"{host}to{peer}"
        execute(WORKER, f"ip link set {end} netns host{host}")
        execute(host, f"ip address add {address(host)} peer {address(peer)} dev {end}", f"ip link set {end} up")
    return links


def start_cluster(directory: Path) -> es.Cluster:
    urls = ",".join(f"http://{address(node)}:7400" for node in NODES)
    for node in NODES:
        flags = f"server --node-id {node} --listen {address(node)}:7400 --peers {urls} --bootstrap-shards 8 --insecure"
        command = [*on(node, ""), find_binary(), *flags.split(), "--data", str(directory / f"node{node}")]
        # Stepwise runs need recovery points.
        command += ["--checkpoint-target", (directory / "points").as_uri()]
        with open(directory / f"node{node}.log", "w") as log:
            subprocess.Popen(command, stdout=log, stderr=log)
    try:
        cluster = es.connect(urls, timeout=runner.TIMEOUT_SECONDS, connect_timeout=60)
        monitor.wait_caught_up(cluster)
    except (es.EvershardError, RuntimeError):
        print(*(log.read_text()[-2000:] for log in directory.glob("*.log")), sep="\n", file=sys.stderr)
        raise
    return cluster


@contextmanager
def pinging(milliseconds: list[float]) -> Iterator[None]:
    """Adds the RTTs that all links have during the block. Those of wirefilter depend on the traffic."""
    with tempfile.TemporaryFile("a+") as output:
        pings = [subprocess.Popen(on(a, f"ping -n -i 0.047 {address(b)}"), stdout=output) for a, b in PAIRS]
        yield
        for ping in pings:
            ping.send_signal(signal.SIGINT)
            if ping.wait(10):
                raise RuntimeError(f"no reply to {ping.args!r}")
        output.seek(0)
        milliseconds += map(float, re.findall(r"time=([\d.]+) ms", output.read()))


def summary(rtts: dict[Case, list[float]], steps: dict[Case, list[float]], waits: dict[Case, int]) -> str:
    """`rtts` and `steps` hold milliseconds."""
    rows, first = [], dict[str, tuple[float, float]]()
    for kind, added in sorted(steps, key=lambda case: (KINDS.index(case[0]), case[1])):
        rtt, step = statistics.mean(rtts[kind, added]), statistics.median(steps[kind, added])
        first_rtt, first_step = first.setdefault(kind, (rtt, step))
        trips = f"{(step - first_step) / (rtt - first_rtt):.1f}" if rtt > first_rtt else ""
        p99 = np.percentile(steps[kind, added], 99)
        waited = f"{waits[kind, added]} in {len(steps[kind, added])} steps" if kind == "run-overlap" else ""
        rows.append([kind, str(added), f"{rtt:.2f}", f"{step:.1f}", f"{p99:.1f}", trips, waited])
    times = ["added RTT ms", "measured RTT ms", "p50 ms", "p99 ms"]
    return report.table(["step", *times, "round trips per step", "wait_for_commit"], rows)


def measure(args: cli.Args, directory: Path) -> None:
    links = connect_hosts(Netem if args.netem else Wirefilter, directory)
    workload = Workload(rows=100_000, dim=args.dim, batch=args.batch, zipf=0)
    rtts: dict[Case, list[float]] = defaultdict(list)
    steps: dict[Case, list[float]] = defaultdict(list)
    waits: dict[Case, int] = defaultdict(int)
    with start_cluster(directory) as cluster, ExitStack() as stack:
        system.fill(cluster, workload)
        bsp = stack.enter_context(system.job_client(cluster.job("bench", 1, 0, aggregate="sum"), workload, 0))
        operations, runs = {"plain": system.operation(cluster, workload, "step"), "BSP": bsp}, {}
        for kind in sorted(set(args.kinds) - set(operations)):
            import network_run

            runs[kind] = stack.enter_context(network_run.start(cluster, kind, args.dim, OVERLAPS[kind]))
        # In turns, so that a change in the machine's speed affects all cases.
        #: By kind: the median step and the mean RTT of this round's first turn.
        first: dict[str, np.ndarray] = {}
        for _, added in itertools.product(range(args.rounds), args.rtt):
            for link in links:
                link.set_rtt(added)
            for kind in args.kinds:
                earlier_pings = len(rtts[kind, added])
                if kind in runs:
                    with pinging(rtts[kind, added]):
                        times, waited = network_run.measure(runs[kind], args.batch, compute_ms(args), args.seconds)
                    waits[kind, added] += waited
                else:
                    runner.repeat(operations[kind], WARM_UP_SECONDS)
                    with pinging(rtts[kind, added]):
                        times = list(1e3 * runner.repeat(operations[kind], args.seconds))
                steps[kind, added] += times
                turn = np.array([statistics.median(times), statistics.mean(rtts[kind, added][earlier_pings:])])
                recording.add(f"network {kind} {added}", turn[0])
                if added == args.rtt[0]:
                    first[kind] = turn
                else:
                    recording.add(f"network {kind} {added} trips", np.divide(*(turn - first[kind])))
    print(summary(rtts, steps, waits))


def require(*tools: str) -> None:
    if missing := [tool for tool in tools if not shutil.which(tool)]:
        packages = "util-linux, iproute2, iputils-ping and, if the kernel lacks netem, vde-wirefilter"
        sys.exit(f"{missing[0]} is missing: install {packages}")


def run(args: cli.Args) -> None:
    if args.rtt[0] < 0 or args.rtt != sorted(set(args.rtt)):
        raise cli.UsageError(f"--rtt must ascend from 0 or more, not {' '.join(map(str, args.rtt))}")
    if os.geteuid():
        sys.exit("network namespaces need root")
    require("unshare", "ip", "tc", "ping")
    probe = "unshare --net tc qdisc add dev lo root netem delay 1ms"
    args.netem = subprocess.run(probe.split(), capture_output=True).returncode == 0
    if not args.netem:
        require("wirefilter")
    print(f"delay by {'netem' if args.netem else 'wirefilter'}; {args.batch} ids of {args.dim} floats per step")
    print(f"a step of est.Run also sleeps for {compute_ms(args)} ms")
    # The servers, links and mounts all end with the first process of these namespaces.
    private = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    with tempfile.TemporaryDirectory(prefix="evershard-") as directory:
        if code := subprocess.call([*private, sys.executable, __file__, json.dumps(vars(args)), directory]):
            sys.exit(code)


if __name__ == "__main__":
    if os.getpid() != 1 or len(sys.argv) != 3:
        sys.exit("run this benchmark as `python python/bench network`")
    measure(argparse.Namespace(**json.loads(sys.argv[1])), Path(sys.argv[2]))
