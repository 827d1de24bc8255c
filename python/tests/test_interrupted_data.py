"""Clusters of old cluster versions, killed in the middle of an operation, open with exactly the right rows.

Each archive in released/interrupted/ holds the data directories of three nodes, and is named after the operation, the
cluster version and the phase. record_interrupted.py writes them. Two ranks had finished STEPS steps, and the checkpoint
"early" is of CHECKPOINT_STEPS steps.
"""

import contextlib
import http.client
import json
import lzma
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from corpus.script import eventually

import evershard as es
from evershard.local import find_binary

FIXTURES = Path(__file__).parent / "released" / "interrupted"
FLAGS = ["--log-segment-bytes", str(1 << 20), "--auto-balance=false"]
IDS = np.arange(120)
RANKS = 2
SHARDS = 3
CHECKPOINT_STEPS = 2
STEPS = 4
#: All values are small multiples of a power of two, so the arithmetic is exact.
OPTIMIZER = es.SGD(lr=1.0, momentum=0.5)


def gradients(step, rank):
    return ((IDS[:, None] * (step + 1) + np.arange(2) + 3 * rank) % 7 + 1).astype("f4")


def rows_after(steps):
    """The table after these steps. The momentum makes it depend on their order, and on the optimizer's state."""
    rows = np.zeros((len(IDS), 2), "f4")
    momentum = np.zeros_like(rows)
    for step in steps:
        momentum = momentum / 2 + sum(gradients(step, rank) for rank in range(RANKS))
        rows -= momentum
    return rows


def train(endpoints, until):
    """Continues each rank from its stored cursor."""

    def train_rank(rank):
        with es.connect(endpoints) as cluster, cluster.job("job", RANKS, on_dead_worker="wait").worker(rank) as worker:
            joined.wait(60)  # No step waits for a rank that has left.
            for step in range(int(worker.cursor or 0), until):
                worker.push(cluster.table("items"), IDS, gradients(step, rank))
                worker.tick(cursor=b"%d" % (step + 1))

    joined = threading.Barrier(RANKS)
    # Not a `with` block, which would wait for a rank that hangs.
    ranks = ThreadPoolExecutor(RANKS)
    list(ranks.map(train_rank, range(RANKS), timeout=120))
    ranks.shutdown()


def ctl_command(endpoints, *words):
    return [Path(find_binary()).with_name("evershardctl"), "--endpoints", ",".join(endpoints), "--output=json", *words]


def ctl(cluster, *words):
    return json.loads(subprocess.check_output(ctl_command(cluster.endpoints, *words), timeout=120))


def assert_has_rows(cluster, steps):
    table = cluster.table("items")
    np.testing.assert_array_equal(table.pull(IDS), rows_after(steps))
    assert table.size() == len(IDS)


def assert_continues(cluster, steps, clock):
    """The table has `steps`, and the job continues at step `clock`."""
    assert_has_rows(cluster, steps)
    train(cluster.endpoints, until=clock + 2)
    assert_has_rows(cluster, [*steps, clock, clock + 1])
    shards = ctl(cluster, "scrub")["shards"]
    assert shards and all(shard["equal"] for shard in shards), shards
    assert cluster.routing()["cluster_version"] >= 15


def count_shards(cluster):
    return len(cluster.routing()["shards"])


def restore_again(cluster, directory, **options):
    """The new meta leader refuses a restore until it has aborted the interrupted one."""

    def restores():
        with contextlib.suppress(es.Unavailable):
            return cluster.restore((directory / "checkpoints").as_uri(), "early", **options)

    assert eventually(restores, 60)


def unpack(case, directory):
    # A minimal Debian has no xz program.
    archive = lzma.decompress((FIXTURES / f"{case}.tar.xz").read_bytes())
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)


@pytest.fixture
def opened(case, binary, tmp_path):
    unpack(case, tmp_path)
    with es.local(dir=tmp_path / "cluster", server_args=FLAGS) as cluster:
        yield cluster


@pytest.mark.parametrize("case", ["split-6-copying", "split-6-frozen", "split-6-swapped", "split-13-frozen"])
def test_a_split_ends(opened):
    assert eventually(lambda: count_shards(opened) == SHARDS + 1, 60)
    assert_continues(opened, range(STEPS), STEPS)


