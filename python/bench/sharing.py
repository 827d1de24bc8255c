"""The step rate of a light job while another namespace saturates the cluster: `make bench-sharing`."""

from __future__ import annotations

import time
from collections import defaultdict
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
#: The pause after each step of the nearly idle job.
IDLE_SECONDS = 0.5

#: A worker's kind ("heavy", "light" or "idle"), and its namespace.
Home = tuple[str, es.Cluster]


@contextmanager
def client(homes: list[Home], rank: int) -> Iterator[runner.Operation]:
    kind, cluster = homes[rank]
    if kind == "heavy":
        yield system.operation(cluster, HEAVY, "step")
        return
    table = cluster.create_table("light", LIGHT.dim, es.SGD(lr=0.1))
    with cluster.job("light", 1).worker(0) as worker:
        step = system.job_step(worker, table, LIGHT, worker.push)

        def idle() -> None:
            step()
            time.sleep(IDLE_SECONDS)

        yield idle if kind == "idle" else step


def options(add: cli.Add) -> None:
    add("--seconds", type=float, default=20, help="duration of each case, over all turns")
    add("--turns", type=cli.count, default=4, help="the cases alternate, because the machine's speed varies")
    add("--workers", type=int, default=4, help="of the heavy job")


def run(args: cli.Args) -> None:
    with system.local(3) as cluster, es.connect(cluster.endpoints, namespace="light") as other:
        system.fill(cluster, HEAVY)
        pids = monitor.pids(cluster)
        heavy: list[Home] = [("heavy", cluster)] * args.workers
        cases: dict[str, list[Home]] = {
            "light alone": [("light", other)],
            "heavy alone": heavy,
            "one namespace": [("light", cluster), *heavy],
            "two namespaces": [("light", other), *heavy],
            "beside a nearly idle one": [("idle", other), *heavy],
        }
        rates: dict[str, dict[str, float]] = {case: defaultdict(float) for case in cases}
        for _ in range(args.turns):
            for case, homes in cases.items():
                result = runner.measure(partial(client, homes), pids, len(homes), args.seconds / args.turns)
                for (kind, _), rate in zip(homes, result["worker_rates"]):
                    rates[case][kind] += rate / args.turns

    def cell(case: str, kind: str) -> str:
        rate = rates[case].get(kind)
        return f"{rate:.1f} ({rate / rates[f'{kind} alone'][kind]:.2f})" if rate is not None else ""

    rows = [[case, cell(case, "light"), cell(case, "heavy")] for case in cases]
    print(report.table(["case", "light steps/s", "heavy steps/s"], rows))
