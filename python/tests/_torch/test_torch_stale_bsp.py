"""`est.pipeline(staleness=1)` in a BSP job: rows lack exactly one step, whatever is slow or fails."""

import itertools
import os
import signal
import subprocess
import sys
import threading
import time

import pytest
import test_leased_ranks as leased
import torch
import torch.distributed as dist
from test_torch_engine import fail_push
from test_torch_pipeline import batches, counter, run
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from torch_models import Net, on_ranks

import evershard as es
import evershard.torch as est
from evershard._torch.compat import preview
from evershard._torch.pull import ahead

ROW = torch.zeros(1, dtype=torch.long)
#: The steps that each step sees. The first learns where the ids are, so the second is not pulled early.
SEEN = [0, 1, *range(1, 9)]


def count(module, worker, loader=(ROW,) * 10, after_step=lambda step: None, **options):
    """Adds 1 to row 0 in each step. Returns what the steps saw of it."""
    optimizer, seen = est.Optimizer(module, worker, **options), []
    for step, ids in enumerate(est.pipeline(module, loader, staleness=1)):
        rows = module(ids)
        (-rows).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        worker.tick()
        seen.append(rows.item())
        after_step(step)
    return seen


@pytest.mark.parametrize("slow", ["_pull", "summed"])
def test_rows_lack_exactly_one_step(small, name, monkeypatch, slow):
    original, calls = getattr(ahead, slow), itertools.count()
    monkeypatch.setattr(ahead, slow, lambda *args: time.sleep(0.1 * (next(calls) % 3 == 0)) or original(*args))

    def work(rank):
        # The workers share a connection, and only one of them looks at it between steps.
        module = counter(small, name)

        def after_step(step):
            if rank == 0 and step % 4 == 3:
                assert module.table.pull([0]).item() == 2 * (step + 1) == 2 * worker.clock

        with small.job(name, 2).worker(rank) as worker:
            worker.barrier()
            return count(module, worker, after_step=after_step)

    assert on_ranks(2, work) == [[2 * steps for steps in SEEN]] * 2
    assert small.table(name).pull([0]).item() == 2 * len(SEEN)


def slow_collate(ids):
    time.sleep(0.1)
    return ids


def test_a_slow_loader_does_not_change_the_rows(small, name, monkeypatch):
    monkeypatch.setattr(preview, "WORKER_WAIT_MAX", 0)
    loader = DataLoader([ROW] * 6, None, num_workers=1, collate_fn=slow_collate, multiprocessing_context="fork")
    with small.job(name, 1).worker(0) as worker:
        assert count(counter(small, name), worker, loader) == SEEN[:6]


def test_a_step_runs_while_the_last_one_waits_and_a_break_does_not_wait(small, name):
    job, module = small.job(name, 2), counter(small, name)
    with job.worker(0) as worker, job.worker(1) as other:
        optimizer = est.Optimizer(module, worker)
        partner = threading.Thread(target=lambda: [other.tick() for _ in range(3)])
        partner.start()
        for step, ids in enumerate(est.pipeline(module, [ROW] * 9, staleness=1)):
            rows = module(ids)
            if step == 4:
                break
            (-rows).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            worker.tick()
        partner.join()
        assert (rows.item(), other.clock) == (3, 3)
        other.tick()
        assert (worker.clock, module.table.pull([0]).item()) == (4, 4)


