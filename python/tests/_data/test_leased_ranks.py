"""Leased data under DDP. Training adds 1 to each sample's row of a counter, which shows how often it counted."""

import copy
import datetime
import itertools
import multiprocessing
import multiprocessing.connection
import os
import random
import signal
import threading
import uuid
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from test_partitions import one_ahead
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from torch_models import ADAGRAD, adagrad, assert_same

import evershard as es
import evershard.torch as est
from evershard._data.open_step import open_step_of
from evershard._torch.ranks import skipped_passes

BOUNDS = [0, 0, 30, 31, 31, 50, 58, 75, 91, 91]
RANGES = list(map(range, BOUNDS, BOUNDS[1:]))
SAMPLES, BATCH, EPOCHS = BOUNDS[-1], 4, 2
MODES = [True, "sharded"]


def launch(directory, count, function, *arguments):
    """Runs the ranks and returns their exit codes. Like torchrun, it kills them all when one fails."""
    context, store = multiprocessing.get_context("forkserver"), directory / uuid.uuid4().hex
    ranks = [context.Process(target=run_rank, args=(store, at, count, function, arguments)) for at in range(count)]
    try:
        for rank in ranks:
            rank.start()
        while (live := [rank.sentinel for rank in ranks if rank.is_alive()]) and not any(r.exitcode for r in ranks):
            assert multiprocessing.connection.wait(live, 180)
    finally:
        for rank in ranks:
            rank.kill()
            rank.join()
    return [rank.exitcode for rank in ranks]


def run_rank(store, rank, count, function, arguments):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    timeout = datetime.timedelta(seconds=60)
    dist.init_process_group("gloo", store.as_uri(), timeout, count, rank)
    function(es.connect(arguments[0]), *arguments[1:])
    dist.barrier()


def join(cluster, name, **options):
    job = cluster.job(name, dist.get_world_size(), **{"on_dead_worker": "wait", "lease": 2.0, **options})
    return job.worker(dist.get_rank())


def counter(cluster, name):
    plain = nn.Embedding.from_pretrained(torch.zeros(EPOCHS * SAMPLES, 1), freeze=False)
    model = est.convert(nn.Sequential(plain), cluster, es.SGD(lr=1.0), name=name, if_exists="resume")
    return DistributedDataParallel(model)


def count(model, optimizer, ids):
    (-dist.get_world_size() * model(ids).sum()).backward()
    optimizer.step()
    optimizer.zero_grad()


def counts(cluster, name):
    return cluster.table(f"{name}.0").pull(np.arange(EPOCHS * SAMPLES))[:, 0]


class Scaled(nn.Module):
    """For an empty batch its loss is NaN, and so are the plain gradients of `scale` and of row 0."""

    def __init__(self):
        super().__init__()
        self.item = nn.Embedding(SAMPLES, 4)
        self.head = nn.Linear(4, 1)
        self.scale = nn.Parameter(torch.tensor(0.5))

    def forward(self, batch):
        loss = (self.head(self.item(batch["id"]))[:, 0] - batch["label"]).square().mean()
        return loss * self.scale.exp() * self.item(torch.tensor([0])).square().sum()


def read(ids):
    return ({"id": at, "label": np.float32(at % 2)} for at in ids)