@pytest.mark.parametrize("case", ["restore-4-sealed", "restore-13-sealed"])
def test_a_committed_restore_ends(opened):
    assert eventually(lambda: count_shards(opened) == SHARDS - 1, 60)
    assert_continues(opened, range(CHECKPOINT_STEPS), CHECKPOINT_STEPS)


@pytest.mark.parametrize("case", ["restore-4-filled"])
def test_an_uncommitted_restore_changes_nothing_and_can_be_repeated(opened, tmp_path):
    assert_continues(opened, range(STEPS), STEPS)
    assert count_shards(opened) == SHARDS
    restore_again(opened, tmp_path, shards=SHARDS - 1)
    assert count_shards(opened) == SHARDS - 1
    assert_continues(opened, range(CHECKPOINT_STEPS), CHECKPOINT_STEPS)


# Below version 9, one node copied all rows of a table restore.
@pytest.mark.parametrize("case", ["tables-8-filled"])
def test_an_uncommitted_table_restore_changes_nothing_and_can_be_repeated(opened, tmp_path):
    assert_continues(opened, range(STEPS), STEPS)
    restore_again(opened, tmp_path, tables=["items"])
    assert_continues(opened, range(CHECKPOINT_STEPS), STEPS + 2)


@pytest.mark.parametrize("case", ["tables-8-swapped"])
def test_a_committed_table_restore_ends(opened):
    # Clients read the former table until the new meta leader has dropped it.
    restored = rows_after(range(CHECKPOINT_STEPS))
    assert eventually(lambda: np.array_equal(opened.table("items").pull(IDS), restored), 60)
    assert_continues(opened, range(CHECKPOINT_STEPS), STEPS)


# Below version 7, the shards applied a published step from their buffers, so the ranks must send it again.
@pytest.mark.parametrize(("case", "is_partly_applied"), [("step-6-published", False), ("step-6-partly-applied", True)])
def test_a_published_step_counts_once(opened, is_partly_applied):
    rows = opened.table("items").pull(IDS)
    has_step = (rows == rows_after(range(STEPS + 1))).all(axis=1)
    lacks_step = (rows == rows_after(range(STEPS))).all(axis=1)
    assert (has_step | lacks_step).all()
    assert lacks_step.any()
    assert has_step.any() == is_partly_applied
    train(opened.endpoints, until=STEPS + 1)
    assert_continues(opened, range(STEPS + 1), STEPS + 1)


@pytest.mark.parametrize("case", ["step-7-published", "step-7-partly-applied"])
def test_a_decided_step_ends_without_its_ranks(opened):
    assert eventually(lambda: all(rank["clock"] == STEPS + 1 for rank in opened.jobs()[0]["workers"]), 60)
    assert_continues(opened, range(STEPS + 1), STEPS + 1)


def status_code(port, path):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
    with contextlib.suppress(OSError), contextlib.closing(connection):
        connection.request("GET", path)
        return connection.getresponse().status


def test_a_majority_of_plain_servers_raises_the_version_before_it_is_ready(binary, tmp_path):
    """`es.local` raises the version too, so this starts the nodes as an operator does. The third stays dead."""

    def start(node):
        port = first_port + 2 * (node - 1)
        flags = [f"--node-id={node}", f"--listen=127.0.0.1:{port}", f"--http=127.0.0.1:{port + 1}", *FLAGS]
        server = subprocess.Popen([binary, "server", f"--data={tmp_path}/cluster/node-{node}/data", *flags])
        servers.enter_context(server)
        servers.callback(server.kill)
        assert eventually(lambda: status_code(port + 1, "/livez") == 200, 60)

    unpack("restore-4-filled", tmp_path)
    first_port = json.loads((tmp_path / "cluster/dev.json").read_text())["base_port"]
    with contextlib.ExitStack() as servers:
        start(1)
        assert status_code(first_port + 1, "/readyz") == 503
        start(2)
        assert eventually(lambda: status_code(first_port + 1, "/readyz") == 200, 60)
        with es.connect(f"127.0.0.1:{first_port}") as cluster:
            assert cluster.routing()["cluster_version"] == 15
            train(cluster.endpoints, until=STEPS + 1)
            assert_has_rows(cluster, range(STEPS + 1))
