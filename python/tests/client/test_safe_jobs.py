"""By default, a job neither steps without one of its ranks, nor takes writes from a replaced one."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from teams import eventually

import evershard as es
from evershard import ctl


def policy(cluster, name):
    return ctl.run(cluster, "job", "show", name)["dead_worker"]


def step(worker, table):
    worker.push(table, [0], [[1.0]])
    worker.tick()


def states(job):
    return [worker["state"] for worker in job.describe()["workers"]]


def test_a_synchronous_job_waits_for_a_dead_worker(small, name):
    table = small.create_table(name, 1, es.SGD(lr=1.0))
    job = small.job(name, 2, lease=1)
    with pytest.raises(KeyError), job.worker(1):
        raise KeyError
    with job.worker(0) as survivor, ThreadPoolExecutor() as pool:
        eventually(lambda: states(job) == ["live", "dead"])
        stepping = pool.submit(step, survivor, table)
        eventually(lambda: stepping.done() or job.describe()["workers"][0]["waits_for"] == [1])
        assert not stepping.done()
        with job.worker(1) as replacement:
            step(replacement, table)
        stepping.result(60)
        assert survivor.clock == 1
    assert table.pull([0]) == -2


@pytest.mark.parametrize("staleness", [2, None])
def test_other_jobs_continue(small, name, staleness):
    small.job(name, 1, staleness).worker(0).leave()
    assert policy(small, name) == "continue"


@pytest.mark.parametrize("stored", ["continue", "abort"])
def test_an_existing_job_keeps_its_policy_through_a_resize(small, name, stored):
    small.job(name, 1, on_dead_worker=stored).worker(0).leave()
    for workers in (1, 2):
        small.job(name, workers).worker(0).leave()
        assert policy(small, name) == stored
    with pytest.raises(es.Conflict):
        small.job(name, 2, on_dead_worker="wait").worker(0)


WRITES = {
    "assign": lambda table: table.assign([0], [[9.0]]),
    "add": lambda table: table.add([0], [[9.0]]),
    "push": lambda table: table.push([0], [[9.0]]),
    "push_async": lambda table: table.push_async([0], [[9.0]]).wait(),
    "push_pull": lambda table: table.push_pull([0], [[9.0]]),
    "remove": lambda table: table.remove([0]),
    "clear": lambda table: table.clear(),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_replaced_worker_cannot_write_until_it_joins_again(small, name, write):
    with es.connect(small.endpoints) as old, es.connect(small.endpoints) as new:
        table = old.create_table(name, 1, es.SGD(lr=1.0))
        replaced = old.job(name, 1).worker(0)
        table.assign([0], [[1.0]])
        new.job(name, 1).worker(0)
        # The first write finds that its session has ended, and the second gets no new one.
        for error in (es.SessionExpired, es.Fenced):
            with pytest.raises(error):
                WRITES[write](table)
        with pytest.raises(es.Fenced):
            replaced.tick()
        assert table.pull([0]) == 1
        with old.job(name, 1).worker(0):
            table.add([0], [[1.0]])
        table.add([0], [[1.0]])
        assert table.pull([0]) == 3


@pytest.mark.parametrize("has_left", [True, False], ids=["restart", "next-epoch"])
def test_ranks_that_return_sum_their_steps_again(small, name, has_left):
    table = small.create_table(name, 1, es.SGD(lr=1.0))
    job = small.job(name, 2)
    job.worker(0).leave()
    late = job.worker(1)
    if has_left:
        late.leave()
    with job.worker(0) as early, ThreadPoolExecutor() as pool:
        if not has_left:
            late.leave()
        stepping = pool.submit(step, early, table)
        eventually(lambda: stepping.done() or job.describe()["workers"][0]["waits_for"] == [1])
        assert not stepping.done()
        with job.worker(1) as late:
            step(late, table)
        stepping.result(60)
        assert (early.clock, table.pull([0])) == (1, -2)
        # Rank 1 has returned and finished its part.
        step(early, table)