def compare(cluster, name, mode, partitions=RANGES, processes=0, aggregate=None, **options):
    """Trains a plain model on the samples of all ranks too. Returns the number of samples by step and rank."""
    torch.manual_seed(0)
    plain, ranks, sizes = Scaled(), dist.get_world_size(), []
    model = DistributedDataParallel(est.convert(copy.deepcopy(plain), cluster, ADAGRAD, name=name))
    with join(cluster, name, aggregate=aggregate) as worker:
        optimizer, reference = est.Optimizer(model, worker, local=adagrad(model), distributed=mode), adagrad(plain)
        dataset = est.PartitionDataset(worker, partitions, BATCH, read, shuffle_seed=1, **options)
        loader = DataLoader(dataset, None, num_workers=processes, multiprocessing_context="fork" if processes else None)
        for epoch in range(EPOCHS):
            dataset.set_epoch(epoch)
            seen = []
            for step in one_ahead(loader) if "lookahead" in options else loader:
                batches, everyone = step if "micro_batches" in options else [step], [None] * ranks
                for batch in batches:
                    model(batch).backward()
                dist.all_gather_object(everyone, batches)
                for batch in itertools.chain(*everyone):
                    seen += batch["id"].tolist()
                    if len(batch["id"]):
                        (plain(batch) / ranks).backward()
                for one in (optimizer, reference):
                    one.step()
                    one.zero_grad()
                worker.tick()
                sizes.append([sum(len(batch["id"]) for batch in theirs) for theirs in everyone])
            assert sorted(seen) == list(itertools.chain(*partitions))
        assert worker.clock == len(sizes)
        assert_same(model.module, plain)
    return np.array(sizes)


def training(cluster):
    for at, mode in enumerate(MODES):
        # One rank never sees a sample.
        assert np.sort(compare(cluster, f"one{at}", mode, [range(6)])).tolist() == [[0, 4], [0, 2]] * EPOCHS
        compare(cluster, f"micro{at}", mode, micro_batches=3, aggregate="mean")
    compare(cluster, "processes", MODES[-1], processes=2, micro_batches=2)
    assert compare(cluster, "ahead", True, RANGES[1:-1], lookahead=1).sum(1).all()


def interruptions(cluster):
    for at, mode in enumerate(MODES):
        model = counter(cluster, name := f"break{at}")
        with join(cluster, name) as worker:
            optimizer = est.Optimizer(model, worker, distributed=mode)
            data = es.Partitions(RANGES, BATCH, collate=torch.tensor)
            for ids in data.batches(worker):
                count(model, optimizer, ids)
                break
            with pytest.raises(RuntimeError, match="still open"):
                next(data.batches(worker))
            with pytest.raises(RuntimeError, match="before leaving"):
                open_step_of(worker._step).check_leave()
            worker.tick()  # Counts the batch, also on a rank that did not push.
            next(data.batches(worker))
            worker.tick()  # Does not count the dropped batch.
            for ids in data.batches(worker):
                count(model, optimizer, ids)
                worker.tick()
            assert not list(es.Partitions([range(0)], 1).batches(worker, 1))
        assert counts(cluster, name).tolist() == [1] * SAMPLES + [0] * SAMPLES


def overflow(cluster):
    """All ranks skip the step in which one has an overflow, also if its step is padded."""
    for at, mode in enumerate(MODES):
        model = counter(cluster, name := f"overflow{at}")
        with join(cluster, name) as worker:
            optimizer, scaler = est.Optimizer(model, worker, distributed=mode), torch.amp.GradScaler("cpu", 4.0)
            for batches in est.PartitionDataset(worker, [range(12)], BATCH, micro_batches=2):
                for ids in batches:
                    rows = model(ids).clone()
                    rows.register_hook(lambda grad, ids=ids: grad * torch.inf if 8 in ids else grad)
                    scaler.scale(-2 * rows.sum()).backward()
                scaler.step(optimizer)
                scaler.update()
                worker.tick()
                optimizer.zero_grad()
        assert counts(cluster, name)[:12].tolist() == [1] * 8 + [0] * 4 and scaler.get_scale() == 2


def dense_parameters(cluster):
    model = est.convert(Scaled(), cluster, ADAGRAD, name="dense")
    layers = est.DenseParameters(model, cluster, "dense", optimizer=ADAGRAD)
    with join(cluster, "dense") as worker:
        optimizer = est.Optimizer(model, worker)
        for batch in est.PartitionDataset(worker, [range(9)], BATCH, read):
            layers.pull()
            model(batch).backward()
            optimizer.step()
            optimizer.zero_grad()
            worker.tick()
        assert worker.clock == 3
    assert all(weight.isfinite().all() for weight in est.materialize(model).parameters())


