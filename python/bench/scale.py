"""Measures three nodes with many shards, many workers and failing leaders: `make bench-scale`.

shards     idle CPU, memory and the rate of steps of 4096 ids x 64, by shard count
workers    time and server CPU of a BSP step of 64 ids x 16, by worker count
failover   the longest step around SIGKILL and SIGSTOP of the node that leads the most shards
pause      how long checkpoints hold the workers of a BSP job
memory     peak memory when the gradients of one BSP step exceed step_buffer_bytes
tls        the rate of steps of 4096 ids x 64 with TLS and tokens, over that in plaintext
stability  term changes under saturating load (not run by default; needs grpcio from `make setup`)

These cases size the job of --job, and run only on request:

size           its computed step time by phase, bottleneck, and memory and disk per node
check          the same calculation for a small job, against that job's measured step time
slices         all of the following
one-rank       CPU time of one rank's step
one-shard      CPU time of one shard with three replicas, under all ranks
apply-threads  how many of a node's eight apply threads work
flushes        bytes flushed and compacted per logged byte, for a replicated shard in memory
cold-reads     CPU time per row that a pull reads from disk, and the rate of those reads
resends        how often a plain push to a busy shard is sent

The keys of --job, with their defaults:

"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from importlib import import_module
from multiprocessing.pool import ThreadPool
from pathlib import Path
from statistics import median, mode
from typing import Any

import cli
import job_shape
import monitor
import numpy as np
import recording
import runner
import sizing
import system_evershard as system
import usage
from report import spread
from runner import repeat
from usage import MIB
from workload import Workload

import evershard as es

__doc__ = (__doc__ or "") + job_shape.keys_help()
NODES = 3
UNIFORM = Workload(rows=100_000, zipf=0)


def resident_mib(cluster: es.LocalCluster, field: str = "VmRSS") -> str:
    return " / ".join(str(usage.resident_bytes(pid, field) // MIB) for pid in monitor.pids(cluster))


@contextmanager
def bsp_worker(cluster: es.Cluster, count: int, rank: int, **options: Any) -> Iterator[tuple[es.Cluster, es.Worker]]:
    """A worker with its own connection."""
    own = es.connect(cluster.endpoints, timeout=runner.TIMEOUT_SECONDS, connect_timeout=runner.TIMEOUT_SECONDS)
    with own, own.job("bench", count, staleness=0, **options).worker(rank) as worker:
        yield own, worker


def shards(args: cli.Args) -> None:
    rates = []
    for count in args.shards:
        with system.local(NODES, count) as cluster:
            step, pids = system.operation(cluster, UNIFORM, "step"), monitor.pids(cluster)
            # Idle CPU comes first: after the load it would include flushes and compactions.
            time.sleep(3)
            before, seconds = usage.cpu_seconds(pids), max(10, args.seconds)
            time.sleep(seconds)
            idle = (usage.cpu_seconds(pids) - before) / seconds / NODES
            print(f"shards: {count}, idle: {idle:.1%} of a core per node, RSS {resident_mib(cluster)} MiB")
            repeat(step, 2)
            rates.append(1 / repeat(step, args.seconds).mean())
            print(
                f"shards: {count}, loaded: {rates[-1]:.1f} steps/s, "
                f"{rates[-1] / rates[0]:.2f} x the rate at {args.shards[0]}, RSS {resident_mib(cluster)} MiB"
            )


def small_steps(count: int) -> tuple[float, float]:
    """The median step and the server CPU per worker-step, in ms. Must also run on version 0.1.0."""
    # Few workers need more steps, because CPU time is counted in clock ticks.
    warm_up, steps = 2, max(10, 400 // count)
    # One more step keeps workers that leave out of the measurement.
    total = warm_up + steps + 1
    ids, ones = np.arange(64), np.ones((64, 16), np.float32)
    times, cpu = [], []
    with system.local(NODES) as cluster:
        sums, pids = cluster.create_table("sums", 16, es.SGD(lr=1.0), es.Zeros()), monitor.pids(cluster)

        def work(rank: int) -> None:
            with bsp_worker(cluster, count, rank) as (own, worker):
                table = own.table("sums")
                for step in range(total):
                    if rank == 0 and step >= warm_up:
                        times.append(time.monotonic())
                        if step in (warm_up, warm_up + steps):
                            cpu.append(usage.cpu_seconds(pids))
                    worker.pull(table, ids)
                    worker.push(table, ids, ones)
                    worker.tick()

        runner.together(work, count)
        system.check_sums(sums.pull(ids), count * total)
    return 1e3 * float(median(np.diff(times))), 1e3 * (cpu[1] - cpu[0]) / steps / count


def baseline_small_steps(release: Path, count: int) -> list[float]:
    """Runs `small_steps` on another release's package and server."""
    env = {**os.environ, "PYTHONPATH": str(release), "EVERSHARD_BIN": str(release / "bin/evershard")}
    code = f"import json, scale; print(json.dumps(scale.small_steps({count})))"
    return json.loads(subprocess.check_output([sys.executable, "-c", code], cwd=Path(__file__).parent, env=env))


