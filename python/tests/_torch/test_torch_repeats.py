"""Every way to train counts the repeats of an id as `Table.push` does. test_torch_sharded.py has the DDP cases."""

import math

import numpy as np
import pytest
import torch
from teams import eventually
from torch import nn
from torch_models import ADMISSION, Tables, admitted, learn, repeated_ids

import evershard as es
import evershard.torch as est
from evershard._torch.tables import occurrences

RULE = es.SGD(lr=1.0)


@pytest.fixture
def table(small, name):
    return small.create_table(name, 2, RULE, es.Zeros(), admission=ADMISSION)


def by_module(table, steps):
    module = est.Embedding(table=table)
    for ids in steps:
        learn(module, module(ids).sum())


def by_name(table, steps):
    with es.connect(table.cluster.endpoints) as other:
        by_module(other.table(table.name), steps)


def by_pytorch_arithmetic(table, steps):
    module = est.Embedding(table=table, dtype=torch.float64)
    for ids in steps:
        learn(module, module(ids).sum())


def by_padded_bags(table, steps):
    module = est.EmbeddingBag(mode="sum", padding_idx=0, table=table)
    for ids in steps:
        learn(module, module(torch.stack([ids, 0 * ids], 1)).sum())


def by_group(table, steps):
    group = Tables({"one": est.Embedding(table=table), "bag": est.EmbeddingBag(mode="sum", table=table)})
    for ids in steps:
        learn(group, sum(rows.sum() for rows in group({"one": ids[:18], "bag": ids[18:].view(3, -1)}).values()))


def by_accumulation(table, steps):
    module = est.Embedding(table=table)
    optimizer = est.Optimizer(module)
    for ids in steps:
        # More passes than the counts keep apart.
        for one in ids.split(1):
            module(one).sum().backward()
        optimizer.step()
        optimizer.zero_grad()


def by_optimizer(table, steps, worker=None, staleness=None, before=lambda *_: None, after=lambda _: None, look=None):
    module = est.Embedding(20, table=table)
    optimizer = est.Optimizer(module, worker)
    for ids in steps if staleness is None else est.pipeline(module, steps, staleness=staleness):
        before(module, optimizer, ids)
        for part in ids.chunk(3 if staleness is None else 1):
            (module(part) if look is None else look(module, part)).sum().backward()
        after(module)
        optimizer.step()
        optimizer.zero_grad(set_to_none=staleness is not None)
        if worker is not None:
            worker.tick()


def by_job(table, steps, **options):
    with table.cluster.job(table.name, 1).worker(0) as worker:
        by_optimizer(table, steps, worker, **options)


def discarding(clear):
    def before(module, optimizer, ids):
        module(ids).sum().backward()
        clear(module, optimizer)

    return before


def add_hook(module, *_):
    module.weight.register_hook(lambda grad: grad * 1)


def replace_grad(module):
    module.weight.grad = module.weight.grad.clone()


PATHS = {
    **{path.__name__: (path, {}) for path in (by_module, by_name, by_pytorch_arithmetic, by_padded_bags, by_group)},
    **{path.__name__: (path, {}) for path in (by_accumulation, by_optimizer, by_job)},
    "pipeline": (by_optimizer, {"staleness": 0}),
    "stale pipeline": (by_optimizer, {"staleness": 2}),
    "stale job": (by_job, {"staleness": 1}),
    "hook": (by_optimizer, {"before": add_hook, "look": lambda one, ids: torch.cat([one(ids[:5]), one(ids[5:])])}),
    "assigned grad": (by_optimizer, {"after": replace_grad}),
    "indexed weight": (by_optimizer, {"look": lambda module, ids: module.weight[ids]}),
    "discarded": (by_optimizer, {"before": discarding(lambda _, optimizer: optimizer.zero_grad(True))}),
    "zeroed": (by_optimizer, {"before": discarding(lambda module, _: module.zero_grad(False))}),
    "scaled to zero": (by_optimizer, {"before": discarding(lambda module, _: module.weight.grad.mul_(0))}),
}


@pytest.mark.parametrize("path", PATHS)
def test_a_path_admits_and_trains_what_push_does(small, table, path):
    train, options = PATHS[path]
    steps = [repeated_ids(seed) for seed in range(3)]
    pushed = small.create_table(f"{table.name}-pushed", 2, RULE, es.Zeros(), admission=ADMISSION)
    for ids in steps:
        pushed.push(ids, torch.ones(len(ids), 2))
    train(table, steps, **options)
    assert admitted(table) == admitted(pushed) == [3, 4, 5, 6, 7, 8]
    assert table.pull(np.arange(9)).tolist() == pushed.pull(np.arange(9)).tolist()