def late_join(cluster):
    """One rank joins at a step that the servers then complete with its predecessor's gradients."""
    model, data = counter(cluster, "late"), es.Partitions(RANGES, BATCH, collate=torch.tensor)
    with join(cluster, "late") as worker:
        optimizer, handle = est.Optimizer(model, worker), worker._step.queue.handle
        count(model, optimizer, next(data.batches(worker)))
        worker.tick()
        ticks = []

        class Behind:
            clock, cursor = 0, b""

            def tick(self, *arguments):
                ticks.append(arguments)
                worker._step.queue.handle = handle

        optimizer.last_job_step = None
        if worker.rank == 1:
            worker._step.queue.handle = Behind()
        next(data.batches(worker))
        assert ticks == [(b"", [])] * worker.rank


def local_layers(cluster):
    table = cluster.create_table("raw", 1, es.SGD(lr=1.0), es.Zeros())
    model = DistributedDataParallel(nn.Linear(1, 1))
    with join(cluster, "raw", on_dead_worker="continue") as worker:
        for ids in es.Partitions([range(9)], BATCH).batches(worker):
            model(torch.ones(len(ids), 1)).mean().backward()
            worker.push(table, np.array(ids, np.int64), -np.ones((len(ids), 1)))
            worker.tick()
    assert table.pull(np.arange(9)).tolist() == [[1]] * 9


def independent_workers(cluster):
    model = counter(cluster, "apart").module
    with join(cluster, "apart") as worker:
        optimizer = est.Optimizer(model, worker, distributed=False)
        for ids in est.PartitionDataset(worker, [range(9)], BATCH):
            assert len(ids)
            count(model, optimizer, ids)
            worker.tick()


def steps_without_backward(cluster):
    """All ranks stop training after two steps, when one of them has only empty batches."""
    model = counter(cluster, "evaluated")
    sizes = []
    with join(cluster, "evaluated") as worker:
        optimizer = est.Optimizer(model, worker)
        for ids in est.PartitionDataset(worker, [range(BATCH), range(BATCH, 5 * BATCH)], BATCH):
            sizes.append(len(ids))
            if worker.clock < 2:
                count(model, optimizer, ids)
            elif worker.clock == 2:
                model(ids)
            worker.tick()
    assert sizes in ([BATCH] * 4, [BATCH, 0, 0, 0])
    assert counts(cluster, "evaluated").sum() == 3 * BATCH


def refusals(cluster):
    model = counter(cluster, "refused")
    for at, (error, match, options, epoch) in enumerate(
        [
            (es.InvalidArgument, "on_dead_worker='wait'", {"on_dead_worker": "continue"}, 0),
            (es.InvalidArgument, "staleness=0", {"staleness": 1}, 0),
            (RuntimeError, "ranks differ", {}, dist.get_rank()),
        ]
    ):
        with join(cluster, f"refused{at}", **options) as worker, pytest.raises(error, match=match):
            est.Optimizer(model, worker)
            next(es.Partitions(RANGES, BATCH).batches(worker, epoch))
    with join(cluster, "skipped") as worker:
        optimizer = est.Optimizer(model, worker)
        # The other rank waits in the forward pass that rebuilds DDP's buckets, and then in backward passes.
        for ids in est.PartitionDataset(worker, [range(BATCH), range(4 * BATCH)], BATCH):
            loss = model(ids).sum() if worker.clock == 3 else None
            if not len(ids):
                is_refused = pytest.raises(RuntimeError, match="skipped its empty batch")
                with mock.patch.object(skipped_passes, "WAIT_SECONDS", 3600), is_refused:
                    worker.tick()
            (model(ids).sum() if loss is None else loss).backward()
            optimizer.step()
            optimizer.zero_grad()
            worker.tick()
    model = model.module
    with join(cluster, "optimizer") as worker:
        batches = es.Partitions(RANGES, BATCH).batches(worker)
        next(batches)
        est.Optimizer(model, worker)
        with pytest.raises(RuntimeError, match="create it first"):
            worker.tick()


