"""Jobs that are resized, rejoined late, or followed by another job."""

import contextlib
import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import evershard as es


def crash(worker):
    """Stops renewing the lease without leaving."""
    with contextlib.suppress(InterruptedError), worker:
        raise InterruptedError


def test_a_resize_is_refused_while_a_worker_lives_and_waits_for_a_dead_one(small, name):
    worker = small.job(name, 2, None, lease=2.0).worker(0)
    with es.connect(small.endpoints, timeout=2) as other, pytest.raises(es.Conflict, match="worker 0 is live"):
        other.job(name, 1, None, lease=2.0).worker(0)
    worker.tick(b"kept")
    crash(worker)
    with small.job(name, 1, None, lease=2.0).worker(0) as worker:
        assert (worker.clock, worker.cursor) == (1, b"kept")
        assert [one["state"] for one in worker.job.describe()["workers"]] == ["live", "done"]


def test_a_replacement_that_missed_barriers_does_not_hang_the_job(small, name):
    def steps(worker):
        for _ in range(3):
            worker.barrier()
            worker.tick()
        return worker.clock

    job = small.job(name, 2, on_dead_worker="continue", lease=2.0)
    survivor = job.worker(0)
    crash(job.worker(1))
    steps(survivor)
    with ThreadPoolExecutor() as pool:
        try:
            assert list(pool.map(steps, [survivor, job.worker(1)], timeout=15)) == [6, 6]
        finally:
            small.remove_job(name)


@pytest.mark.parametrize(
    ("staleness", "restore"),
    list(itertools.product([0, 1], [None, {}, {"tables": ["daily"]}])),
)
def test_steps_to_live_continues_in_a_second_job(binary, tmp_path, staleness, restore):
    def train(job, steps, row):
        with cluster.job(job, 1, staleness).worker(0) as worker:
            for _ in range(steps):
                worker.push(cluster.table("daily"), [row], np.ones((1, 1)))
                worker.tick()

    def rows():
        return sorted(cluster.table("daily").export()[0].tolist())

    with es.local(1, 1, server_args=["--eviction-interval-ms", "100"]) as cluster:
        cluster.create_table("daily", 1, es.SGD(), eviction=es.Eviction(steps_to_live=10))
        train("first", 30, row=0)
        train("first", 8, row=1)
        if restore is not None:
            cluster.checkpoint(tmp_path.as_uri(), "first")
            cluster.restore(tmp_path.as_uri(), "first", **restore)
        train("second", 1, row=2)
        train("second", 6, row=3)
        until = time.monotonic() + 10
        while len(rows()) == 4 and time.monotonic() < until:
            time.sleep(0.05)
        assert rows() == [1, 2, 3]
