"""Measures three nodes with many shards, many workers and failing leaders: `make bench-scale`.

shards     idle CPU, memory and the rate of steps of 4096 ids x 64, by shard count
workers    time and server CPU of a BSP step of 64 ids x 16, by worker count
failover   the longest step around SIGKILL and SIGSTOP of the node that leads the most shards
pause      how long checkpoints hold the workers of a BSP job
memory     peak memory when the gradients of one BSP step exceed step_buffer_bytes
tls        the rate of steps of 4096 ids x 64 with TLS and tokens, over that in plaintext
stability  term changes under saturating load (not run by default; needs grpcio from `make setup`)
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from multiprocessing.pool import ThreadPool
from pathlib import Path
from statistics import median, mode
from typing import Any

import monitor
import numpy as np
import report
import system_evershard as system
import usage
from numpy.typing import ArrayLike
from workload import Workload

import evershard as es

MIB = 1 << 20
NODES = 3
UNIFORM = Workload(rows=100_000, zipf=0)

show = partial(print, flush=True)


def cpu_seconds(pids: list[int]) -> float:
    return sum(usage.parse_stat(Path(f"/proc/{pid}/stat").read_text())[1] for pid in pids)


def resident_mib(cluster: es.LocalCluster, field: str = "VmRSS") -> str:
    return " / ".join(str(usage.resident_bytes(pid, field) // MIB) for pid in monitor.pids(cluster))


def spread(milliseconds: list[float]) -> str:
    return f"median {median(milliseconds):.1f} ms, max {max(milliseconds):.1f} ms"


def repeat(step: Callable[[], object], seconds: float) -> np.ndarray:
    """Runs steps for `seconds` and returns their durations."""
    times = [time.monotonic()]
    while times[-1] < times[0] + seconds:
        step()
        times.append(time.monotonic())
    return np.diff(times)


def check_sums(values: ArrayLike, pushes: int) -> None:
    """Checks values that began at zero and took gradients of 1 with SGD at a rate of 1."""
    if not np.equal(values, -pushes).all():
        raise RuntimeError(f"wrong sums: expected {-pushes}, found {np.unique(values)}")


@contextmanager
def bsp_job(cluster: es.Cluster, count: int, work: Callable[[es.Cluster, es.Worker], None]) -> Iterator[None]:
    """Runs each rank on its own thread and connection. The end of the block waits for all, or the first error."""

    def run(rank: int) -> None:
        with es.connect(cluster.endpoints) as own, own.job("bench", count, staleness=0).worker(rank) as worker:
            work(own, worker)

    # This pool has daemon threads, so ranks that wait for a failed one do not block the exit.
    with ThreadPool(count) as pool:
        results = pool.imap_unordered(run, range(count))
        yield
        list(results)


def shards(args: argparse.Namespace) -> None:
    rates = []
    for count in args.shards:
        with system.local(NODES, count) as cluster:
            step, pids = system.operation(cluster, UNIFORM, "step"), monitor.pids(cluster)
            # Idle CPU comes first: after the load it would include flushes and compactions.
            time.sleep(3)
            before, seconds = cpu_seconds(pids), max(10, args.seconds)
            time.sleep(seconds)
            idle = (cpu_seconds(pids) - before) / seconds / NODES
            show(f"shards: {count}, idle: {idle:.1%} of a core per node, RSS {resident_mib(cluster)} MiB")
            repeat(step, 2)
            rates.append(1 / repeat(step, args.seconds).mean())
            show(
                f"shards: {count}, loaded: {rates[-1]:.1f} steps/s, "
                f"{rates[-1] / rates[0]:.2f} x the rate at {args.shards[0]}, RSS {resident_mib(cluster)} MiB"
            )


def small_steps(count: int) -> tuple[float, float]:
    """The median step and the server CPU per worker-step, in ms. Must also run on release 0b40d03."""
    # Few workers need more steps, because CPU time is counted in clock ticks.
    warm_up, steps = 2, max(10, 400 // count)
    # One more step keeps workers that leave out of the measurement.
    total = warm_up + steps + 1
    ids, ones = np.arange(64), np.ones((64, 16), np.float32)
    times, cpu = [], []
    with system.local(NODES) as cluster:
        sums, pids = cluster.create_table("sums", 16, es.SGD(lr=1.0), es.Zeros()), monitor.pids(cluster)

        def work(own: es.Cluster, worker: es.Worker) -> None:
            table = own.table("sums")
            for step in range(total):
                if worker.rank == 0 and step >= warm_up:
                    times.append(time.monotonic())
                    if step in (warm_up, warm_up + steps):
                        cpu.append(cpu_seconds(pids))
                worker.pull(table, ids)
                worker.push(table, ids, ones)
                worker.tick()

        with bsp_job(cluster, count, work):
            pass
        check_sums(sums.pull(ids), count * total)
    return 1e3 * float(median(np.diff(times))), 1e3 * (cpu[1] - cpu[0]) / steps / count


def baseline_small_steps(release: Path, count: int) -> list[float]:
    """Runs `small_steps` on another release's package and server."""
    env = {**os.environ, "PYTHONPATH": str(release), "EVERSHARD_BIN": str(release / "bin/evershard")}
    code = f"import json, scale; print(json.dumps(scale.small_steps({count})))"
    return json.loads(subprocess.check_output([sys.executable, "-c", code], cwd=Path(__file__).parent, env=env))


