"""One cluster of real processes for all tests; each test has tables of its own.

The binary is $EVERSHARD_BIN, or what `evershard.local.find_binary` finds. Without it, tests that need a cluster are skipped
with the reason; tests of pure Python run all the same.
"""

import itertools
import os
import pathlib
import subprocess
import sys

import pytest

import evershard as es
from evershard.local import find_binary

DEMO = pathlib.Path(__file__).resolve().parents[2] / "demo"
_numbers = itertools.count(1)


@pytest.fixture(scope="session")
def binary():
    """Path of the server binary."""
    try:
        return find_binary()
    except es.InvalidArgument as error:
        if "EVERSHARD_BIN" in os.environ:
            raise
        pytest.skip(str(error))


@pytest.fixture(scope="session")
def cluster(binary, tmp_path_factory):
    """Three nodes, eight shards; kept for the session, so no test may kill its nodes."""
    with es.local(3, 8, str(tmp_path_factory.mktemp("cluster"))) as cluster:
        yield cluster


@pytest.fixture
def name():
    """A table name that no other test uses."""
    return f"test-{next(_numbers)}"


@pytest.fixture
def sgd(cluster, name):
    """A table of dim 4 with SGD, lr = 1, zeros: a pull shows the negated sum of all pushes."""
    return cluster.create_table(name, dim=4, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())


@pytest.fixture(scope="session")
def movielens():
    """The data that the demo and two examples train on: in the cache, or downloaded to it."""
    code = "import sys; sys.path.insert(0, sys.argv[1]); import data; data.ensure_wheel()"
    command = [sys.executable, "-c", code, str(DEMO)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    if done.returncode != 0:
        pytest.skip(f"MovieLens 100k is neither cached nor downloadable: {done.stderr.strip().splitlines()[-1]}")


@pytest.fixture(scope="session")
def small(binary, tmp_path_factory):
    """One node and two shards without fsync, for tests that take many steps."""
    with es.local(1, 2, str(tmp_path_factory.mktemp("small")), durability="memory") as cluster:
        yield cluster


@pytest.fixture
def calls(monkeypatch):
    """The names of the `pull_many` and `push_many` calls of all clusters: one for each round trip."""
    made = []

    def counting(method):
        return lambda *args, **kwargs: made.append(method.__name__) or method(*args, **kwargs)

    for method in (es.Cluster.pull_many, es.Cluster.push_many):
        monkeypatch.setattr(es.Cluster, method.__name__, counting(method))
    return made
