"""The step rate of a light job while another namespace saturates the cluster: `make bench-sharing`."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial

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
    with light(cluster) if is_light else nullcontext(system.operation(cluster, HEAVY, "step")) as step:
        yield step


@contextmanager
def light(cluster: es.Cluster) -> Iterator[runner.Operation]:
    table, ids, gradients = cluster.create_table("light", LIGHT.dim, es.SGD(lr=0.1)), LIGHT.ids(), LIGHT.gradients()
    with cluster.job("light", 1).worker(0) as worker:

        def step() -> None:
            batch = next(ids)
            worker.pull(table, batch)
            worker.push(table, batch, next(gradients))
            worker.tick()

        yield step


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=20, help="duration of each case")
    parser.add_argument("--workers", type=int, default=4, help="of the heavy job")
    args = parser.parse_args()
    print(report.machine(), flush=True)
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


if __name__ == "__main__":
    main()