def test_a_step_without_zero_grad_counts_old_ids_once_more(table):
    module = est.Embedding(table=table)
    optimizer = est.Optimizer(module)
    module(repeated_ids(0)).sum().backward()
    optimizer.step()
    optimizer.step()
    assert admitted(table) == [6, 7, 8]


def test_repeats_change_no_bit_and_send_no_more_rows(small, name):
    results = []
    for suffix, eviction in (("", None), ("-counted", es.Eviction(max_rows=10**6))):
        table = small.create_table(name + suffix, 3, es.Adam(lr=0.1), es.Constant(0.3), eviction=eviction)
        module, before = est.Embedding(table=table), small.stats()["rows_pushed"]
        for seed in range(3):
            learn(module, module(repeated_ids(seed)).sin().cumsum(0).sum())
        results.append((table.pull(np.arange(9)).tobytes(), small.stats()["rows_pushed"] - before))
    assert results[0] == results[1]


def test_a_skipped_row_is_not_admitted_by_its_repeats(small, name):
    table = small.create_table(name, 2, RULE, es.Zeros(), "skip_row", es.Admission(filter_freq=2))
    for _ in range(2):
        module = est.Embedding(table=table)
        rows = module(torch.tensor([1, 1, 1, 2, 2, 2]))
        learn(module, (rows * torch.tensor([[math.nan, 1.0]] * 3 + [[1.0, 1.0]] * 3)).sum())
    assert admitted(table) == [2]


def test_repeats_are_only_counted_where_they_matter(small, name, table):
    ids, inverse = np.array([3], np.uint64), np.zeros(1000, np.int64)
    assert not occurrences.count(small.create_table(f"{name}-plain", 2, RULE), ids, inverse, None)
    # All repeats count under admission, because set_rules may have raised filter_freq elsewhere.
    assert occurrences.with_counts(ids, occurrences.count(table, ids, inverse, None)).times.tolist() == [1000]


def test_counts_add_up_when_a_table_is_twice_in_a_push(small, table):
    pairs = np.array([[1, ADMISSION.filter_freq - 1], [2, ADMISSION.filter_freq - 2]], np.uint64)
    small.push_many([(table, ids, np.ones((2, 2))) for ids in ([2, 1], occurrences.with_counts(pairs[:, 0], (pairs,)))])
    assert admitted(table) == [1]


@pytest.mark.parametrize("encoding", ["f32", "bf16", "int8"])
@pytest.mark.parametrize("policy", ["reject", "clip", "skip_row"])
def test_counts_give_the_bits_of_a_row_for_each_repeat(small, name, encoding, policy):
    pairs = np.array([[0, 1], [1, 2], [2, 2]], np.uint64)
    bad = 0 if policy == "reject" else math.inf
    rows = np.array([[-0.0, 1], [-0.0, 1], [bad, 1], [0, 0], [bad, 0]], np.float32)
    results = []
    for at, ids in enumerate(([0, 1, 2, 1, 2], occurrences.with_counts(pairs[:, 0], (pairs,)))):
        table = small.create_table(f"{name}-{at}", 2, RULE, es.Zeros(), policy, eviction=es.Eviction(max_rows=99))
        table.assign(range(3), np.full((3, 2), -0.0))
        small.push_many([(table.with_encoding(encoding), ids, rows[: len(ids)])])
        results.append(table.pull(range(3)).tobytes())
    assert results[0] == results[1]


def test_max_rows_keeps_the_ids_with_most_repeats(binary, tmp_path):
    with es.local(1, 1, str(tmp_path), durability="memory", server_args=["--eviction-interval-ms=50"]) as cluster:
        plain = nn.Embedding(9, 2, padding_idx=8, device="meta")
        module = est.convert(plain, cluster, RULE, eviction=es.Eviction(max_rows=3))
        learn(module, module(torch.tensor([0, 1, 2, 3, 4, 5, 6, 7, 8] + [1, 4, 6, 8] * 5)).sum())
        eventually(lambda: module.table.size() == 3)
        assert admitted(module.table) == [1, 4, 6]
        assert not module(torch.tensor([8])).any()
