"""Streams with `est.pipeline`, DDP and `est.resume`. Event i adds 1 to row i."""

import contextlib
import datetime
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
import torch.distributed as dist
from test_leased_ranks import EPOCHS, SAMPLES, Counted, count, counter, counts, join, launch, train_normalized
from test_streams import SYNC_SECONDS, Log, Stop, Stoppable, frequent_syncs, is_trained, until, write  # noqa: F401
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch_models import learn

import evershard as es
import evershard.torch as est
from evershard._data.stream import watch

EVENTS = EPOCHS * SAMPLES


@pytest.mark.parametrize(("staleness", "reader"), [(0, "exact"), (0, "stale"), (None, "stale"), (1, "stale")])
def test_what_was_read_ahead_is_trained_without_a_later_event(small, name, staleness, reader):
    table = small.create_table(name, 1, es.SGD(lr=1.0), es.Zeros())
    job, log = small.job(name, 1, staleness), Log(a=range(0, 50), b=range(50, 101))
    source, pool = Stoppable(log), ThreadPoolExecutor(2)

    def train(worker):
        batches = es.Stream(source, 4, 0.01, collate=torch.tensor).batches(worker)
        module = est.Embedding(table=table)
        module.worker = worker
        with worker, contextlib.suppress(Stop):
            for ids in est.pipeline(module, batches, staleness=int(reader == "stale")):
                learn(module, -module(ids).sum())
                worker.tick()

    def pulled(total):
        return table.pull(np.arange(total))[:, 0].tolist()

    futures = [pool.submit(train, job.worker(0, steps_in_flight=2))]
    try:
        until(lambda: min(pulled(101)) and is_trained(job, 2), *futures)
        # A second worker takes over a partition while the first reads ahead.
        log.partitions["a"] += range(101, 300)
        log.partitions["b"] += range(300, 502)
        futures.append(pool.submit(train, job.worker(1, steps_in_flight=2)))
        until(lambda: {one["rank"] for one in job.describe()["stream"]} == {0, 1}, *futures)
        log.partitions["a"] += [502]
        log.partitions["b"] += [503]
        until(lambda: min(pulled(504)) and is_trained(job, 2), *futures)
    finally:
        source.is_stopped = True
        for future in futures:
            future.result(60)
    assert pulled(504) == [1] * 504


def one_rank_has_events(cluster, directory):
    """The other rank derives its empty batch from an event that it never read. Both raise for the bad one."""
    for at, (mode, staleness) in enumerate([(True, 0), ("sharded", 1)]):
        model, sizes = counter(cluster, name := f"one{at}"), []
        stream = es.Stream(es.Files(directory, int, pattern="bad"), 4, 0.01, collate=torch.tensor)
        with join(cluster, name) as worker:
            optimizer = est.Optimizer(model, worker, distributed=mode)
            with pytest.raises(es.StreamError, match="partition bad, offset 20"):
                for ids in est.pipeline(model, stream.batches(worker), staleness=staleness):
                    assert ids.dtype == torch.int64
                    sizes.append(len(ids))
                    count(model, optimizer, ids)
                    worker.tick()
            assert sizes in ([4, 4, 2], [0, 0, 0]) and worker.clock == 3
        assert counts(cluster, name)[:11].tolist() == [1] * 10 + [0]


def quiet_for_longer_than_the_timeout(cluster):
    """The step that only records an offset has no batch on any rank."""
    group = dist.new_group(timeout=datetime.timedelta(seconds=1.5))
    model, log = DistributedDataParallel(nn.Linear(1, 1), process_group=group), Log(a=[0])
    with join(cluster, "quiet") as worker:
        batches = es.Stream(Skipping(log), 4, 0.01).batches(worker)
        for clock in (0, 2):
            model(torch.ones(len(next(batches)), 1)).sum().backward()
            assert worker.clock == clock
            worker.tick()
            if not clock:
                log.partitions["a"].append(None)
                threading.Timer(2, log.partitions["a"].append, [1]).start()


