"""`Table.top_k` against NumPy in float64."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import evershard as es
from evershard import ctl

METRICS = ["dot", "cosine", "l2"]


def normal(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def filled(cluster, name, count=3000, dim=9, **options):
    table = cluster.create_table(name, dim, **options)
    table.assign(np.arange(count) - 5, normal(count, dim))
    return table


def expected(table, queries, k, metric="dot", exclude=None):
    ids, rows = table.export()
    rows, best = rows.astype(np.float64), []
    for at, query in enumerate(queries.astype(np.float64)):
        scores = np.linalg.norm(rows - query, axis=1) if metric == "l2" else rows @ query
        if metric == "cosine":
            scores /= np.linalg.norm(rows, axis=1) * np.linalg.norm(query)
        order = np.lexsort((ids, scores if metric == "l2" else -scores))
        order = order[~np.isin(ids[order], exclude[at])][:k] if exclude is not None else order[:k]
        best.append((ids[order], scores[order]))
    return map(np.stack, zip(*best))


def assert_equal(found, wanted):
    ids, scores = wanted
    np.testing.assert_array_equal(found[0], ids)
    np.testing.assert_allclose(found[1], scores, rtol=1e-6, atol=1e-12)


@pytest.mark.parametrize("dtype", ["f32", "bf16"])
@pytest.mark.parametrize("metric", METRICS)
def test_matches_are_exact_with_and_without_exclusions(cluster, name, metric, dtype):
    table, queries = filled(cluster, name, dtype=dtype), normal(5, 9, seed=1)
    table.remove(table.top_k(queries, 1, metric=metric)[0])
    found = table.top_k(queries, 20, metric=metric)
    assert_equal(found, expected(table, queries, 20, metric))
    seen = [ids[:at] for at, ids in enumerate(found[0])]
    assert_equal(table.top_k(queries, 20, metric=metric, exclude=seen), expected(table, queries, 20, metric, seen))
    shared = table.top_k(queries, 20, metric=metric, exclude=set(found[0][:, 0].tolist()))
    assert_equal(shared, expected(table, queries, 20, metric, [found[0][:, 0]] * 5))


def test_every_replica_gives_the_same_answer(cluster, name):
    table, queries = filled(cluster, name), normal(3, 9, seed=1)
    for node in (None, 1, 2, 3):
        found = table.top_k(queries, 4, consistency="bounded", max_staleness_ms=1000, node=node)
        assert_equal(found, expected(table, queries, 4))


def test_many_matches_take_several_requests(small, name):
    table, queries = filled(small, name), normal(150, 9, seed=1)
    seen = np.arange(300, dtype=np.uint64).reshape(150, 2)
    assert_equal(table.top_k(queries, 2000, exclude=seen), expected(table, queries, 2000, exclude=seen))


def test_ties_short_tables_and_shapes(small, name):
    table = small.create_table(name, 2)
    table.assign([9, 3, 5], [[1, 0], [1, 0], [0, 0]])
    assert_equal(table.top_k([2, 0], 4, metric="cosine"), (np.uint64([3, 9, 5, 2**64 - 1]), [1, 1, 0, np.nan]))
    assert table.top_k(np.zeros((0, 2)), 3)[0].shape == (0, 3)
    table.clear()
    assert np.isnan(table.top_k(np.ones((2, 3, 2)), 1)[1]).sum() == 6


@pytest.mark.parametrize(
    ("error", "arguments"),
    [
        (es.WrongDim, {"queries": [1, 2]}),
        (es.NonFiniteGradient, {"queries": [1, 2, 3, np.nan]}),
        (es.InvalidArgument, {"k": 0}),
        (es.InvalidArgument, {"k": 16385}),
        (es.InvalidArgument, {"metric": "l1"}),
        (es.LengthMismatch, {"exclude": [[1]]}),
        (es.TooLarge, {"exclude": np.arange(300_000)}),
    ],
)
def test_bad_arguments_are_refused(sgd, error, arguments):
    with pytest.raises(error):
        sgd.top_k(**{"queries": np.ones((2, 4)), "k": 1, **arguments})


def test_a_table_larger_than_memory_with_unflushed_changes(binary):
    with es.local(1, 1, durability="memory", server_args=["--memory-budget", str(16 << 20)]) as cluster:
        table, queries = filled(cluster, "cold", 200_000, 64), normal(3, 64, seed=1)
        ids = table.top_k(queries, 4)[0]
        table.remove(ids[:, 0])
        table.assign(ids[:, 1], -queries)
        table.assign([10**6, 7, 8], queries)
        for k in (10, 5000):
            assert_equal(table.top_k(queries, k), expected(table, queries, k))


def test_searches_continue_through_a_split_and_a_failover(binary):
    with es.local(3, 2, durability="memory") as cluster, ThreadPoolExecutor(1) as pool:
        table, queries = filled(cluster, "items"), normal(3, 9, seed=1)
        wanted = list(expected(table, queries, 10))
        split = pool.submit(ctl.run, cluster, "shard", "split", "0")
        while not split.done():
            assert_equal(table.top_k(queries, 10), wanted)
        split.result()
        cluster.kill_node(cluster.routing()["shards"][0]["leader"] or 1)
        assert_equal(table.top_k(queries, 10), wanted)
        assert len(cluster.routing()["shards"]) == 3