def workers(args: argparse.Namespace) -> None:
    figures = "median step {:.1f} ms, server CPU {:.2f} ms per worker-step, sums exact".format
    for count in args.workers:
        # The releases take turns, because the machine's speed drifts from one run to the next.
        current, old = [], []
        for _ in range(args.runs):
            current.append(small_steps(count))
            if args.baseline:
                old.append(baseline_small_steps(args.baseline.resolve(), count))
        show(f"workers: {count}: {figures(*np.median(current, axis=0))}")
        if old:
            step, cpu = np.divide(old, current).T
            show(f"workers: {count}, baseline: {figures(*np.median(old, axis=0))}")
            show(
                f"workers: {count}, baseline over current: step {np.median(step):.2f} x "
                f"({step.min():.2f} to {step.max():.2f}), CPU {np.median(cpu):.2f} x"
            )


def fail_leaders(fault: signal.Signals, kills: int) -> None:
    ids, ones, gaps = np.arange(256), np.ones((256, 8), np.float32), []
    with system.local(NODES) as cluster:
        table = cluster.create_table("sums", 8, es.SGD(lr=1.0), es.Zeros())

        def step() -> None:
            table.pull(ids)
            table.push(ids, ones)

        pushes = len(repeat(step, 0.5))
        for _ in range(kills):
            monitor.wait_caught_up(cluster)
            leaders = [shard["leader"] for shard in cluster.routing()["shards"] if shard["leader"]]
            node = mode(leaders)
            pid = cluster.pid(node)
            timer = threading.Timer(0.2, os.kill, (pid, fault))
            timer.start()
            try:
                durations = repeat(step, 1.5)
            finally:
                timer.join()
                if fault == signal.SIGSTOP:
                    os.kill(pid, signal.SIGCONT)
            pushes += len(durations)
            gaps.append(1e3 * durations.max())
            show(f"failover: {fault.name} of node {node}, leader of {leaders.count(node)} shards: {gaps[-1]:.0f} ms")
            if fault == signal.SIGKILL:
                cluster.start_node(node)
            time.sleep(1.5)
        check_sums(table.pull(ids), pushes)
    show(f"failover: {fault.name} x {kills}: longest step {spread(gaps)}, sums exact")


def failover(args: argparse.Namespace) -> None:
    for fault in (signal.SIGKILL, signal.SIGSTOP):
        fail_leaders(fault, args.kills)


def pause(args: argparse.Namespace) -> None:
    workload, count, stop = Workload(rows=100_000, batch=1024), 4, threading.Event()
    steps: list[float] = []
    holds, longest = [], []

    def work(own: es.Cluster, worker: es.Worker) -> None:
        (table,) = system.create_tables(own, workload)
        for ids, gradients in zip(workload.ids(), workload.gradients()):
            if stop.is_set():
                return
            start = time.monotonic()
            worker.pull(table, ids)
            worker.push(table, ids, gradients)
            worker.tick()
            steps.append(1e3 * (time.monotonic() - start))

    def wait_for_steps() -> None:
        enough = len(steps) + 10 * count
        monitor.wait_until(lambda: len(steps) >= enough, "the workers to take ten steps")

    with system.local(NODES) as cluster:
        system.fill(cluster, workload)
        with bsp_job(cluster, count, work):
            try:
                wait_for_steps()
                steps.clear()
                time.sleep(2)
                show(f"pause: steps of {count} workers without a checkpoint: {spread(steps)}")
                for number in range(args.checkpoints):
                    steps.clear()
                    holds.append(cluster.checkpoint(f"file://{cluster.dir}/checkpoints", f"c{number}")["hold_ms"])
                    wait_for_steps()
                    longest.append(max(steps))
                    show(f"pause: checkpoint {number + 1}: hold {holds[-1]:.1f} ms, longest step {longest[-1]:.1f} ms")
            finally:
                stop.set()
    show(f"pause: hold {spread(holds)}; longest step {spread(longest)}")


