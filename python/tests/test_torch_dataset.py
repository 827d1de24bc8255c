"""`PartitionDataset` trains like a plain DataLoader, and refuses loops that would miscount samples."""

import pickle

import pytest
import torch
from torch.utils.data import DataLoader
from torch_models import adagrad, assert_same, batch, pair

import evershard.torch as est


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


def test_reading_ahead_is_refused(small, name):
    with small.job(name, 1, 1).worker(0) as worker:
        dataset = est.PartitionDataset(worker, [range(9)], 2)
        for options in ({"batch_size": 2}, {"num_workers": 1, "multiprocessing_context": "fork"}):
            loader = iter(DataLoader(dataset, **options))
            with pytest.raises(RuntimeError, match="batch_size=None, num_workers=0"):
                next(loader)
            assert not list(loader)
        with pytest.raises(TypeError, match="num_workers=0"):
            pickle.dumps(dataset)
        group = est.EmbeddingGroup({"user": pair(small, name)[0].user})
        group.worker = worker
        with est.Prefetch(group, dataset, lambda ids: {"user": ids}) as ready:
            next(ready)
            with pytest.raises(RuntimeError, match="depth=0"):
                worker.tick()
        assert next(iter(dataset)).tolist() == [0, 1]


def test_a_tick_before_the_push_is_refused(small, name):
    model = pair(small, name)[0].item
    with small.job(name, 1).worker(0) as worker:
        model.worker = worker
        batches = iter(est.PartitionDataset(worker, [range(5)], 2))
        with model.accumulate():
            model(next(batches)).sum().backward()
            with pytest.raises(RuntimeError, match="accumulate"):
                worker.tick()
        worker.tick()
        optimizer = est.Optimizer(model)
        model(next(batches)).sum().backward()
        with pytest.raises(RuntimeError, match="not pushed"):
            worker.tick()
        optimizer.step()
        worker.tick()
        (model(next(batches)).sum() * torch.inf).backward()  # GradScaler would skip step().
        worker.tick()
        assert not list(batches)