def workers(args: cli.Args) -> None:
    figures = "median step {:.1f} ms, server CPU {:.2f} ms per worker-step, sums exact".format
    for count in args.workers:
        # The releases take turns, because the machine's speed drifts from one run to the next.
        current, old = [], []
        for _ in range(args.runs):
            current.append(small_steps(count))
            if args.baseline:
                old.append(baseline_small_steps(args.baseline, count))
        print(f"workers: {count}: {figures(*np.median(current, axis=0))}")
        if old:
            step, cpu = np.divide(old, current).T
            print(f"workers: {count}, baseline: {figures(*np.median(old, axis=0))}")
            print(
                f"workers: {count}, baseline over current: step {np.median(step):.2f} x "
                f"({step.min():.2f} to {step.max():.2f}), CPU {np.median(cpu):.2f} x"
            )


def fail_leaders(fault: signal.Signals, kills: int) -> None:
    gaps = []
    with system.local(NODES) as cluster, system.summing(cluster, 1, 256, 8) as step:
        repeat(step, 0.5)
        for _ in range(kills):
            monitor.wait_caught_up(cluster)
            node = mode(leaders := monitor.leaders(cluster))
            pid = cluster.pid(node)
            try:
                with runner.running(lambda _: nullcontext(step)) as steps:
                    time.sleep(0.2)
                    os.kill(pid, fault)
                    time.sleep(1.3)
            finally:
                if fault == signal.SIGSTOP:
                    os.kill(pid, signal.SIGCONT)
            gaps.append(1e3 * max(steps.latencies))
            print(f"failover: {fault.name} of node {node}, leader of {leaders.count(node)} shards: {gaps[-1]:.0f} ms")
            if fault == signal.SIGKILL:
                cluster.start_node(node)
            time.sleep(1.5)
    recording.add(f"failover {fault.name}", *gaps)
    print(f"failover: {fault.name} x {kills}: longest step {spread(gaps)}, sums exact")


def failover(args: cli.Args) -> None:
    for fault in (signal.SIGKILL, signal.SIGSTOP):
        fail_leaders(fault, args.kills)


def pause(args: cli.Args) -> None:
    workload, count, holds, longest = Workload(rows=100_000, batch=1024), 4, [], []

    @contextmanager
    def client(rank: int) -> Iterator[runner.Operation]:
        with bsp_worker(cluster, count, rank) as (own, worker):
            yield system.job_step(worker, system.create_tables(own, workload)[0], workload, worker.push)

    def wait_for_steps() -> None:
        enough = len(steps.latencies) + 10 * count
        monitor.wait_until(lambda: len(steps.latencies) >= enough, "the workers to take ten steps")

    with system.local(NODES) as cluster:
        system.fill(cluster, workload)
        with runner.running(client, count) as steps:
            wait_for_steps()
            steps.latencies.clear()
            time.sleep(2)
            print(f"pause: steps of {count} workers without a checkpoint: {spread([1e3 * s for s in steps.latencies])}")
            for number in range(args.checkpoints):
                steps.latencies.clear()
                holds.append(cluster.checkpoint(f"file://{cluster.dir}/checkpoints", f"c{number}")["hold_ms"])
                wait_for_steps()
                longest.append(1e3 * max(steps.latencies))
                print(f"pause: checkpoint {number + 1}: hold {holds[-1]:.1f} ms, longest step {longest[-1]:.1f} ms")
    print(f"pause: hold {spread(holds)}; longest step {spread(longest)}")


