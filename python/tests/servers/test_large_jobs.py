"""What keeps a large job cheap: shared pull requests, parallel and rounded sums, waiting pushes and rare flushes."""

import collections
import contextlib
import re
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import grpc
import numpy as np
import pytest
import torch
from conftest import CALM

import evershard as es
from evershard import ctl

DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def metrics(*endpoints):
    """By series, summed over the nodes. The HTTP port follows the gRPC port."""
    sums = collections.Counter()
    for endpoint in endpoints:
        host, port = endpoint.rsplit(":", 1)
        page = DIRECT.open(f"{host}:{int(port) + 1}/metrics", timeout=30).read().decode()
        for series, value in re.findall(r"^evershard_(.*) (\S+)$", page, re.MULTILINE):
            sums[series] += float(value)
    return sums


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def sgd(cluster, name, dim, **options):
    return cluster.create_table(name, dim=dim, optimizer=es.SGD(lr=1.0), initializer=es.Zeros(), **options)


def values(number, ids, dim):
    """Small integers, which every dtype holds exactly."""
    return ((ids[:, None] * 3 + np.arange(dim) + number) % 128).astype(np.float32)


def filled_tables(cluster):
    """Tables of different widths and dtypes. The widest takes several requests per shard."""
    shapes = [(1, "f32"), (7, "bf16"), (16, "f32"), (3, "f16"), (2048, "f32"), (8, "f32")]
    tables = [sgd(cluster, f"t{number}", dim, dtype=dtype) for number, (dim, dtype) in enumerate(shapes)]
    for number, table in enumerate(tables):
        table.assign(np.arange(600), values(number, np.arange(600), table.dim))
    return tables


def check_pull(cluster, tables, seed, count):
    """Ids repeat, those from 600 on have no row, one table has no ids, and one comes twice."""
    rng = np.random.default_rng(seed)
    numbers = [*range(len(tables)), 2]
    ids = [rng.integers(700, size=0 if number == 5 else count) for number in numbers]
    pulled = cluster.pull_many([(tables[number], own) for number, own in zip(numbers, ids)])
    for number, own, rows in zip(numbers, ids, pulled):
        np.testing.assert_array_equal(rows, values(number, own, tables[number].dim) * (own < 600)[:, None])


