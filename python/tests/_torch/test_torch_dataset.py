"""`PartitionDataset` trains like a plain DataLoader, reads ahead, and refuses loops that would miscount samples."""

import multiprocessing
import os
import pickle
import random
from itertools import islice

import pytest
import torch
from test_partitions import RANGES, SAMPLES, counter, counts, push
from torch.utils.data import DataLoader
from torch_models import adagrad, assert_same, batch, learn, on_ranks, pair

import evershard.torch as est
from evershard._data.open_step import open_step_of
from evershard.job import step_of


@pytest.mark.parametrize("micro_batches", [1, 3])
def test_training_matches_pytorch(small, name, micro_batches):
    def step(model, optimizer, batches):
        optimizer.zero_grad()
        for ids in batches:
            model(ids).backward()
        optimizer.step()

    ours, plain = pair(small, name)
    expected, reference = list(DataLoader(torch.cat([batch(seed) for seed in range(4)]), 5)), adagrad(plain)
    with small.job(name, 1).worker(0) as worker:
        optimizer = est.Optimizer(ours, worker, local=adagrad(ours))
        dataset = est.PartitionDataset(worker, range(4), 5, batch, micro_batches=micro_batches)
        for epoch in range(2):
            dataset.set_epoch(epoch)
            for batches in DataLoader(dataset, batch_size=None):
                step(ours, optimizer, batches)
                worker.tick()
            for at in range(0, len(expected), micro_batches):
                step(plain, reference, expected[at : at + micro_batches])
        with pytest.raises(RuntimeError, match="set_epoch"):
            next(iter(dataset))
    assert_same(ours, plain)


def read_with_process(ids):
    return [(at, os.getpid()) for at in ids]


def pieces(generator, samples, longest):
    bounds = [0]
    while bounds[-1] < samples:
        bounds.append(min(samples, bounds[-1] + generator.randint(0, longest)))
    return list(map(range, bounds, bounds[1:]))


@pytest.mark.parametrize(
    ("method", "persistent", "longest"), [("fork", False, 3), ("fork", True, 20), ("forkserver", True, 9)]
)
def test_loader_processes_read_and_each_sample_counts_once(small, name, method, persistent, longest):
    table, generator = counter(small, name), random.Random(longest)
    with small.job(name, 1).worker(0) as worker:
        dataset = est.PartitionDataset(worker, pieces(generator, SAMPLES, longest), 4, read_with_process)
        loader = DataLoader(dataset, None, num_workers=2, multiprocessing_context=method, persistent_workers=persistent)
        processes = set()
        for epoch, stop in ((0, 3), (0, 5), (0, None), (1, None)):
            dataset.set_epoch(epoch)
            sizes = []
            for ids, pids in islice(loader, stop):
                push(worker, ids)
                worker.tick()
                processes.update(pids.tolist())
                sizes.append(len(ids))
            assert sum(size < 4 for size in sizes) <= 2
    assert (counts(table) == 2).all()
    assert os.getpid() not in processes and len(processes) == (2 if persistent else 8)


def test_loader_processes_read_at_once_and_ahead_of_the_loop(small, name):
    context = multiprocessing.get_context("fork")
    both, collated = context.Barrier(2), context.Semaphore(0)

    def read(ids):
        both.wait(60)
        return ids

    with small.job(name, 1).worker(0) as worker:
        dataset = est.PartitionDataset(worker, [range(9), range(9, 18)], 2, read, collate=list)
        loader = DataLoader(
            dataset,
            None,
            num_workers=2,
            multiprocessing_context=context,
            collate_fn=lambda ids: collated.release() or sum(ids),
        )
        batches = iter(loader)
        assert next(batches) == 0 + 1
        assert all(collated.acquire(timeout=60) for _ in range(4))


def test_loader_processes_leave_partitions_for_other_workers(small, name):
    with small.job(name, 2).worker(0) as worker:
        dataset = est.PartitionDataset(worker, [range(9)] * 5, 2)
        next(iter(DataLoader(dataset, None, num_workers=2, multiprocessing_context="fork")))
        assert open_step_of(step_of(worker)).iterator.leases.held == {0, 1}


def test_a_loader_process_that_fails_ends_the_loop(small, name):
    with small.job(name, 1).worker(0) as worker:
        for read, error in ((lambda _: 1 / 0, ZeroDivisionError), (lambda _: os._exit(1), RuntimeError)):
            dataset = est.PartitionDataset(worker, [0], 2, read)
            with pytest.raises(error):
                next(iter(DataLoader(dataset, None, num_workers=1, multiprocessing_context="fork")))