def dense_steps(count: int, mib: int, settings: str, server_args: list[str]) -> None:
    ones, steps = np.ones(mib * MIB // 4, np.float32), 2

    def work(rank: int) -> None:
        # On a busy machine, this many workers in one process can miss the default lease.
        with bsp_worker(cluster, count, rank, lease=runner.TIMEOUT_SECONDS) as (own, worker):
            tensor = own.tensor("sums")
            for _ in range(steps):
                worker.push(tensor, ones)
                worker.tick()

    with system.local(NODES, server_args=server_args) as cluster:
        sums = cluster.create_tensor("sums", ones.size, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
        _, seconds = runner.timed(partial(runner.together, work, count))
        system.check_sums(sums.pull(), count * steps)
        print(
            f"memory: {count} workers x {mib} MiB, {settings}: {steps} steps in {seconds:.1f} s, "
            f"peak RSS {resident_mib(cluster, 'VmHWM')} MiB, sums exact"
        )


def memory(_args: cli.Args) -> None:
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as config:
        print(f"step_buffer_bytes = {32 * MIB}", file=config, flush=True)
        dense_steps(12, 4, "32 MiB step buffer", ["--config", config.name])
    dense_steps(128, 16, "default settings", [])


def tls(args: cli.Args) -> None:
    for name, workload in (("Zipf", Workload()), ("uniform", UNIFORM)):
        with system.local(NODES) as plain, system.local(NODES, tls=True) as secured:
            steps = [system.operation(cluster, workload, "step") for cluster in (plain, secured)]
            for step in steps:
                repeat(step, 3)
            # Short turns, because the machine's speed drifts by more than the difference.
            turns = [[1 / repeat(step, 0.5).mean() for step in steps] for _ in range(int(4 * args.seconds) + 1)]
        off, on = np.mean(turns, axis=0)
        print(f"tls: {name} ids: {on:.1f} steps/s against {off:.1f} in plaintext: {on / off:.2f} x")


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


def stability(args: cli.Args) -> None:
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
            print(
                f"stability: minute {(time.monotonic() - start) / 60:.1f}: {sum(changes.values())} term changes "
                f"in {len(first)} groups" + (f", by group {changes}" if changes else "")
            )
        summary = "stability: {workers} processes, {batches_per_s:.1f} steps/s, longest step {max_ms:.0f} ms"
        print(summary.format_map(load.get()))


def release(text: str) -> Path:
    for file in ("bin/evershard", "evershard/__init__.py"):
        if not Path(text, file).is_file():
            raise cli.UsageError(f"{Path(text, file)} does not exist")
    return Path(text).resolve()


def options(add: cli.Add) -> None:
    add("--shards", type=cli.count, nargs="+", default=[8, 80, 256], help="shard counts for shards")
    add("--seconds", type=cli.positive, default=5, help="length of a run; idle takes at least 10, tls twice this")
    add("--workers", type=cli.count, nargs="+", default=[4, 32, 256], help="worker counts for workers")
    add("--runs", type=cli.count, default=5, help="runs per worker count, each on a new cluster")
    add("--baseline", type=release, metavar="DIR", help="also run workers on DIR/bin/evershard and DIR/evershard")
    add("--kills", type=cli.count, default=5, help="failures per signal in failover")
    add("--checkpoints", type=cli.count, default=5, help="checkpoints in pause")
    add("--minutes", type=cli.positive, default=10, help="length of stability")
    add("--processes", type=cli.count, default=4, help="worker processes in stability")
    sizing.options(add)


CASES = {case.__name__: case for case in (shards, workers, failover, pause, memory, tls, stability)} | sizing.CASES
OPTIONAL = ["stability", *sizing.CASES]


if __name__ == "__main__":
    cli.main("scale", *sys.argv[1:])
