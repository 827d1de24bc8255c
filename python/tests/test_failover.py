"""Servers die while Python pushes: every acknowledged push is there once, and a cluster that is gone is a typed error."""

import collections
import contextlib
import os
import signal
import threading

import numpy as np
import pytest
from processes import freeze

import evershard as es


def busiest(cluster):
    led = collections.Counter(s["leader"] for s in cluster.routing()["shards"])
    led.pop(0, None)
    return led.most_common(1)[0][0]


def test_kill_nine_between_pushes(binary, tmp_path):
    ids = np.arange(512)
    with es.local(3, 4, str(tmp_path), timeout=60.0) as cluster:
        table = cluster.create_table("t", dim=2, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
        account = np.zeros((512, 2), np.int64)
        random = np.random.default_rng(0)

        def push(times):
            for _ in range(times):
                chosen = random.integers(0, 512, 64)
                units = random.integers(1, 4, (64, 2))
                table.push(chosen, units.astype(np.float32))
                np.add.at(account, chosen, units)

        push(20)
        for _ in range(2):
            node = busiest(cluster)
            in_flight = [table.push_async([7], [[1.0, 1.0]]) for _ in range(8)]
            cluster.kill_node(node)
            for handle in in_flight:
                handle.wait()
                account[7] += 1
            push(20)
            cluster.start_node(node)
            push(20)
        assert np.array_equal(table.pull(ids), -account.astype(np.float32))


def test_all_replicas_down(binary, tmp_path):
    with es.local(1, 1, str(tmp_path), timeout=2.0) as cluster:
        table = cluster.create_table("t", dim=1, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
        table.push([1], [[1.0]])
        cluster.kill_node(1)
        with pytest.raises(es.EvershardError):
            table.pull([1])
        with pytest.raises(es.EvershardError):
            table.push([1], [[1.0]])
        cluster.start_node(1)
        again = es.connect(",".join(cluster.endpoints), timeout=30.0)
        assert again.table("t").pull([1])[0, 0] in (-1, -2)  # The push's outcome was unknown, and said to be.
        again.close()


def test_a_retry_that_was_broken_off_can_be_made_again(binary, tmp_path):
    """Ctrl-C while the server stands still: what becomes of the push is told to whoever asks again."""
    with es.local(1, 1, str(tmp_path)) as cluster, es.connect(cluster.endpoints, timeout=4.0) as impatient:
        cluster.create_table("t", dim=1, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
        table = impatient.table("t")
        table.push([1], [[1.0]])
        freeze(cluster.pid(1))
        try:
            with pytest.raises(es.PartialPush) as failed:
                table.push([1], [[1.0]])
            threading.Timer(0.5, signal.pthread_kill, (threading.main_thread().ident, signal.SIGINT)).start()
            with pytest.raises(KeyboardInterrupt):
                failed.value.retry()
        finally:
            os.kill(cluster.pid(1), signal.SIGCONT)
        try:
            failed.value.retry()
        except es.PartialPush as again:
            again.retry()
        assert cluster.table("t").pull([1])[0, 0] == -2


@contextlib.contextmanager
def frozen(cluster):
    freeze(cluster.pid(1))
    try:
        yield
    finally:
        os.kill(cluster.pid(1), signal.SIGCONT)


def test_a_push_that_times_out_says_whether_it_is_safe_to_repeat(binary, tmp_path):
    """Each push has its own decimal digit, so the sum shows how often each was applied."""
    with es.local(1, 1, str(tmp_path)) as cluster, es.connect(cluster.endpoints, timeout=4.0) as client:
        cluster.create_table("t", dim=1, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
        table = client.table("t")

        # The first push needs a session, so it is never sent.
        with frozen(cluster), pytest.raises(es.DeadlineExceeded, match="push"):
            table.push([1], [[1.0]])
        table.push([1], [[10.0]])
        assert table.pull([1])[0, 0] == -10

        with frozen(cluster), pytest.raises(es.PartialPush) as sent:
            table.push([1], [[100.0]])
        assert not isinstance(sent.value, es.Unavailable)
        assert list(sent.value.unknown) == [1]
        sent.value.retry()
        assert table.pull([1])[0, 0] == -110

        with client.job("j", 1, lease=60.0).worker(0) as worker:
            worker.push(table, [1], [[1000.0]])
            with frozen(cluster), pytest.raises(es.DeadlineExceeded):
                worker.push(table, [1], [[10000.0]])
            worker.tick()
        assert table.pull([1])[0, 0] == -1110
