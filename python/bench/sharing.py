"""The step rate of a light job while another namespace saturates the cluster: `make bench-sharing`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import cli
import monitor
import report
import runner
import system_evershard as system
from workload import Workload

import evershard as es

HEAVY, LIGHT = Workload(batch=16_384), Workload(rows=10_000, batch=64)


@contextmanager
def client(homes: list[tuple[bool, es.Cluster]], rank: int) -> Iterator[runner.Operation]:
    """`homes` says for each rank whether it is the light worker, and where it runs."""
    is_light, cluster = homes[rank]
    if not is_light:
        yield system.operation(cluster, HEAVY, "step")
        return
    table = cluster.create_table("light", LIGHT.dim, es.SGD(lr=0.1))
    with cluster.job("light", 1).worker(0) as worker:
        yield system.job_step(worker, table, LIGHT, worker.push)


def options(add: cli.Add) -> None:
    add("--seconds", type=float, default=20, help="duration of each case")
    add("--workers", type=int, default=4, help="of the heavy job")


def run(args: cli.Args) -> None:
    with system.local(3) as cluster, es.connect(cluster.endpoints, namespace="light") as other:
        pids, heavy = monitor.pids(cluster), [(False, cluster)] * args.workers

        def rates(*homes: tuple[bool, es.Cluster]) -> list[float]:
            return list(runner.measure(partial(client, list(homes)), pids, len(homes), args.seconds)["worker_rates"])

        alone = [sum(rates((True, other))), sum(rates(*heavy))]
        rows = [["alone", *(f"{one:.1f}" for one in alone)]]
        for case, home in (("one namespace", cluster), ("two namespaces", other)):
            first, *rest = rates((True, home), *heavy)
            rows.append([case, *(f"{one:.1f} ({one / base:.2f})" for one, base in zip((first, sum(rest)), alone))])
    print(report.table(["case", "light steps/s", "heavy steps/s"], rows))
