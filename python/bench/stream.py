"""Events per second of `es.Stream` over those of a bare Kafka consumer with the same decode: `make bench-stream`.

Both read the same topic of librdkafka's mock broker in turns, with the same client settings. The stream's loop ticks
after every batch, so its time includes a BSP step that commits the offsets, during which it decodes the next batch.
Each pass is timed from its first batch on. CPU time is that of this process, which includes the broker.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import random
import statistics
import time
import timeit
from collections.abc import Callable, Iterator
from typing import Any

import cli
import report
import system_evershard as system
from workload import Workload

import evershard as es

#: The mock keeps 5 MiB of each of a topic's partitions.
PARTITIONS, EVENTS = 4, 200_000


def options(add: cli.Add) -> None:
    add("--rounds", type=cli.count, default=7, help="passes over the topic, for each consumer and batch size")
    add("--batches", type=cli.count, nargs="+", default=[Workload.batch, 1024, 256], help="batch sizes")
    add("--replicas", type=int, default=3)


def fill(producer: Any) -> None:
    generator = random.Random(0)
    for at in range(EVENTS):
        event = {"user": generator.randrange(10**7), "item": generator.randrange(10**6), "time": 1_700_000_000 + at}
        producer.produce("clicks", json.dumps({**event, "label": at % 2}), partition=at % PARTITIONS)
        if at % 10_000 == 0:
            producer.flush()
    producer.flush()


def bare(kafka: Any, source: es.Kafka, size: int) -> Iterator[list[Any]]:
    with contextlib.closing(kafka.Consumer({**source._config, "enable.partition.eof": False})) as consumer:
        consumer.assign([kafka.TopicPartition("clicks", at, 0) for at in range(PARTITIONS)])
        while True:
            yield [json.loads(message.value()) for message in consumer.consume(size, 1.0) if not message.error()]


def streamed(job: es.Job, source: es.Kafka, size: int) -> Iterator[list[Any]]:
    with job.worker(0) as worker, contextlib.suppress(GeneratorExit):
        for batch in es.Stream(source, size).batches(worker):
            yield batch
            worker.tick()


def empty_steps(cluster: es.Cluster) -> list[float]:
    with cluster.job("empty", 1).worker(0) as worker:
        return [1e3 * seconds for seconds in timeit.repeat(worker.tick, repeat=100, number=1)]


def rates(batches: Any, size: int) -> list[float]:
    """Events per second, and per CPU second of this process. The last batch would wait for more events."""
    clocks: list[Callable[[], float]] = [time.perf_counter, time.process_time]
    with contextlib.closing(batches):
        first, events = len(next(filter(None, batches))), 0
        began = [clock() for clock in clocks]
        while first + events + size <= EVENTS:
            events += len(next(batches))
        return [events / (clock() - start) for clock, start in zip(clocks, began)]


def run(args: cli.Args) -> None:
    try:
        import confluent_kafka as kafka
    except ImportError:
        raise cli.UsageError("this benchmark needs confluent-kafka: pip install confluent-kafka") from None
    if max(args.batches) > EVENTS // 10:
        raise cli.UsageError(f"a batch has at most {EVENTS // 10} events, not {max(args.batches)}")
    producer = kafka.Producer({"test.mock.num.brokers": 1, "log_level": 0})
    (broker,) = producer.list_topics("clicks", timeout=30).brokers.values()
    fill(producer)
    source = es.Kafka(f"{broker.host}:{broker.port}", "clicks", json.loads)
    print(f"{EVENTS} JSON events of 4 fields; R={args.replicas}; librdkafka {kafka.libversion()[0]}")
    lines, names = [], map("stream-{}".format, itertools.count())
    with system.local(args.replicas) as cluster:
        print(f"an empty step without a stream: {report.spread(empty_steps(cluster))}")
        for size in args.batches:
            rounds = []
            for _ in range(args.rounds):
                peer = rates(bare(kafka, source, size), size)
                own = rates(streamed(cluster.job(next(names), 1), source, size), size)
                rounds.append([peer[0], own[0], own[0] / peer[0], own[1] / peer[1]])
            peer_rate, rate, ratio, by_cpu = map(statistics.median, zip(*rounds))
            figures = [f"{figure:.2f}" for figure in (1e3 * size / rate, ratio, by_cpu)]
            lines.append([str(size), f"{peer_rate:.0f}", f"{rate:.0f}", *figures])
    header = ["batch", "bare events/s", "stream events/s", "ms per batch", "ratio", "ratio by CPU time"]
    print(report.table(header, lines))