@pytest.mark.parametrize("processes", [0, 2])
def test_a_pipeline_reads_ahead_and_each_sample_counts_once(small, name, processes):
    table, job = counter(small, name), small.job(name, 2, 1)
    options = {"num_workers": processes, "multiprocessing_context": "fork" if processes else None}

    def run(rank):
        with job.worker(rank, steps_in_flight=rank) as worker:
            module = est.Embedding(table=table)
            module.worker = worker
            dataset = est.PartitionDataset(worker, RANGES, 4)
            batches = iter(DataLoader(dataset, None, **(options if rank else {})))
            for stop in (3, None):
                for ids in islice(est.pipeline(module, batches, staleness=1), stop):
                    learn(module, -module(ids).sum())
                    worker.tick()

    on_ranks(2, run)
    assert (counts(table) == 1).all()


def test_a_pipeline_reads_ahead_and_matches_pytorch(small, name):
    (ours, plain), collated, seen = pair(small, name), [], []
    with small.job(name, 1).worker(0) as worker:
        runs = [(ours, est.Optimizer(ours, worker, local=adagrad(ours))), (plain, adagrad(plain))]
        dataset = est.PartitionDataset(worker, range(4), 5, batch)
        loader = est.pipeline(ours, DataLoader(dataset, None, collate_fn=lambda ids: collated.append(ids) or ids))
        for stop in (3, None):
            for ids in islice(loader, stop):
                for model, optimizer in runs:
                    model(ids).backward()
                    optimizer.step()
                    optimizer.zero_grad()
                worker.tick()
                seen.append(ids)
            assert len(collated) == len(seen) + 1
    assert torch.equal(torch.cat(seen), torch.cat([batch(seed) for seed in range(4)]))
    assert_same(ours, plain)


def test_what_would_miscount_is_refused(small, name):
    class Wrapping(est.PartitionDataset):
        def __iter__(self):
            yield from (ids + 1 for ids in super().__iter__())

    with small.job(name, 1, 1).worker(0) as worker:
        dataset, wrapping = est.PartitionDataset(worker, [range(9)], 2), Wrapping(worker, [range(9)], 2)
        forked = {"num_workers": 1, "multiprocessing_context": "fork"}
        for loader in (DataLoader(dataset, 2), DataLoader(dataset, 2, **forked), DataLoader(wrapping, None, **forked)):
            loader = iter(loader)
            with pytest.raises(RuntimeError, match="batch_size=None, num_workers=0"):
                next(loader)
            assert not list(loader)
        with pytest.raises(RuntimeError, match="batch_size=None"):
            iter(DataLoader(est.PartitionDataset(worker, [range(9)], 2, lookahead=1), 2))
        with pytest.raises(TypeError, match="num_workers=0"):
            pickle.dumps(dataset)
        ahead = iter(wrapping)
        next(ahead)
        with pytest.raises(RuntimeError, match="after each batch"):
            next(ahead)
        assert next(iter(dataset)).tolist() == [0, 1]


def test_a_tick_before_the_push_is_refused(small, name):
    model = pair(small, name)[0].item
    with small.job(name, 1).worker(0) as worker:
        model.worker = worker
        batches = iter(est.PartitionDataset(worker, [range(3)], 2))
        optimizer = est.Optimizer(model)
        model(next(batches)).sum().backward()
        with pytest.raises(RuntimeError, match="not pushed"):
            worker.tick()
        optimizer.step()
        worker.tick()
        (model(next(batches)).sum() * torch.inf).backward()  # GradScaler would skip step().
        worker.tick()
        assert not list(batches)


def test_drop_last_keeps_single_samples_of_loader_processes_from_batch_norm(small, name):
    norm, seen = torch.nn.BatchNorm1d(1), []
    with small.job(name, 1).worker(0) as worker:
        dataset = est.PartitionDataset(worker, [range(5), range(5, 10), range(10, 13)], 4, drop_last=True)
        for ids in DataLoader(dataset, batch_size=None, num_workers=2):
            norm(ids[:, None].float())
            assert len(ids) == 4
            seen += ids.tolist()
            worker.tick()
    assert len(set(seen)) == len(seen) >= 8
