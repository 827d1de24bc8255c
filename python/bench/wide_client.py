"""The cases of `make bench-wide` for the client without PyTorch's modules, and for gRPC."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

import numpy as np
import system_evershard as system
import torch
from numpy.typing import NDArray
from wide_meter import RULE, Action, Case, Cost, Pair, cost_of, looped, once, one_node, random_rows, scratch, table_of

import evershard as es

DIM = 64
PROTO = Path(__file__).parents[2] / "proto"


@contextlib.contextmanager
def grpc_calls(cluster: es.Cluster) -> Iterator[Callable[..., Action]]:
    """The result takes a method of ``TableService`` and the fields of its request, and returns the call."""
    import grpc
    from google.protobuf import descriptor_pb2, message_factory

    with scratch() as folder:
        flags = [f"-I{PROTO}", "--include_imports", f"--descriptor_set_out={folder / 'set'}"]
        command = [sys.executable, "-m", "grpc_tools.protoc", *flags, "evershard/v1/table.proto"]
        subprocess.run(command, check=True, timeout=60)
        classes = message_factory.GetMessages(
            descriptor_pb2.FileDescriptorSet.FromString((folder / "set").read_bytes()).file
        )
    service = classes["evershard.v1.TablePullRequest"].DESCRIPTOR.file.services_by_name["TableService"]
    with grpc.insecure_channel(cluster.endpoints[0].removeprefix("http://")) as channel:

        def call(name: str, **fields: object) -> Action:
            method = service.methods_by_name[name]
            request, reply = classes[method.input_type.full_name], classes[method.output_type.full_name]
            send = channel.unary_unary(f"/{service.full_name}/{name}", request.SerializeToString, reply.FromString)
            return partial(send, request(**fields), timeout=60)

        yield call


def batches(size: int) -> Iterator[Pair]:
    """Distinct ids of a table that has ten times as many rows."""
    rows, grads = random_rows(10 * size, DIM), random_rows(size, DIM)
    ids, sums = np.random.default_rng(0).permutation(len(rows))[:size], np.zeros_like(rows)

    def adagrad() -> None:
        sums[ids] += np.square(grads)
        rows[ids] -= RULE.lr * grads / (np.sqrt(sums[ids]) + RULE.eps)

    with one_node() as cluster:
        table = table_of(cluster, "plain", rows)
        pull, push = looped(partial(table.pull, ids), cluster), looped(partial(table.push, ids, grads), cluster)
        yield Pair("pull", pull, "NumPy", looped(partial(rows.take, ids, 0)))
        yield Pair("push", push, "NumPy", looped(adagrad))
        calls: dict[str, Action] = {
            "push_pull": partial(table.push_pull, ids, grads, updated=True),
            "assign": partial(table.assign, ids, grads),
            "add": partial(table.add, ids, grads),
            "push as bf16": partial(table.push, ids, grads, encoding="bf16"),
            "push as int8": partial(table.push, ids, grads, encoding="int8"),
        }
        others = {
            "bf16 rows": cluster.create_table("half", DIM, RULE, dtype="bf16"),
            "Adam": cluster.create_table("adam", DIM, es.Adam()),
            "admission": cluster.create_table("admitted", DIM, RULE, admission=es.Admission(filter_freq=2)),
            "eviction": cluster.create_table("evicted", DIM, RULE, eviction=es.Eviction(max_rows=len(rows))),
        }
        calls |= {f"push with {name}": partial(other.push, ids, grads) for name, other in others.items()}
        for name, call in calls.items():
            yield Pair(name, looped(call, cluster), "push", push)
        parts = [(table_of(cluster, f"part-{at}", rows), part) for at, part in enumerate(np.array_split(ids, 10))]
        yield Pair("pull_many of 10 tables", looped(partial(cluster.pull_many, parts), cluster), "pull", pull)
        with cluster.job("steps", 1).worker(0) as worker:

            def step() -> None:
                worker.push(table, ids, grads)
                worker.tick()

            yield Pair("push and tick in a job", looped(step, cluster), "push", push)
        with grpc_calls(cluster) as method:
            fields = {"table": table.name, "ids": ids.tolist()}
            yield Pair("gRPC Pull", looped(method("Pull", **fields), cluster), "pull", pull)
            yield Pair("gRPC Push", looped(method("Push", **fields, values=grads.ravel()), cluster), "push", push)


def new_rows(size: int) -> Iterator[Pair]:
    grads, out, ids = random_rows(size, DIM), torch.zeros(size, DIM), np.arange(size)
    names = (f"table-{number}" for number in itertools.count())
    with one_node() as cluster:

        def push_after(earlier: int) -> Cost:
            table = cluster.create_table(next(names), DIM, RULE, es.Normal())
            for _ in range(earlier):
                table.push(ids, grads)
            cost = cost_of(partial(table.push, ids, grads), cluster)
            cluster.drop_table(table.name)
            return cost

        pull = partial(cluster.create_table("unwritten", DIM, RULE, es.Normal()).pull, ids, out.numpy())
        yield Pair("pull of new rows", looped(pull, cluster), "normal_", looped(out.normal_))
        yield Pair("push of new rows", partial(push_after, 0), "their second push", partial(push_after, 1))


def whole_tables(size: int) -> Iterator[Pair]:
    """The rows are not flushed, as most of those that a replicated shard has got recently."""
    ids, rows = np.arange(size), random_rows(size, 16)
    with system.local(1, 1, server_args=["--flush-interval-ms", "3600000", "--restart-seconds", "3600"]) as cluster:
        table = cluster.create_table("rows", 16, es.SGD())
        table.assign(ids, rows)
        scan = once(lambda: sum(len(some) for some, _ in table.scan()), cluster)
        yield Pair("scan", scan, "pull", once(partial(table.pull, ids), cluster))
        yield Pair("size", looped(table.size, cluster), "pull of one row", looped(partial(table.pull, [0]), cluster))

        def on_a_tenth(action: Callable[[es.Table], object]) -> Cost:
            return cost_of(partial(action, table_of(cluster, "tenth", rows[::10])), cluster)

        remove = partial(on_a_tenth, lambda tenth: tenth.remove(ids[: len(rows[::10])]))
        assign = partial(on_a_tenth, lambda tenth: tenth.assign(ids[: len(rows[::10])], rows[::10]))
        yield Pair("remove of a tenth", remove, "assign", assign)
        yield Pair("clear of a tenth", partial(on_a_tenth, es.Table.clear), "remove", remove)


def searches(size: int) -> Iterator[Pair]:
    rows, queries = random_rows(size, DIM), np.random.default_rng(1).standard_normal((64, DIM), np.float32)

    def best(some: NDArray[np.float32], k: int) -> NDArray[np.intp]:
        scores = some @ rows.T
        found = np.argpartition(scores, -k)[:, -k:]
        return np.take_along_axis(found, np.argsort(-np.take_along_axis(scores, found, 1)), 1)

    with one_node() as cluster:
        table = table_of(cluster, "items", rows)
        for name, some, k in (("one query", queries[:1], 10), ("k=10", queries, 10), ("k=1000", queries, 1000)):
            ours = looped(partial(table.top_k, some, min(k, size)), cluster)
            yield Pair(f"top_k, {name}", ours, "NumPy", looped(partial(best, some, min(k, size))))
        with grpc_calls(cluster) as method:
            call = method("TopK", table=table.name, query={"vectors": queries[0], "k": 10})
            native = looped(partial(table.top_k, queries[:1], 10), cluster)
            yield Pair("gRPC TopK, one query", looped(call, cluster), "top_k", native)


def tensors(size: int) -> Iterator[Pair]:
    values = random_rows(size, 1)[:, 0]
    out = np.zeros_like(values)
    with one_node() as cluster:
        tensor = cluster.create_tensor("dense", size, optimizer=es.SGD(lr=0.1))
        copy, pull = looped(partial(np.copyto, out, values)), looped(partial(tensor.pull, out), cluster)
        yield Pair("Tensor.assign", looped(partial(tensor.assign, values), cluster), "a copy", copy)
        step = looped(lambda: np.subtract(out, 0.1 * values, out=out))
        yield Pair("Tensor.push", looped(partial(tensor.push, values), cluster), "NumPy", step)
        yield Pair("Tensor.pull", pull, "a copy", copy)
        unchanged = partial(tensor.pull_if_newer, out, tensor.pull_if_newer(out))
        yield Pair("pull_if_newer, unchanged", looped(unchanged, cluster), "pull", pull)


def hashing(size: int) -> Iterator[Pair]:
    keys = [f"item/{number}" for number in range(size)]

    def with_hashlib() -> NDArray[np.uint64]:
        return np.frombuffer(b"".join(hashlib.blake2b(key.encode(), digest_size=8).digest() for key in keys), np.uint64)

    yield Pair("hash_ids", looped(partial(es.hash_ids, keys)), "hashlib", looped(with_hashlib))


def data(size: int) -> Iterator[Pair]:
    """JSON lines in five files. Every side ticks after each batch."""
    batch_size, names = 100, (f"reader-{number}" for number in itertools.count())
    per_file = max(size // 5 // batch_size, 1) * batch_size

    def read(file: str) -> Iterator[object]:
        with open(file, "rb") as lines:
            yield from map(json.loads, lines)

    def by_hand(_: es.Worker) -> Iterator[list[object]]:
        samples = itertools.chain.from_iterable(map(read, files))
        return iter(lambda: list(itertools.islice(samples, batch_size)), [])

    def consume(batches_of: Callable[[es.Worker], Iterable[list[object]]]) -> None:
        left = per_file * len(files)
        with cluster.job(next(names), 1).worker(0) as worker:
            for batch in batches_of(worker):
                worker.tick()
                left -= len(batch)
                if not left:
                    return

    with one_node() as cluster, scratch() as folder:
        files = [str(folder / f"part-{number}") for number in range(5)]
        for file in files:
            Path(file).write_text("".join(json.dumps({"item": at, "seen": [at] * 5}) + "\n" for at in range(per_file)))
        plain = once(partial(consume, by_hand), cluster)
        leased = once(lambda: consume(es.Partitions(files, batch_size, read).batches), cluster)
        streamed = once(lambda: consume(es.Stream(es.Files(folder, json.loads), batch_size, 0.01).batches), cluster)
        yield Pair("Partitions", leased, "reading the files", plain)
        yield Pair("Stream of Files", streamed, "reading the files", plain)


CASES = {
    "batches": Case(batches, (100, 1000), "ids"),
    "new-rows": Case(new_rows, (10_000, 100_000), "rows"),
    "whole-tables": Case(whole_tables, (200_000, 2_000_000), "rows"),
    "search": Case(searches, (20_000, 200_000), "rows"),
    "tensors": Case(tensors, (250_000, 2_500_000), "floats"),
    "hashing": Case(hashing, (10_000, 100_000), "keys"),
    "data": Case(data, (5000, 50_000), "samples"),
}
