"""Asynchronous pushes whose handles nobody waits for: they apply, or their errors are raised."""

import contextlib
import os
import signal
import subprocess
import sys
import threading

import numpy as np
import pytest
from teams import eventually

import evershard as es

IDS = np.arange(2000)
ONES = np.ones((len(IDS), 8), np.float32)
SCRIPT = """
import sys, numpy as np, evershard as es
endpoint, name, is_dropped = sys.argv[1:]
table = es.connect(endpoint).table(name)
if is_dropped == "True":
    es.connect(endpoint).drop_table(name)
print("ready", flush=True)
input()
for _ in range(1 if is_dropped == "True" else 10):
    table.push_async(np.arange(2000), np.ones((2000, 8)))
"""


@pytest.fixture
def table(small, name):
    """Of a connection of its own."""
    with es.connect(small.endpoints) as client:
        yield client.create_table(name, 8, es.SGD(lr=1.0))


@contextlib.contextmanager
def slow(cluster):
    """The server stands still at first, so that the pushes are in flight when the block's code has sent them."""
    os.kill(cluster.pid(1), signal.SIGSTOP)
    thaw = threading.Timer(0.3, os.kill, (cluster.pid(1), signal.SIGCONT))
    thaw.start()
    try:
        yield
    finally:
        thaw.join()


def failing_push(small, table):
    """The table's own connection learns of the drop only from the push."""
    small.drop_table(table.name)
    return table.push_async(IDS, ONES)


def test_close_waits_for_tables_and_tensors(small, table):
    tensor = table.cluster.create_tensor(f"{table.name}-dense", 4, optimizer=es.SGD(lr=1.0))
    with slow(small):
        for _ in range(10):
            table.push_async(IDS, ONES)
            tensor.push_async(np.ones(4))
            table.cluster.push_many_async([(table, IDS, ONES), (tensor, np.ones(4))])
        table.cluster.close()
    assert (small.table(table.name).pull(IDS) == -20).all()
    assert (small.tensor(tensor.name).pull() == -20).all()


def test_close_raises_an_unseen_error_once(small, table):
    failing_push(small, table)
    with pytest.raises(es.UnknownTable):
        table.cluster.close()
    table.cluster.close()


def test_an_error_that_wait_has_raised_is_not_raised_again(small, table):
    with pytest.raises(es.UnknownTable):
        failing_push(small, table).wait()
    table.cluster.close()


def test_the_next_push_raises_the_error_of_a_dropped_handle_and_is_not_sent(small, table):
    other = table.cluster.create_table(f"{table.name}-other", 8, es.SGD(lr=1.0))
    handle = failing_push(small, table)
    eventually(handle.done)
    # The caller may still wait for a handle that it has.
    other.push_async(IDS, ONES).wait()
    del handle
    with pytest.raises(es.UnknownTable):
        other.push_async(IDS, ONES)
    other.push_async(IDS, ONES).wait()
    assert (other.pull(IDS) == -2).all()


@pytest.mark.parametrize("is_dropped", [False, True])
def test_the_exit_waits_and_reports_an_error_in_its_status(small, table, is_dropped):
    command = [sys.executable, "-c", SCRIPT, small.endpoints[0], table.name, str(is_dropped)]
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    with subprocess.Popen(command, text=True, **pipes) as script:
        script.stdout.readline()
        with slow(small):
            _, errors = script.communicate("\n", timeout=120)
    assert (script.returncode, "UnknownTable" in errors) == (is_dropped, is_dropped), errors
    assert is_dropped or (table.pull(IDS) == -10).all()
