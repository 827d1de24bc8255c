"""Tables that store 16-bit weights."""

import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import evershard as es

DTYPES = ["bf16", "f16"]
GAP_AT_ONE = {"bf16": 2.0**-7, "f16": 2.0**-10}


def nearest(values, dtype):
    if dtype == "f16":
        return values.astype(np.float16).astype(np.float32)
    bits = values.view(np.uint32)
    return ((bits + 0x7FFF + (bits >> 16 & 1)) & 0xFFFF0000).view(np.float32)


def ctl(binary, cluster, *words):
    command = [Path(binary).with_name("evershardctl"), "--endpoints", ",".join(cluster.endpoints), "--output", "json"]
    done = subprocess.run([*command, *map(str, words)], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.filterwarnings("ignore:tables .* identical random rows")
@pytest.mark.parametrize("dim", [1, 7, 64])
@pytest.mark.parametrize("dtype", DTYPES)
def test_initial_and_assigned_weights_are_the_nearest_values(cluster, name, dtype, dim):
    start = es.Normal(seed=3)
    table = cluster.create_table(name, dim, es.SGD(1.0), start, dtype=dtype)
    ids = np.arange(300)
    wide = cluster.create_table(name + "-f32", dim, es.SGD(1.0), es.Normal(seed=3)).pull(ids)
    assert cluster.table(name).dtype == dtype
    np.testing.assert_array_equal(table.pull(ids), nearest(wide, dtype))
    np.testing.assert_array_equal(table.push_pull(ids, np.zeros_like(wide), updated=True), nearest(wide, dtype))
    table.assign(ids, 3 * wide)
    np.testing.assert_array_equal(table.pull(ids), nearest(3 * wide, dtype))
    scanned_ids, rows = table.export()
    np.testing.assert_array_equal(rows[np.argsort(scanned_ids)], nearest(3 * wide, dtype))


@pytest.mark.parametrize("how", ["push", "add", "add with adam"])
@pytest.mark.parametrize("dtype", DTYPES)
def test_updates_far_below_the_gap_add_up(small, name, dtype, how):
    optimizer = es.Adam() if how == "add with adam" else es.SGD(1.0)
    table = small.create_table(name, 64, optimizer, es.Constant(1.0), dtype=dtype)
    ids, gap = np.arange(200), GAP_AT_ONE[dtype]
    step = np.full((200, 64), gap / 16, np.float32)
    for _ in range(160):
        table.push(ids, -step) if how == "push" else table.add(ids, step)
    moved = (table.pull(ids) - 1) / gap
    assert abs(moved.mean() - 10) < 0.15
    assert abs(moved.std() - np.sqrt(160 / 16 * 15 / 16)) < 0.15


def test_what_does_not_fit_is_refused(cluster, name):
    table = cluster.create_table(name, 2, es.SGD(1.0), dtype=np.float16)
    with pytest.raises(es.EvershardError, match=r"column 1 of id 5 .* at most 65504"):
        table.assign([5], np.array([[1, 70000]], np.float32))
    assert not table.pull([5]).any()
    with pytest.raises(es.Conflict, match="dtype is f16, not f32"):
        cluster.create_table(name, 2, es.SGD(1.0))
    with pytest.raises(es.InvalidArgument, match="range of the dtype"):
        cluster.create_table(name + "-large", 2, initializer=es.Constant(1e6), dtype="f16")
    with pytest.raises(TypeError, match="dtype"):
        cluster.create_table(name + "-int", 2, dtype="int8")


@pytest.mark.parametrize("dtype", DTYPES)
def test_training_keeps_its_bits_through_a_split_a_failover_and_a_restore(binary, tmp_path, dtype):
    ids, url = np.arange(500), f"file://{tmp_path}/checkpoints"
    gradients = np.random.default_rng(1).normal(size=(9, 500, 7)).astype(np.float32)

    def train(cluster, steps):
        table = cluster.table("t")
        for step in steps:
            table.push(ids, gradients[step])
            table.add(ids, gradients[step] / 1000)
        return table.pull(ids)

    with es.local(3, 2, str(tmp_path / "data")) as cluster:
        cluster.create_table("t", 7, es.Adam(0.001), es.Normal(seed=1), dtype=dtype)
        saved = train(cluster, range(3))
        ctl(binary, cluster, "checkpoint", "create", "--name", "three", "--to", url)
        expected = train(cluster, range(3, 9))

        ctl(binary, cluster, "checkpoint", "restore", "three", "--from", url, "--shards", 3, "--yes")
        with es.connect(cluster.endpoints) as restored:
            train(restored, range(3, 5))
            ctl(binary, cluster, "shard", "split", 0)
            train(restored, range(5, 7))
            cluster.kill_node(1)
            np.testing.assert_array_equal(train(restored, range(7, 9)), expected)

        assert ctl(binary, cluster, "checkpoint", "verify", "three", "--from", url)
        out = tmp_path / "out"
        ctl(binary, cluster, "checkpoint", "export", "three", "--from", url, "--format", "npz", "--out", out)
    with np.load(next(out.glob("*.npz"))) as exported:
        np.testing.assert_array_equal(exported["t.vectors"][np.argsort(exported["t.ids"])], saved)


def test_a_bsp_job_keeps_its_bits_through_a_split_and_a_failover(binary):
    ids = np.arange(500)
    gradients = np.random.default_rng(2).normal(size=(6, 2, 500, 7)).astype(np.float32)

    def train(cluster, events):
        name = "bsp"
        cluster.create_table(name, 7, es.Adagrad(0.001, rowwise=True), es.Normal(seed=1), dtype="bf16")

        def work(rank):
            with es.connect(cluster.endpoints) as own, own.job(name, workers=2, staleness=0).worker(rank) as worker:
                for step in range(6):
                    worker.push(own.table(name), ids, gradients[step, rank])
                    if rank == 0 and step in events:
                        events[step]()
                    worker.tick()

        with ThreadPoolExecutor(2) as pool:
            list(pool.map(work, range(2)))
        return cluster.table(name).pull(ids)

    with es.local(3, 2) as cluster:
        expected = train(cluster, {})
    with es.local(3, 2) as cluster:
        events = {1: lambda: ctl(binary, cluster, "shard", "split", 0), 3: lambda: cluster.kill_node(1)}
        np.testing.assert_array_equal(train(cluster, events), expected)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("dtype", DTYPES)
def test_convert_makes_16_bit_tables(cluster, name, dtype):
    torch = pytest.importorskip("torch")
    est = pytest.importorskip("evershard.torch")
    weight = torch.randn(20, 4)
    # The second model finds the same rows, so it has no reason to warn.
    for _ in range(2):
        with es.connect(cluster.endpoints) as own:
            model = torch.nn.Embedding.from_pretrained(weight.clone(), freeze=False)
            est.convert(model, own, es.SGD(0.1), name=name, table_dtype=dtype)
            assert model.table.dtype == dtype
            np.testing.assert_array_equal(model(torch.arange(20)).detach(), nearest(weight.numpy(), dtype))
            with pytest.raises(es.Conflict, match="already converted"):
                est.convert(model, own, es.SGD(0.1), name=name)


def test_min_l2_judges_the_weights_and_not_their_packed_words(cluster, name):
    table = cluster.create_table(name, 2, eviction=es.Eviction(min_l2=1.0), dtype="bf16")
    table.assign([1, 2], np.array([[4, 0], [0, 0.5]], np.float32))
    deadline = time.monotonic() + 60
    while table.size() > 1 and time.monotonic() < deadline:
        time.sleep(0.1)
    np.testing.assert_array_equal(table.pull([1, 2]), [[4, 0], [0, 0]])
