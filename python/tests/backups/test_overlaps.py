"""Restores, checkpoints, leader changes and recoveries that overlap with the work of other clients."""

import contextlib
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from conftest import CALM
from teams import eventually
from test_plain_grpc import connected

import evershard as es
from evershard import ctl

IDS = np.arange(1000)
ONES = np.ones((len(IDS), 4), np.float32)
STILL = [*CALM, "--auto-balance=false"]


def team(cluster, name):
    return es.connect(cluster.endpoints, namespace=name)


def test_no_write_is_lost_once_a_restore_is_visible(binary, tmp_path, monkeypatch):
    hold, url = tmp_path / "hold", (tmp_path / "checkpoints").as_uri()
    monkeypatch.setenv("EVERSHARD_FAILPOINTS", f"some_tables::flipped=hang@{hold}")
    try:
        cluster = es.local(1, 2, durability="memory")
    except es.EvershardError as error:
        pytest.skip(str(error))
    with cluster, ThreadPoolExecutor(2) as pool:
        admin, observer, writer = (team(cluster, "ads") for _ in range(3))
        table = writer.create_table("items", 1)
        admin.checkpoint(url, "empty")
        table.assign([1], [[1.0]])
        hold.touch()
        restoring = pool.submit(admin.restore, url, "empty")
        eventually(hold.with_suffix(".waits").exists)
        # The meta group has replaced the table, and the shards do not know yet.
        seen = pool.submit(lambda: observer.table("items").pull([1])[0, 0])
        with contextlib.suppress(TimeoutError):
            seen.exception(2)
        is_visible, acknowledged = seen.done() and seen.result() == 0, 0
        with contextlib.suppress(es.UnknownTable):
            table.add([2], [[1.0]])
            acknowledged = 1
        hold.unlink()
        restoring.result()
        assert admin.table("items").pull([1, 2])[:, 0].tolist() == [0, acknowledged * is_visible]


def test_a_checkpoint_holds_no_gradient_of_another_namespace(small, name, tmp_path):
    own, other, stop = team(small, name), team(small, f"{name}-other"), threading.Event()
    own.create_table("items", 1).assign([1], [[1.0]])
    gradient = np.float32(1234.5678) + np.arange(32, dtype=np.float32)

    def train():
        table = other.create_table("private", len(gradient), es.SGD(lr=1e-3))
        with other.job("ml", 1, lease=60).worker(0) as worker:
            while not stop.is_set():
                worker.push(table, np.arange(10_000), np.tile(gradient, (10_000, 1)))
                worker.tick()
        other.remove_job("ml")
        other.drop_table("private")

    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(train)
        try:
            for number in range(12):
                own.checkpoint(tmp_path.as_uri(), f"c{number}")
        finally:
            stop.set()
        training.result()
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert files
    assert [path.name for path in files if gradient.tobytes() in path.read_bytes()] == []


def test_a_copied_checkpoint_of_another_namespace_is_not_built_upon(small, name, tmp_path):
    own, other, url = team(small, name), team(small, f"{name}-other"), tmp_path.as_uri()
    own.create_table("items", 4).assign(IDS, ONES)
    other.create_table("items", 4).assign(IDS, 2 * ONES)
    other.checkpoint(url, "theirs")
    directories = tmp_path / "evershard-namespaces"
    shutil.copytree(directories / other.namespace, directories / own.namespace)
    own.checkpoint(url, "ours")
    own.restore(url, "ours")
    assert np.array_equal(own.table("items").pull(IDS), ONES)


def test_checkpoints_of_many_namespaces_wait_their_turn(small, name, tmp_path):
    teams = [team(small, f"{name}-{number}") for number in range(10)]
    for one in teams:
        one.create_table("items", 32).assign(np.arange(20_000), np.ones((20_000, 32), np.float32))
    with ThreadPoolExecutor(len(teams)) as pool:
        list(pool.map(lambda one: one.checkpoint(tmp_path.as_uri(), "nightly"), teams))
    for one in teams:
        assert [saved["rows"] for saved in one.checkpoints(tmp_path.as_uri())] == [20_000]
        one.drop_table("items")


