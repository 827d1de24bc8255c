"""What DDP ranks report of their pace. Each case is a function that runs in a process for each of two ranks."""

import os
import socket
import sys
import threading
import time

import forks
import pytest
import torch
import torch.distributed as dist
from teams import eventually, terminal
from test_run import IDS, ROWS, RULE, sgd, team  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est
from evershard import ctl, timing
from evershard._torch.compat import private
from evershard._torch.ranks import pace

# ruff: noqa: F811
PLACES = ["loader", "before forward", "before backward", "before step", "after step"]


def main(case, endpoints, namespace, home, *arguments):
    dist.init_process_group("gloo", f"file://{home}/store", rank=int(os.environ["RANK"]), world_size=2)
    globals()[case](es.connect(endpoints, namespace=namespace), home, *arguments)


@pytest.fixture
def start(team, tmp_path):
    def start(case, *arguments):
        environments = [{"GLOO_SOCKET_IFNAME": "lo", "RANK": rank, "WORLD_SIZE": "2"} for rank in "01"]
        command = [__file__, case.__name__, ",".join(team.endpoints), team.namespace, tmp_path, *arguments]
        done = forks.run_together(command, environments, 180)
        assert not any(one.returncode for one in done), "".join(one.stderr for one in done)

    return start


def new_model():
    """DDP broadcasts the buffers at the start of each forward pass, which is one more place to wait."""
    return nn.Sequential(nn.Embedding(ROWS, 3), nn.BatchNorm1d(3), nn.Linear(3, 1))


def loop(run, count, at):
    for ids in run.batches(at("loader") or IDS for _ in range(count)):
        at("before forward")
        loss = run.model(ids).pow(2).mean()
        at("before backward")
        loss.backward()
        at("before step")
        run.optimizer.step(), run.optimizer.zero_grad()
        at("after step")


def delays_in_each_place(cluster, home, mode):
    """Time is simulated: a delay takes a second, and every collective waits 1,000."""
    collectives, delays, busy = private.collective_counter(dist.group.WORLD), [], {}
    pace.perf_counter = lambda: len(delays) + 1000 * collectives()
    options = {"plain": {}, "sharded": {"distributed": "sharded", "overlap": True}}[mode]
    with est.Run(cluster, "run", new_model(), RULE, local=sgd, directory=home, **options) as run:
        for place in PLACES:
            loop(run, 12, lambda here, place=place: delays.extend([here] * run.rank * (here == place)))
            busy[place] = pace.of(run.optimizer.worker).busy_seconds
        assert busy == dict.fromkeys(PLACES, run.rank), busy
        # Rank 0 validates after every third step.
        loop(run, 15, lambda here: delays.extend([here] * (here == "after step" and not (run.rank or run.step % 3))))
        assert pace.of(run.optimizer.worker).busy_seconds == 0
    assert "evershard-pace" not in [thread.name for thread in threading.enumerate()]


@pytest.mark.parametrize("mode", ["plain", "sharded"])
def test_busy_time_has_each_regular_delay_and_no_wait(start, mode):
    start(delays_in_each_place, mode)


def hangs_in_each_place(cluster, home, mode):
    """The hung rank continues once the other one's progress is ahead of its own."""
    store, stopped, pending = private.default_store(), threading.Event(), []

    def publish():
        while not stopped.wait(0.02):
            store.set(f"progress/{run.rank}", str(measured.progress()))

    def at(here):
        if here in pending:
            pending.clear()
            eventually(lambda: int(store.get(f"progress/{1 - run.rank}")) > measured.progress() > 0)

    options = {"plain": {}, "sharded": {"distributed": "sharded", "overlap": True}}[mode]
    with est.Run(cluster, "run", new_model(), RULE, local=sgd, directory=home, **options) as run:
        loop(run, 2, at)
        measured, thread = pace.of(run.optimizer.worker), threading.Thread(target=publish, daemon=True)
        thread.start()
        for hung in (0, 1):
            for place in [*PLACES, "before a barrier", "end of the data"]:
                pending[:] = [place] * (run.rank == hung)
                loop(run, 1, at)
                at("before a barrier"), dist.barrier()
                list(run.batches(IDS for _ in [0] if at("end of the data")))
                assert not pending
        stopped.set(), thread.join()


@pytest.mark.parametrize("mode", ["plain", "sharded"])
def test_a_hung_rank_has_the_lowest_progress(start, mode):
    start(hangs_in_each_place, mode)


def test_a_rank_that_waits_for_the_servers_has_unknown_progress():
    measured = pace.Pace(lambda: 7, torch.device("cpu"))
    with timing.Span("pull"):
        assert measured.progress() == 0
    assert measured.progress() > 0


def the_second_is_slow_for_a_while(cluster, home):
    rank, model = dist.get_rank(), new_model()

    def train_until(seconds, check):
        deadline = time.monotonic() + 80
        while time.monotonic() < deadline:
            for _ in range(4):
                loss = ddp(IDS).pow(2).mean()
                time.sleep(seconds)
                loss.backward()
                optimizer.step(), optimizer.zero_grad(), worker.tick()
            passed = torch.tensor(int(not rank and check()))
            dist.all_reduce(passed)
            if passed:
                return
        pytest.fail(f"{shown()} {findings()}")

    def shown():
        return [(one["delay"], one["waits_for"]) for one in ctl.run(cluster, "job", "show", "ml")["workers"]]

    def findings():
        return terminal(cluster, "health")

    with cluster.job("ml", 2, staleness=0, lease=5).worker(rank) as worker:
        ddp = nn.parallel.DistributedDataParallel(est.convert(model, cluster, RULE))
        optimizer = est.Optimizer(ddp, local=sgd(model.parameters()))
        optimizer.worker = worker
        est.resume(worker, ddp, optimizer, directory=home)
        pids = [0, 0]
        dist.all_gather_object(pids, os.getpid())
        named = f"worker 1 (process {pids[1]} on {socket.gethostname()})"
        train_until(0.25 * rank, lambda: shown() == [(None, [1]), ("slow", [])] and named in findings())
        train_until(0.02, lambda: [delay for delay, _ in shown()] == [None, None] and named not in findings())


def test_the_tools_name_a_slow_rank_until_it_recovers(start):
    start(the_second_is_slow_for_a_while)


def the_second_hangs(cluster, home):
    with est.Run(cluster, "run", new_model(), RULE, local=sgd, directory=home, step_timeout=40) as run:
        loop(run, 99, lambda here: time.sleep(120 * (run.rank == 1 and run.step == 9 and here == "before backward")))


def test_step_timeout_names_the_hung_rank(team, tmp_path):
    environments = [{"GLOO_SOCKET_IFNAME": "lo", "RANK": rank, "WORLD_SIZE": "2"} for rank in "01"]
    command = [__file__, the_second_hangs.__name__, ",".join(team.endpoints), team.namespace, tmp_path]
    first, _ = forks.run_together(command, environments, 180)
    assert f"step_timeout=40 s, and the job waits for rank 1 on host {socket.gethostname()}:" in first.stderr


if __name__ == "__main__":
    main(*sys.argv[1:])
