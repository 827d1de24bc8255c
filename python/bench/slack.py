"""What a worker sees of a killed leader, by how much slack it has.

Four workers of one job train steps of a fixed time (they sleep instead of computing), each a pull and a push to all eight
shards, and a tick. In the middle of each run the node that leads the most shards is killed with SIGKILL. An iteration is the time from
one tick's return to the next one's. The same staleness is used in two ways:

- gate: all of it lets workers be ahead of each other (`job(staleness=s)`); pulls, pushes and ticks are waited for in each step;
- flight: one step of it does that; the rest is halved: rows that stale (`est.pipeline(staleness=)`), and pushes and
  ticks that far behind (`worker(steps_in_flight=)`).

There are three servers with fsync. Workers are threads of one process, each with its own connection.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import closing, contextmanager
from statistics import mode
from typing import Iterator, NamedTuple

import numpy as np

os.environ.setdefault("OMP_NUM_THREADS", "1")

import cli
import runner
from monitor import leaders, wait_caught_up, wait_until
from system_evershard import local
from workload import Workload

import evershard as es
import evershard.torch as est

WORKERS, SHARDS, DIM, IDS, BATCH = 4, 8, 16, 100_000, 256
#: The first steps connect, and make rows.
WARM_UP = 10


class Slack(NamedTuple):
    """How a staleness is used; None for any number of steps."""

    gate: int | None
    in_flight: int
    ahead: int

    @classmethod
    def halved(cls, staleness: int | None, of_any: int) -> Slack:
        """A gate of 1, and the rest for flight; without a bound, as much as is told."""
        if staleness is None:
            return cls(None, of_any, of_any)
        return cls(1, (staleness - 1) // 2, staleness - 1 - (staleness - 1) // 2)


class Run(NamedTuple):
    """Iterations in milliseconds, and the longest time that a pull took."""

    iterations: np.ndarray
    gap_ms: float


def one_kill(cluster: es.LocalCluster, name: str, slack: Slack, args: cli.Args) -> Run:
    """One job with one kill; the node is back when this returns."""
    clients = []

    @contextmanager
    def worker_of(rank: int) -> Iterator[runner.Operation]:
        ids = Workload(rows=IDS, batch=BATCH, zipf=0).ids()
        with es.connect(cluster.endpoints, timeout=60) as client:
            model = est.Embedding(table=client.create_table(name, DIM, es.Adagrad(lr=0.1), es.Zeros()))
            job = client.job(name, workers=WORKERS, staleness=slack.gate, lease=30.0)
            with job.worker(rank, steps_in_flight=slack.in_flight) as worker:
                optimizer = est.Optimizer(model, worker)
                with closing(iter(est.pipeline(model, ids, staleness=slack.ahead))) as ready:

                    def step() -> None:
                        rows = model(next(ready))
                        time.sleep(args.step_ms / 1e3)
                        rows.sum().backward()
                        optimizer.step()
                        optimizer.zero_grad()
                        worker.tick()

                    clients.append(client)
                    yield step

    with runner.running(worker_of, WORKERS) as steps:
        wait_until(lambda: len(steps.latencies) >= WARM_UP * WORKERS, "the warm-up")
        first = len(steps.latencies)
        for client in clients:
            client.stats(reset_gap=True)
        runner.idle(args.steps * args.step_ms / 2e3)
        node = mode(leaders(cluster))
        cluster.kill_node(node)
        steps.wait_past(runner.idle(args.steps * args.step_ms / 2e3)[1])
        result = Run(np.array(steps.latencies[first:]) * 1e3, max(client.stats()["longest_gap_us"] for client in clients) / 1e3)
    cluster.start_node(node)
    wait_caught_up(cluster)
    return result


def options(add: cli.Add) -> None:
    words = lambda text: None if text == "any" else int(text)
    add("--staleness", type=words, nargs="+", default=[0, 2, 5, 10, 20, 30, None], metavar="N|any")
    add("--ways", nargs="+", default=["gate", "flight"], choices=["gate", "flight"])
    add("--step-ms", type=float, default=50.0, help="what a step computes")
    add("--steps", type=int, default=100, help="a run lasts as long as this many steps compute")
    add("--repeats", type=int, default=3, help="runs, each with one kill, for each line")
    add("--of-any", type=int, default=20, help="steps in flight and staleness of the pipeline where there is no bound")


def run(args: cli.Args) -> None:
    print("staleness     way  gate  in flight  ahead  pull max ms  p50 ms  p99 ms  longest of each run, ms")
    with local(3, SHARDS) as cluster:
        for staleness in args.staleness:
            for way in args.ways:
                if staleness == 0 and way == "flight":
                    continue  # In step nothing may be ahead of anything.
                slack = Slack(staleness, 0, 0) if way == "gate" else Slack.halved(staleness, args.of_any)
                runs = [one_kill(cluster, f"{way}-{staleness}-{number}", slack, args) for number in range(args.repeats)]
                p50, p99 = np.percentile(np.concatenate([one.iterations for one in runs]), [50, 99])
                longest = " ".join(f"{one.iterations.max():.0f}" for one in runs)
                name, gate = ("any" if of is None else str(of) for of in (staleness, slack.gate))
                print(
                    f"{name:>9}{way:>8}{gate:>6}{slack.in_flight:>11}{slack.ahead:>7}{max(one.gap_ms for one in runs):>13.0f}"
                    f"{p50:>8.0f}{p99:>8.0f}  {longest}",
                )


if __name__ == "__main__":
    cli.main("slack", *sys.argv[1:])