def test_a_handle_never_reaches_the_table_that_a_restore_gives_its_number(binary, tmp_path):
    with es.local(1, 1, durability="memory") as production:
        production.create_table("users", 1).assign([7], [[1.0]])
        production.checkpoint(tmp_path.as_uri(), "nightly")
    with es.local(1, 1, durability="memory") as staging:
        items = es.connect(staging.endpoints).create_table("items", 1, es.SGD(lr=1.0))
        staging.drop_table("items")
        staging.restore(tmp_path.as_uri(), "nightly")
        assert staging.table("users").number == items.number
        calls = [items.size, lambda: items.pull([7]), lambda: next(items.scan()), lambda: items.top_k([[1.0]], 1)]
        calls += [
            lambda: items.add([7], [[9.0]]),
            lambda: items.remove([7]),
            lambda: items.set_optimizer(es.SGD(lr=2.0)),
        ]
        for call in calls:
            with pytest.raises(es.UnknownTable):
                call()
        assert staging.table("users").pull([7])[0, 0] == 1


def test_a_step_whose_pushes_were_accepted_ends_after_a_leader_change(binary, tmp_path):
    def exceed_quota(client):
        ctl.run(cluster, "namespace", "set-quota", client.namespace, "--bytes", "1KiB")
        bulk = client.create_table("bulk", 4)

        def is_refused():
            try:
                bulk.add(IDS + len(IDS) * bulk.size(), ONES)
            except es.TooLarge:
                return True

        eventually(is_refused)

    events = {
        "quota": exceed_quota,
        "restore": lambda client: client.restore(tmp_path.as_uri(), "start", tables=["other"]),
        "drop": lambda client: client.drop_table("other"),
    }
    with es.local(3, 1, durability="memory", server_args=STILL) as cluster:
        started = []
        for namespace, event in events.items():
            client = team(cluster, namespace)
            kept, other = (client.create_table(name, 4, es.SGD(lr=1.0)) for name in ("kept", "other"))
            client.checkpoint(tmp_path.as_uri(), "start")
            worker = client.job("ml", 1, lease=60).worker(0)
            worker.push_many([(kept, IDS, -ONES), (other, IDS, -ONES)])
            event(client)
            started.append((worker, kept))
        ctl.run(cluster, "shard", "transfer-leader", "0", "--to", str(cluster.routing()["shards"][0]["leader"] % 3 + 1))
        for worker, kept in started:
            worker.tick()
            assert np.array_equal(kept.pull(IDS), ONES)


def test_cancelled_plain_pushes_leave_no_sessions(binary, v1):
    with es.local(1, 2) as cluster, connected(v1, cluster) as (node,):
        table = cluster.create_table("items", 1)
        request = v1.table_pb2.TablePushRequest(table="items", ids=[7], values=[1.0], operation="ADD")
        for _ in range(100):
            calls = [node.stub.Push.future(request, timeout=60) for _ in range(8)]
            calls[0].result()
            for call in calls:
                call.cancel()
        assert table.pull([7])[0, 0] >= 100
        # Session numbers grow by at most 2^32, and a node has at most 128 calls open.
        assert node.open_session() < 128 * 2**32


def test_a_recovered_shard_gets_the_tables_that_its_survivor_missed(binary, tmp_path):
    # The shard is on nodes 1 to 3. The meta group is on all five, and keeps its quorum.
    with es.local(5, 1, server_args=STILL) as cluster:
        cluster.create_table("old", 4).assign(IDS, ONES)
        words = [
            "--survivor",
            cluster.endpoints[0],
            "--lost-nodes",
            "2,3",
            "--cluster-id",
            cluster.routing()["cluster_id"],
        ]
        cluster.kill_node(1)
        cluster.create_table("new", 4)
        for node in (2, 3):
            cluster.kill_node(node)
            shutil.rmtree(cluster.dir / f"node-{node}" / "data")
        cluster.start_node(1)
        eventually(lambda: ctl.run(cluster, "cluster", "unsafe-recover", *words, "--yes"))
        table = es.connect(cluster.endpoints).table("new")
        eventually(lambda: table.assign(IDS, ONES) is None)
        assert table.size() == len(IDS)
