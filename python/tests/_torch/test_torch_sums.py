"""A table's gradients have the bits of adding them one by one, at a linear cost and in bounded memory."""

import contextlib
import tracemalloc
import types

import numpy as np
import pytest
import torch

import evershard as es
import evershard.torch as est
from evershard._torch.grad import gradient, row_sum
from evershard._torch.grad.gradient import PendingRows, PendingSums, SparseRows

DIM = 3
WEIGHT = types.SimpleNamespace(width=DIM, is_bounded=False)


def added(ids, sums, more_ids, more):
    """The arithmetic of release 0.6.0."""
    if np.array_equal(ids, more_ids):
        return ids, sums + more
    distinct, places = np.unique(np.concatenate([ids, more_ids]), return_inverse=True)
    total = np.zeros((len(distinct), DIM), np.float32)
    total[places[: len(ids)]] = sums
    total[places[len(ids) :]] += more
    return distinct, total


def next_part(rng, ids, sums):
    """It may have the ids of the sum so far, zeros of both signs, and values that cancel some or all of that sum."""
    kind = rng.integers(8)
    if kind == 0:
        return ids, -sums
    if kind == 1:
        return ids[-1:], -sums[-1:]
    if kind > 3:
        ids = np.unique(rng.integers(-6, 6, rng.integers(1, 8))).view(np.uint64)
    factors = rng.choice([0, 1e-3, 1, 1e3], (len(ids), DIM)) * (kind != 4)
    return ids, (rng.normal(size=factors.shape) * factors).astype(np.float32)


def bits(part):
    return [array.tobytes() for array in part]


@pytest.mark.parametrize("bytes_min", [0, row_sum.BYTES_MIN])
def test_sums_keep_their_bits_and_order_whenever_they_are_merged(monkeypatch, bytes_min):
    monkeypatch.setattr(row_sum, "BYTES_MIN", bytes_min)
    for seed in range(150):
        rng = np.random.default_rng(seed)
        first = (np.array([-2, 1]).view(np.uint64), np.array([[-0.0, 1, 2], [3, -0.0, 4]], np.float32))
        pending = PendingSums(None, None, lambda first=first: [first[1]])
        grad = PendingRows(WEIGHT, first[0], pending, 0) if seed % 2 else SparseRows.of(WEIGHT, *first)
        total, expected, with_zeros = row_sum.RowSum(), first, first
        total.add(*first)
        for _ in range(rng.integers(1, 20)):
            part = next_part(rng, *expected)
            expected, with_zeros = added(*expected, *part) if expected[1].any() else part, added(*with_zeros, *part)
            if rng.random() < 0.5:
                total.add(part[0], part[1].copy)
                grad.add_pending(part[0], PendingSums(None, None, lambda rows=part[1]: [rows]), 0)
            else:
                total.add(*part)
                grad.add(part[0], reused := part[1].copy())
                reused.fill(7)
            if rng.random() < 0.1:
                grad.values.mul_(0.5)
                expected = (expected[0], expected[1] / 2)
        assert bits((grad.ids, grad.stored()[1])) == bits(expected), seed
        assert bits(total.total()) == bits(with_zeros), seed


@contextlib.contextmanager
def one_step(cluster, name, dim, route):
    module = est.Embedding(table=cluster.create_table(name, dim, es.SGD(lr=1), es.Zeros()))
    if route == "run":
        with est.Run(cluster, name, module) as run:
            for _ in run.batches([0]):
                yield module
                run.optimizer.step()
        return
    optimizer = est.Optimizer(module)
    if route == "hook":
        module.weight.register_hook(lambda grad: None)
    yield module
    optimizer.step()


@pytest.mark.parametrize("route", ["optimizer", "hook", "run"])
@pytest.mark.parametrize("passes", [1, 200])
def test_each_row_is_merged_only_a_few_times(small, name, monkeypatch, route, passes):
    def counted(parts, merged=row_sum.merged):
        sizes.extend(len(ids) for ids, _ in parts)
        return merged(parts)

    sizes, ids = [], torch.arange(2000)
    monkeypatch.setattr(row_sum, "BYTES_MIN", 0)
    for owner in (row_sum, gradient):
        monkeypatch.setattr(owner, "merged", counted)
    with one_step(small, name, 64, route) as module:
        for lookups in ids.view(passes, -1, 10):
            sum(module(one).sum() for one in lookups).backward()
    assert len(ids) <= sum(sizes) <= 3 * len(ids)
    assert (module.table.pull(ids) == -1).all()


def test_a_long_accumulation_takes_memory_for_its_distinct_ids(small, name):
    rows, dim, rng = 512, 256, np.random.default_rng(0)
    batches = [rng.permutation(rows)[: rows // 2] for _ in range(200)]
    with one_step(small, name, dim, "optimizer") as module:
        module(batches[0]).sum().backward()
        tracemalloc.start()
        try:
            for ids in batches[1:]:
                module(ids).sum().backward()
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert 1 < peak / (4 * rows * dim) < 8
    assert (module.table.pull(range(rows)) == -np.bincount(np.concatenate(batches))[:, None]).all()


def test_a_gradient_shows_later_passes_and_can_be_changed_after_inference_mode(small, name):
    with one_step(small, name, 1, "optimizer") as module:
        module([1]).sum().backward()
        grad = module.weight.grad.float()
        module([1, 2]).sum().backward()
        with torch.inference_mode():
            assert grad.sum() == 3
        grad.mul_(2)
    assert module.table.pull([1, 2]).tolist() == [[-4], [-2]]