def test_a_pull_of_many_tables_reads_each_shard_once_and_survives_a_node(binary):
    with es.local(3, 6, server_args=CALM) as cluster:
        tables = filled_tables(cluster)
        check_pull(cluster, tables, 0, 2000)

        def pulls():
            return metrics(*cluster.endpoints)['pulls_total{outcome="ok"}']

        before = pulls()
        check_pull(cluster, tables, 1, 100)
        until(lambda: pulls() >= before + 6)
        assert pulls() == before + 6

        # The client still takes the old leaders for granted: single shards of a request fail, and then whole requests.
        for shard in range(6):
            ctl.run(cluster, "shard", "transfer-leader", str(shard), "--to", str(1 + shard // 3))
        check_pull(cluster, tables, 2, 100)
        cluster.kill_node(1)
        check_pull(cluster, tables, 3, 2000)

        cluster.drop_table("t3")
        with pytest.raises(es.UnknownTable):
            check_pull(cluster, tables, 4, 100)


def test_a_shard_of_a_request_fails_alone_and_a_request_past_the_limits_as_a_whole(small, name, v1):
    table = sgd(small, name, 1024)
    number = next(found["number"] for found in small.routing()["tables"] if found["name"] == name)
    groups = [shard["group"] for shard in small.routing()["shards"]]
    messages = v1.parameter_pb2

    def ask(*shards):
        request = messages.ExchangeRequest(id=1, pull_many={"shards": shards})
        with grpc.insecure_channel(small.endpoints[0].split("//")[1], [("grpc.enable_http_proxy", 0)]) as channel:
            return next(v1.parameter_pb2_grpc.ParameterServiceStub(channel).Exchange(iter([request]), timeout=60))

    # Key 0 is in the first shard.
    good = {"group": groups[0], "tables": [number], "counts": [2], "keys": bytes(16)}
    bad = {
        "UNKNOWN_GROUP": {"group": 999},
        "WRONG_RANGE": {"group": groups[1]},
        "UNKNOWN_TABLE": {"tables": [0]},
        "LENGTH_MISMATCH": {"counts": [3]},
        "INVALID": {"newer_than": [1], "want_exists": True},
    }
    *refused, answered = ask(*({**good, **change} for change in bad.values()), good).pull_many.shards
    assert [messages.ErrorKind.Name(shard.error.kind) for shard in refused] == [f"ERROR_KIND_{kind}" for kind in bad]
    assert answered.rows == bytes(2 * table.dim * 4)
    assert ask({**good, "tables": [number] * 2}).pull_many.shards[0].error.kind == messages.ERROR_KIND_LENGTH_MISMATCH
    assert ask(*[good] * 200).error.kind == messages.ERROR_KIND_TOO_LARGE
    assert ask(*[{"group": groups[0]}] * 300).error.kind == messages.ERROR_KIND_TOO_LARGE


def train_one_step(cluster, job, table, gradients):
    def work(rank):
        with job.worker(rank) as worker:
            worker.push(table, np.arange(len(gradients[rank])), gradients[rank])
            worker.tick()

    with ThreadPoolExecutor(len(gradients)) as pool:
        list(pool.map(work, range(len(gradients))))
    return -table.pull(np.arange(len(gradients[0])))


@pytest.mark.parametrize("sums", ["f32", "bf16"])
def test_a_sum_on_several_threads_has_the_bits_of_adding_the_ranks_in_order(binary, tmp_path, sums):
    gradients = np.random.default_rng(0).standard_normal((3, 12_000, 64), np.float32)
    expected = (gradients[0] + gradients[1] + gradients[2]) / np.float32(3)
    if sums == "bf16":
        expected = torch.from_numpy(expected).bfloat16().float().numpy()

    def logged():
        return metrics(*cluster.endpoints)['disk_written_bytes_total{part="log"}'] / gradients[0].nbytes

    with es.local(1, 1, server_args=["--read-threads", "4"]) as cluster:
        table, job = sgd(cluster, "t", 64), cluster.job("j", 3, aggregate="mean", sums=sums)
        np.testing.assert_array_equal(train_one_step(cluster, job, table, gradients), expected)
        until(lambda: logged() > 0.5)
        assert sums == "f32" or logged() < 0.7

        # The choice is part of the job, also after a restore.
        cluster.checkpoint(tmp_path.as_uri(), "c")
        cluster.restore(tmp_path.as_uri(), "c")
        assert ctl.run(cluster, "job", "show", "j").get("sums", "f32") == sums
        with pytest.raises(es.Conflict, match="bf16"):
            cluster.job("j", 3, aggregate="mean", sums={"f32": "bf16", "bf16": "f32"}[sums]).worker(0)


@pytest.mark.parametrize("options", [{"sums": "int8"}, {"staleness": 1}, {"aggregate": "apart"}])
def test_rounded_sums_need_a_job_that_sums(small, name, options):
    with pytest.raises(es.InvalidArgument, match="sums"):
        small.job(name, 1, **{"sums": "bf16", **options}).worker(0)


def test_pushes_to_a_busy_shard_arrive_once(binary, monkeypatch):
    monkeypatch.setenv("EVERSHARD_GROUP_IN_FLIGHT_BYTES", "4MiB")
    ids, ones = np.arange(7680), np.ones((7680, 64), np.float32)
    with es.local(1, 1, server_args=CALM) as cluster, contextlib.ExitStack() as stack:
        sgd(cluster, "t", 64)
        tables = [stack.enter_context(es.connect(cluster.endpoints)).table("t") for _ in range(12)]
        for table in tables:
            table.push(ids[:1], 0 * ones[:1])
        # Each push is eight messages, which must keep their order while they wait.
        for push in [table.push_async(ids, ones) for table in tables]:
            push.wait()
        assert (tables[0].pull(ids) == -len(tables)).all()
        until(lambda: metrics(*cluster.endpoints)["push_bytes_total"] > len(tables) * ones.nbytes)
        assert metrics(*cluster.endpoints)["push_bytes_total"] < 1.1 * len(tables) * ones.nbytes


def test_a_replicated_shard_is_flushed_by_the_size_of_its_log_and_replays_all_of_it(binary):
    ids, ones = np.arange(20_000), np.ones((20_000, 64), np.float32)
    flags = [*CALM, "--flush-interval-ms", "200", "--flush-log-factor", "4"]

    def flushed():
        return metrics(cluster.endpoints[0])['disk_written_bytes_total{part="flush"}'] / ones.nbytes

    with es.local(3, 1, server_args=flags) as cluster:
        table = sgd(cluster, "t", 64)
        table.push(ids, ones)
        # It is flushed once it is idle.
        until(lambda: flushed() > 1)
        before = flushed()
        for _ in range(3):
            table.push(ids, ones)
            time.sleep(0.7)
        assert flushed() == before

        for node in (1, 2, 3):
            cluster.kill_node(node)
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(cluster.start_node, (1, 2, 3)))
        assert (table.pull(ids) == -4).all()

        # Without a pause, only the size of the log can cause these flushes.
        before = flushed()
        until(lambda: table.push(ids, ones) or flushed() > before + 2)
