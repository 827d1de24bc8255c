"""Exact results on the fast paths: combined push and pull, streamed pushes and rewritten stores."""

import threading
import time

import numpy as np
import pytest

import evershard as es


@pytest.mark.parametrize("count", [0, 1, 300_000])
def test_push_pull_returns_the_rows_before_or_after_the_push(sgd, count):
    ids = np.random.default_rng(1).integers(0, 200_000, count)
    grads = -np.ones((count, 4), np.float32)
    once = -grads * np.bincount(ids, minlength=1)[ids, None]
    np.testing.assert_array_equal(sgd.push_pull(ids, grads, updated=True), once)
    np.testing.assert_array_equal(sgd.push_pull(ids, grads), once)
    np.testing.assert_array_equal(sgd.push_pull(ids, grads, lr=2.0, updated=True), 4 * once)


def test_updated_rows_are_exact_through_a_server_kill(binary):
    with es.local(3, 3) as cluster:
        table = cluster.create_table("t", dim=4, optimizer=es.SGD(lr=1.0))
        ids, grads = np.arange(500), -np.ones((500, 4), np.float32)
        killer = threading.Thread(target=cluster.kill_node, args=(1,))
        for step in range(1, 200):
            if step == 20:
                killer.start()
            assert (table.push_pull(ids, grads, updated=True) == step).all()
        killer.join()


def test_a_large_unaligned_tensor_is_streamed_exactly_or_not_at_all(cluster, name):
    values = np.arange(2_000_003, dtype=np.float32)
    tensor = cluster.create_tensor(name, values.shape, optimizer=es.SGD(lr=1.0))
    tensor.assign(values)
    tensor.push(-values)
    tensor.push(values[5:-20_000], start=5, stop=len(values) - 20_000)
    expected = 2 * values
    expected[5:-20_000] = values[5:-20_000]
    values[-30_000] = np.nan
    with pytest.raises(es.NonFiniteGradient):
        tensor.push(values)
    np.testing.assert_array_equal(tensor.pull(), expected)


def test_a_large_push_still_sums_repeated_ids(cluster, name):
    table = cluster.create_table(name, dim=64, optimizer=es.Adagrad(lr=1.0))
    ids = np.r_[np.arange(30_000), 0]
    grads = np.ones((len(ids), 64), np.float32)
    grads[[0, -1]] = 0.5
    table.push(ids, grads)
    np.testing.assert_array_equal(table.pull([0]), table.pull([1]))


def test_a_large_push_whose_sum_overflows_changes_nothing(sgd):
    ids = np.r_[np.arange(300_000), 299_999]
    grads = np.ones((len(ids), 4), np.float32)
    grads[-2:] = 3e38
    with pytest.raises(es.NonFiniteGradient):
        sgd.push(ids, grads)
    assert not sgd.push_pull(ids, 0 * grads, updated=True).any()


def test_a_direct_push_refuses_a_schedule_that_does_not_advance(cluster, name):
    table = cluster.create_table(name, dim=1, optimizer=es.SGD(lr=1.0, schedule=es.WarmUp(10)))
    with pytest.raises(es.InvalidArgument, match="never advances"):
        table.push([1], [[1.0]])


def test_sums_are_exact_through_kills_while_stores_are_rewritten(binary):
    with es.local(1, 2, server_args=["--flush-interval-ms", "10"]) as cluster:
        table = cluster.create_table("t", dim=128, optimizer=es.SGD(lr=1.0))
        random, sums = np.random.default_rng(1), np.zeros(20_000, np.float32)
        generations, deadline = set(), time.monotonic() + 120
        while len(generations) < 8:
            assert time.monotonic() < deadline, "the stores are not rewritten"
            for _ in range(30):
                ids = random.integers(0, len(sums), 4096)
                table.push(ids, -np.ones((len(ids), 128), np.float32))
                np.add.at(sums, ids, 1)
                table.remove(ids[:50])
                sums[ids[:50]] = 0
            cluster.kill_node(1)
            generations |= set(cluster.dir.glob("node-1/data/replicas/*/rocks*"))
            cluster.start_node(1)
            assert (table.pull(np.arange(len(sums))) == sums[:, None]).all()