@pytest.mark.parametrize("failing", [3, 5])
def test_a_failed_step_is_raised_and_nothing_follows_it(small, name, monkeypatch, failing):
    job, module = small.job(name, 1), counter(small, name)
    fail_push(monkeypatch, failing)
    with pytest.raises(MemoryError), job.worker(0) as worker:
        optimizer = est.Optimizer(module, worker)
        for step, ids in enumerate(est.pipeline(module, [ROW] * 6, staleness=1)):
            (-module(ids)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            worker.tick(b"%d" % step)
        pytest.fail("the loop ended")
    with job.worker(0) as worker:
        assert (worker.clock, worker.cursor) == (failing, b"%d" % (failing - 1))
        assert count(module, worker, [ROW] * 3) == [failing + steps for steps in SEEN[:3]]


def test_a_program_that_ends_while_its_step_waits_ends(small, name):
    code = """
import faulthandler, sys, threading, torch, evershard as es, evershard.torch as est
cluster = es.connect(sys.argv[1])
module, job = est.Embedding(table=cluster.table(sys.argv[2])), cluster.job(sys.argv[2], 2)
optimizer = est.Optimizer(module, job.worker(0))
other = job.worker(1)
threading.Thread(target=lambda: [other.tick() for _ in range(2)]).start()
loop = iter(est.pipeline(module, [torch.tensor([0])] * 9, staleness=1))
for step in range(4):
    module(next(loop)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step < 3:
        module.worker.tick()
faulthandler.dump_traceback_later(30, exit=True)
sys.exit(7)
"""
    counter(small, name)
    done = subprocess.run([sys.executable, "-c", code, small.endpoints[0], name], capture_output=True, timeout=240)
    assert (done.returncode, done.stderr) == (7, b"")


def test_workers_keep_their_bits_through_server_kills(binary):
    plain = Net()
    with es.local(3, 2) as cluster:

        def work(label, rank):
            killed = []

            def after_step(model, step):
                if (label, rank) == ("killed", 0) and step in (3, 8):
                    # The step is ending, and the next pull waits for it.
                    if killed:
                        cluster.start_node(killed.pop())
                    killed.append(cluster.routing()["shards"][0]["leader"])
                    cluster.kill_node(killed[0])

            with es.connect(cluster.endpoints, timeout=60) as own, own.job(label, 2, lease=60).worker(rank) as worker:
                return run(own, label, batches(100 * rank), True, after_step, worker, plain, staleness=1)

        expected = on_ranks(2, lambda rank: work("calm", rank))
        assert on_ranks(2, lambda rank: work("killed", rank)) == expected


class Samples:
    """Local state: the steps so far, and the samples of all ranks in them."""

    def __init__(self):
        self.state = {"steps": 0, "samples": 0}

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


def train(cluster, home, mode, fate):
    """A fate is None, or the rank that gets SIGKILL, the step of this run, and the seconds after its tick."""
    for policy in ("continue", "wait") if fate else ():
        with leased.join(cluster, f"plain-{mode}-{policy}", on_dead_worker=policy) as worker:
            module = counter(cluster, worker.job.name)
            est.Optimizer(module)
            assert count(DistributedDataParallel(module), worker, distributed=mode) == SEEN
    model, local, overlapped = leased.counter(cluster, "job"), Samples(), 0
    with leased.join(cluster, "job") as worker:
        optimizer = est.Optimizer(model, worker, distributed=mode)
        clock = est.resume(worker, local, directory=home / f"host-{worker.rank}")
        assert local.state == {"steps": clock, "samples": leased.counts(cluster, "job").sum()}
        dataset = est.PartitionDataset(worker, leased.RANGES, 2, shuffle_seed=1)
        for step, ids in enumerate(est.pipeline(model, dataset, staleness=1)):
            leased.count(model, optimizer, ids)
            dist.all_reduce(samples := torch.tensor(len(ids)))
            local.state = {"steps": local.state["steps"] + 1, "samples": local.state["samples"] + int(samples)}
            worker.tick()
            overlapped += bool(worker._step.queue._ticks_in_flight)
            if fate and fate[:2] == (worker.rank, step):
                threading.Timer(fate[2], os.kill, (os.getpid(), signal.SIGKILL)).start()
            if fate and step == 1 and worker.rank == 0:
                cluster.checkpoint(home.as_uri(), f"rank-{fate[0]}-dies")
        assert overlapped and local.state == {"steps": worker.clock, "samples": leased.SAMPLES}


def test_ranks_count_each_sample_once_through_kills_and_a_restore(binary, tmp_path):
    with es.local(1, 2) as cluster:

        def launch(mode, fate=None):
            codes = leased.launch(tmp_path, 2, train, cluster.endpoints[0], tmp_path, mode, fate)
            assert codes == [0, 0] if fate is None else codes[fate[0]] == -signal.SIGKILL
            return leased.counts(cluster, "job")[: leased.SAMPLES]

        assert 0 < launch("sharded", (1, 4, 0)).sum() < launch(True, (0, 3, 0.01)).sum() < leased.SAMPLES
        cluster.restore(tmp_path.as_uri(), "rank-0-dies")
        assert (launch("sharded") == 1).all()