def dense_steps(count: int, mib: int, settings: str, server_args: list[str]) -> None:
    ones, steps = np.ones(mib * MIB // 4, np.float32), 2

    def work(own: es.Cluster, worker: es.Worker) -> None:
        tensor = own.tensor("sums")
        for _ in range(steps):
            worker.push(tensor, ones)
            worker.tick()

    with system.local(NODES, server_args=server_args) as cluster:
        sums = cluster.create_tensor("sums", ones.size, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
        with bsp_job(cluster, count, work):
            start = time.monotonic()
        seconds = time.monotonic() - start
        check_sums(sums.pull(), count * steps)
        show(
            f"memory: {count} workers x {mib} MiB, {settings}: {steps} steps in {seconds:.1f} s, "
            f"peak RSS {resident_mib(cluster, 'VmHWM')} MiB, sums exact"
        )


def memory(_args: argparse.Namespace) -> None:
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as config:
        print(f"step_buffer_bytes = {32 * MIB}", file=config, flush=True)
        dense_steps(12, 4, "32 MiB step buffer", ["--config", config.name])
    dense_steps(128, 16, "default settings", [])


def tls(args: argparse.Namespace) -> None:
    for name, workload in (("Zipf", Workload()), ("uniform", UNIFORM)):
        with system.local(NODES) as plain, system.local(NODES, tls=True) as secured:
            steps = [system.operation(cluster, workload, "step") for cluster in (plain, secured)]
            for step in steps:
                repeat(step, 3)
            # Short turns, because the machine's speed drifts by more than the difference.
            turns = [[1 / repeat(step, 0.5).mean() for step in steps] for _ in range(int(4 * args.seconds) + 1)]
        off, on = np.mean(turns, axis=0)
        show(f"tls: {name} ids: {on:.1f} steps/s against {off:.1f} in plaintext: {on / off:.2f} x")


def fields(message: bytes) -> list[tuple[int, Any]]:
    """The field numbers and values of a protobuf message, without generated code."""
    parsed = import_module("google.protobuf.empty_pb2").Empty.FromString(message)
    return [(f.field_number, f.data) for f in import_module("google.protobuf.unknown_fields").UnknownFieldSet(parsed)]


def terms(cluster: es.Cluster) -> dict[int, int]:
    """The highest term of each group. Uses gRPC because `evershardctl status` omits the meta group."""
    replicas_field, group_field, term_field = 3, 1, 5  # NodeStatus and ReplicaStatus in admin.proto.
    grpc = import_module("grpc")
    replicas = []
    for endpoint in cluster.endpoints:
        with grpc.insecure_channel(endpoint.removeprefix("http://"), [("grpc.enable_http_proxy", 0)]) as channel:
            status = channel.unary_unary("/evershard.v1.AdminService/GetNodeStatus")(b"", timeout=30)
        replicas += [dict(fields(value)) for number, value in fields(status) if number == replicas_field]
    return dict(sorted((replica.get(group_field, 0), replica.get(term_field, 0)) for replica in replicas))


def stability(args: argparse.Namespace) -> None:
    with system.local(NODES) as cluster, ThreadPool(1) as pool:
        system.create_tables(cluster, UNIFORM)
        monitor.wait_caught_up(cluster)
        time.sleep(10)  # Elections during start-up do not count.
        first, start = terms(cluster), time.monotonic()
        load = pool.apply_async(system.measure, (cluster, UNIFORM, "step", args.processes, 60 * args.minutes))
        done = False
        while not done:
            load.wait(60)
            done = load.ready()
            changes = {group: term - first[group] for group, term in terms(cluster).items() if term > first[group]}
            show(
                f"stability: minute {(time.monotonic() - start) / 60:.1f}: {sum(changes.values())} term changes "
                f"in {len(first)} groups" + (f", by group {changes}" if changes else "")
            )
        summary = "stability: {workers} processes, {batches_per_s:.1f} steps/s, longest step {max_ms:.0f} ms"
        show(summary.format_map(load.get()))


def main() -> None:
    default = (shards, workers, failover, pause, memory, tls)
    cases = {case.__name__: case for case in (*default, stability)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("cases", nargs="*", metavar="CASE", help="cases to run, given before the options")
    add("--shards", type=int, nargs="+", default=[8, 80, 256], help="shard counts for shards")
    add("--seconds", type=float, default=5, help="length of each measurement; idle takes at least 10, tls twice this")
    add("--workers", type=int, nargs="+", default=[4, 32, 256], help="worker counts for workers")
    add("--runs", type=int, default=5, help="runs per worker count, each on a new cluster")
    add("--baseline", type=Path, metavar="DIR", help="also run workers on DIR/bin/evershard and DIR/evershard")
    add("--kills", type=int, default=5, help="failures per signal in failover")
    add("--checkpoints", type=int, default=5, help="checkpoints in pause")
    add("--minutes", type=float, default=10, help="length of stability")
    add("--processes", type=int, default=4, help="worker processes in stability")
    args = parser.parse_args()
    if unknown := set(args.cases) - set(cases):
        parser.error(f"unknown case {min(unknown)!r}; choose from {', '.join(cases)}")
    counts = (*args.shards, *args.workers, args.runs, args.kills, args.checkpoints, args.processes)
    if min(*counts, args.seconds, args.minutes) <= 0:
        parser.error("counts and durations must be positive")
    for file in ("bin/evershard", "evershard/__init__.py"):
        if args.baseline and not (args.baseline / file).is_file():
            parser.error(f"--baseline: {args.baseline / file} does not exist")
    show(f"{NODES} nodes on {report.machine()}")
    for case in [cases[name] for name in args.cases] or default:
        case(args)


if __name__ == "__main__":
    main()