class Skipping(Stoppable):
    def open(self):
        reader = self.source.open()
        read = reader.read

        def without_none(count):
            events, offsets = read(count)
            return [event for event in events if event is not None], offsets

        reader.read = without_none
        return reader


def min_batch_size(cluster, directory):
    """Each rank is left with one event, which waits for more. One rank gets them before the other."""
    for at, (mode, micro_batches) in enumerate([(True, None), ("sharded", 2)]):
        log = Log(a=range(0, 5), b=range(5, 14))
        later = [(0.1, log.partitions["a"].extend, [[14, 15]]), (0.3, log.partitions["b"].extend, [[16, 17]])]

        def is_done(seen, later=later):
            while later and sum(map(len, seen)) >= 12:
                threading.Timer(*later.pop()).start()
            return all(any(event in ids for ids in seen) for event in range(14))

        stream = es.Stream(log, 4, 0.01, collate=torch.tensor, micro_batches=micro_batches, min_batch_size=2)
        seen = train_normalized(cluster, f"least{at}", stream, directory, is_done, distributed=mode)
        assert 1 not in map(len, seen) and [] in seen


def cases(cluster, directory):
    watch.SYNC_SECONDS = SYNC_SECONDS
    one_rank_has_events(cluster, directory)
    min_batch_size(cluster, directory)
    quiet_for_longer_than_the_timeout(cluster)


def test_ranks_step_together(small, tmp_path):
    write(tmp_path / "bad", [*range(10), "bad"])
    assert launch(tmp_path, 2, cases, small.endpoints[0], tmp_path) == [0, 0]


def work(cluster, directory, mode, fate):
    """A fate is None, or the rank, the clock and the delay after the start of tick() at which it gets SIGKILL."""
    watch.SYNC_SECONDS = SYNC_SECONDS
    model = est.convert(Counted(), cluster, es.SGD(lr=1.0), name="online", if_exists="resume")
    model = DistributedDataParallel(model)
    stream = es.Stream(es.Files(directory / "events", int), 4, 0.01, collate=torch.tensor)
    with join(cluster, "online") as worker:
        local = torch.optim.Adam(model.module.head.parameters(), 0.05)
        optimizer = est.Optimizer(model, worker, local=local, distributed=mode)
        est.resume(worker, model, optimizer, directory=directory)
        for ids in stream.batches(worker):
            (dist.get_world_size() * model(ids, worker.clock)).backward()
            optimizer.step()
            optimizer.zero_grad()
            if fate and fate[:2] == (worker.rank, worker.clock):
                threading.Timer(fate[2], os.kill, (os.getpid(), signal.SIGKILL)).start()
                if fate[2]:
                    worker.tick()
                time.sleep(60)
            worker.tick()
            is_done = torch.tensor(int(is_trained(worker.job, 3)))
            dist.all_reduce(is_done)
            if is_done:
                break
    torch.save(model.module.head.state_dict(), directory / f"head-{worker.rank}.pt")


def test_resume_keeps_the_local_layers_in_step_with_a_stream(small, tmp_path):
    (tmp_path / "events").mkdir()
    for at in range(3):
        write(tmp_path / "events" / str(at), range(at, EVENTS, 3))
    for mode, fate in [(True, (1, 3, 0)), ("sharded", (0, 9, 0.002)), (True, None)]:
        codes = launch(tmp_path, 2, work, small.endpoints[0], tmp_path, mode, fate)
        assert codes == [0, 0] if fate is None else codes[fate[0]] == -signal.SIGKILL
    counted, steps = torch.from_numpy(small.table("online.rows").pull(np.arange(EVENTS))).T
    assert (counted == 1).all()
    plain = Counted()
    optimizer = torch.optim.Adam(plain.head.parameters(), 0.05)
    for step in steps.unique().int().tolist():
        plain((steps == step).nonzero()[:, 0], step).backward()
        optimizer.step()
        optimizer.zero_grad()
    for rank in range(2):
        torch.testing.assert_close(torch.load(tmp_path / f"head-{rank}.pt"), plain.head.state_dict())