class Normalized(nn.Module):
    """Training adds 1 to each sample's row. BatchNorm raises on a batch of one sample."""

    def __init__(self):
        super().__init__()
        self.rows = nn.Embedding.from_pretrained(torch.zeros(SAMPLES, 1), freeze=False)
        self.norm = nn.BatchNorm1d(1)

    def forward(self, ids):
        return self.norm(ids[:, None].float()).sin().mean() - dist.get_world_size() * self.rows(ids).sum()


def train_normalized(cluster, name, data, directory, is_done=lambda seen: False, **options):
    """Trains with `est.Run`. Returns the batches of all ranks, after checking that the table counts just their ids."""
    seen, options = [], {"local": torch.optim.Adam, "directory": directory, **options}
    with est.Run(cluster, name, Normalized(), es.SGD(lr=1.0), harmless=["seen"], **options) as run:
        for step in run.batches(data):
            batches, everyone = step if isinstance(step, list) else [step], [None] * run.world_size
            for ids in batches:
                run.model(ids).backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
            dist.all_gather_object(everyone, [ids.tolist() for ids in batches])
            seen += itertools.chain(*everyone)
            if is_done(seen):
                break
    state = run.materialize().state_dict()
    assert all(one.isfinite().all() for one in state.values())
    assert state["rows.weight"][:, 0].tolist() == [sum(at in ids for ids in seen) for at in range(SAMPLES)]
    assert state["rows.weight"].max() <= 1
    return seen


def drop_last(cluster, directory):
    """One rank drops its last samples while the other trains, or both do, or no batch is complete."""
    fives = [range(at, at + 5) for at in range(0, 25, 5)]
    for at, (partitions, mode, processes, micro_batches) in enumerate(
        [
            ([range(1), range(1, 14)], True, 0, None),
            (fives[:2], "sharded", 0, None),
            ([range(1), range(1, 3)], True, 0, None),
            (fives, True, 0, 2),
            (fives, "sharded", 2, None),
        ]
    ):
        dataset = est.PartitionDataset(None, partitions, BATCH, micro_batches=micro_batches, drop_last=True)
        loader = DataLoader(dataset, None, num_workers=processes, multiprocessing_context="fork" if processes else None)
        sizes = list(map(len, train_normalized(cluster, f"drop{at}", loader, directory, distributed=mode)))
        assert set(sizes) <= {0, BATCH}
        assert sum(map(len, partitions)) - sum(sizes) <= 2 * (processes or 1) * (BATCH - 1)


def cases(cluster, directory):
    drop_last(cluster, directory)
    for case in (training, interruptions, dense_parameters, late_join, local_layers, independent_workers, refusals):
        case(cluster)
    steps_without_backward(cluster)
    overflow(cluster)


def test_ranks_step_together(binary, tmp_path):
    with es.local(1, 1, durability="memory") as cluster:
        assert launch(tmp_path, 2, cases, cluster.endpoints[0], tmp_path) == [0, 0]


def work(cluster, mode, processes, fate):
    """A fate is None, or the rank, the step of this run and the moment at which it gets SIGKILL."""

    def die():
        os.kill(os.getpid(), signal.SIGKILL)

    model, steps = counter(cluster, "job"), itertools.count()
    with join(cluster, "job") as worker:
        optimizer = est.Optimizer(model, worker, distributed=mode)
        dataset = est.PartitionDataset(worker, RANGES, BATCH, shuffle_seed=1)
        loader = DataLoader(dataset, None, num_workers=processes, multiprocessing_context="fork" if processes else None)
        for epoch in range(EPOCHS):
            dataset.set_epoch(epoch)
            for ids in loader:
                moment = fate[2] if fate and fate[:2] == (worker.rank, next(steps)) else None
                count(model, optimizer, ids + epoch * SAMPLES)
                if moment is not None:
                    threading.Timer(moment, die).start() if moment else die()
                    worker.tick()
                    die()
                worker.tick()


