"""The demo's model, resumed from a checkpoint in another cluster, ends with the bits of one that never stopped."""

import multiprocessing
import sys
import time

import numpy as np
import torch

import evershard as es
import evershard.torch as est
from evershard.demo import data, model

CHECKPOINT_EVERY, STEPS_AFTER, WORKERS = 20, 20, 2
IDS_MAX = 2048


def work(endpoints, rank, train, steps, every):
    cluster = es.connect(endpoints, timeout=60)
    net = model.Recommender(model.create_tables(cluster, "demo"), "demo")
    with cluster.job("demo", workers=WORKERS, checkpoints=every).worker(rank) as member:
        optimizer = est.Optimizer(net, member)
        for step in range(int(member.cursor or b"0"), steps):
            # For dropout, and for the batch: what a step does depends on nothing but its number.
            torch.manual_seed(step * 2 + rank)
            rows = np.random.default_rng([step, rank]).integers(0, len(train), 64)
            model.train_step(net, train.take(rows), optimizer.step)
            optimizer.zero_grad()
            member.tick(b"%d" % (step + 1))


def start(cluster, train, steps, every=None):
    """Both workers, as processes."""
    process = multiprocessing.get_context("forkserver").Process
    workers = [process(target=work, args=(cluster.endpoints, rank, train, steps, every), daemon=True) for rank in range(WORKERS)]
    for worker in workers:
        worker.start()
    return workers


def finish(workers):
    """Waits for their last step."""
    for worker in workers:
        worker.join(240)
        assert worker.exitcode == 0


def bits(cluster):
    """Every weight of the model."""
    tables = model.create_tables(cluster, "demo")
    found = {name: table.pull(np.arange(IDS_MAX)).tobytes() for name, table in tables.items()}
    dense = model.Recommender(tables, "demo").dense.state_dict()
    return found | {name: values.numpy().tobytes() for name, values in dense.items()}


def test_a_resumed_training_has_the_bits_of_one_that_never_stopped(binary, movielens, tmp_path):
    train, _ = data.load()
    target = f"file://{tmp_path}/checkpoints"
    manifests = tmp_path / "checkpoints" / "manifests"
    with es.local(3, 2, str(tmp_path / "lost")) as cluster:
        workers = start(cluster, train, sys.maxsize, es.CheckpointEvery(target, steps=CHECKPOINT_EVERY))
        until = time.monotonic() + 240
        while not list(manifests.glob("*.json")):
            assert time.monotonic() < until and all(worker.is_alive() for worker in workers), "no checkpoint"
            time.sleep(0.05)
        # Everybody dies, with all that came after it.
        for worker in workers:
            worker.kill()
            worker.join()

    with es.local(1, 3, str(tmp_path / "new")) as cluster:
        cluster.restore(target, max(manifests.glob("*.json")).stem)
        cursors = [int(worker["cursor"]) for worker in cluster.job("demo", workers=WORKERS).describe()["workers"]]
        assert min(cursors) >= CHECKPOINT_EVERY
        steps = max(cursors) + STEPS_AFTER
        finish(start(cluster, train, steps))
        resumed = bits(cluster)

    with es.local(1, 2, str(tmp_path / "whole")) as cluster:
        finish(start(cluster, train, steps))
        assert bits(cluster) == resumed