def test_each_sample_counts_once_through_kills_resizes_and_a_restore(binary, tmp_path):
    generator = random.Random(0)
    with es.local(1, 2) as cluster:

        def run(ranks, mode, processes, moment=None):
            fate = None if moment is None else (generator.randrange(ranks), generator.randrange(1, 3), moment)
            codes = launch(tmp_path, ranks, work, cluster.endpoints[0], mode, processes, fate)
            assert codes == [0] * ranks if fate is None else codes[fate[0]] == -signal.SIGKILL

        run(2, True, 2, 0)
        run(2, MODES[-1], 0, 0.002)
        run(3, MODES[-1], 1, 0)
        cluster.checkpoint(tmp_path.as_uri(), "middle")
        saved = counts(cluster, "job")
        assert 0 < saved.sum() < SAMPLES
        run(3, True, 0)
        assert (counts(cluster, "job") == 1).all()
        cluster.restore(tmp_path.as_uri(), "middle")
        assert (counts(cluster, "job") == saved).all()
        run(2, MODES[-1], 2)
        assert (counts(cluster, "job") == 1).all()


class Counted(nn.Module):
    """Training adds 1 and the step's number to each sample's row, and fits the local layer."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.rows = nn.Embedding.from_pretrained(torch.zeros(EPOCHS * SAMPLES, 2), freeze=False)
        self.head = nn.Linear(2, 1)

    def forward(self, ids, step):
        error = self.head(torch.stack([ids.sin(), ids.cos()], 1))[:, 0] - ids % 3
        return error.square().sum() - (self.rows(ids) * torch.tensor([1, step])).sum()


def work_with_local_state(cluster, directory, mode, processes, fate):
    """A fate is None, or the rank, the clock and the delay after the start of tick() at which it gets SIGKILL."""
    model = DistributedDataParallel(est.convert(Counted(), cluster, es.SGD(lr=1.0), name="kept", if_exists="resume"))
    with join(cluster, "kept") as worker:
        local = torch.optim.Adam(model.module.head.parameters(), 0.05)
        optimizer = est.Optimizer(model, worker, local=local, distributed=mode)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(local, 0.95)
        est.resume(worker, model, optimizer, scheduler, directory=directory)
        dataset = est.PartitionDataset(worker, RANGES, BATCH, shuffle_seed=1)
        loader = DataLoader(dataset, None, num_workers=processes, multiprocessing_context="fork" if processes else None)
        for epoch in range(EPOCHS):
            dataset.set_epoch(epoch)
            for ids in loader:
                (dist.get_world_size() * model(ids + epoch * SAMPLES, worker.clock)).backward()
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
                if fate and fate[:2] == (worker.rank, worker.clock):
                    killer = threading.Timer(fate[2], os.kill, (os.getpid(), signal.SIGKILL))
                    killer.start()
                    if fate[2]:
                        worker.tick()
                    killer.join()
                worker.tick()
    torch.save(model.module.head.state_dict(), directory / f"head-{worker.rank}.pt")


def test_resume_keeps_the_local_layers_in_step_with_leased_data(small, tmp_path):
    runs = [(True, 0, (1, 3, 0)), ("sharded", 2, (0, 9, 0.002)), ("sharded", 0, (1, 17, 0.1)), ("sharded", 1, None)]
    for mode, processes, fate in runs:
        codes = launch(tmp_path, 2, work_with_local_state, small.endpoints[0], tmp_path, mode, processes, fate)
        assert codes == [0, 0] if fate is None else codes[fate[0]] == -signal.SIGKILL
    counted, steps = torch.from_numpy(small.table("kept.rows").pull(np.arange(EPOCHS * SAMPLES))).T
    assert (counted == 1).all()

    # Leases depend on timing, so the undisturbed run takes each step's samples from the table.
    plain = Counted()
    optimizer = torch.optim.Adam(plain.head.parameters(), 0.05)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    for step in range(int(steps.max()) + 1):
        plain((steps == step).nonzero()[:, 0], step).backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    for rank in range(2):
        torch.testing.assert_close(torch.load(tmp_path / f"head-{rank}.pt"), plain.head.state_dict())
