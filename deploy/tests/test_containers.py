"""The services of deploy/compose.yaml, as containers of the server image under systemd-nspawn and under crun."""

import concurrent.futures
import contextlib
import json
import os
import pathlib
import re
import threading

import numpy as np
import pytest
from roots import OUTCOME
from runtimes import Crun, Nspawn
from support import ROOT, request, run, wait_for

import evershard as es

USER = 10001
HTTP_PORTS = (7401, 7411, 7421)


@pytest.fixture(scope="module")
def services():
    done = run("docker-compose", "--file", ROOT / "deploy/compose.yaml", "config", "--format=json")
    assert not done.stderr
    return json.loads(done.stdout)["services"]


@pytest.fixture(params=[Nspawn, Crun])
def nodes(request, network, services, tmp_path):
    outcome = json.loads(OUTCOME.read_text())
    assert "config" in outcome, outcome["failed"]
    nodes = {name: request.param(outcome["config"], service, tmp_path / name) for name, service in services.items()}
    with contextlib.ExitStack() as stack:
        for node in nodes.values():
            stack.callback(node.remove)
        certs = nodes.pop("certs")
        certs.start()
        code, error = certs.wait(), certs.log.read_text().strip()
        if "cgroups in hybrid mode not supported" in error:
            pytest.skip(f"crun cannot run a container here: {error}")
        assert code == 0, error
        # Every `up` runs it again.
        certs.start()
        assert certs.wait() == 0, certs.log.read_text()
        yield list(nodes.values())


def start(nodes):
    for node in nodes:
        node.start()
    try:
        wait_for("the cluster", lambda: all(request("127.0.0.1", port, "/readyz")[0] == 200 for port in HTTP_PORTS))
    finally:
        print(*[node.log.read_text()[-2000:] for node in nodes], sep="\n")


def test_the_server_has_no_privileges_and_can_write_only_to_its_volume(nodes):
    start(nodes)
    process = pathlib.Path(f"/proc/{nodes[0].pids()[0]}")
    status = dict(re.findall(r"(?m)^(\w+):\t(\w+)", (process / "status").read_text()))
    expected = {"Name": "evershard", "Uid": str(USER), "Gid": str(USER), "CapBnd": "0" * 16, "NoNewPrivs": "1"}
    assert {name: status[name] for name in expected} == expected
    paths = ["/", "/etc", "/etc/evershard", "/usr/local/bin", "/var/lib", "/var/lib/evershard"]
    writable = [path for path in paths if not os.statvfs(f"{process}/root{path}").f_flag & os.ST_RDONLY]
    assert writable == ["/var/lib/evershard"]


def test_the_memory_limit_is_enforced_and_sets_the_budget(nodes):
    node = nodes[0]
    if not node.limits_memory:
        pytest.skip("the memory limit of systemd-nspawn needs cgroup v1")
    node.start("evershard", "server", "--print-config")
    assert node.wait() == 0
    budget = int(re.search(r"memory_budget = (\d+)", node.log.read_text())[1])
    assert budget == pytest.approx(0.6 * (node.memory_limit - (512 << 20)), rel=0.01)
    node.memory_limit = 64 << 20
    for mebibytes, code in [(16, 0), (128, 128 + 9)]:
        # The shell outlives dd, and reports its signal.
        node.start("sh", "-c", f"dd if=/dev/zero of=/dev/null count=1 bs={mebibytes}M; exit $?")
        assert node.wait() == code, node.log.read_text()


def test_the_trial_trains_through_a_kill_of_each_node_and_keeps_its_rows(nodes, services, tmp_path):
    endpoints, ids = services["node1"]["environment"]["EVERSHARD_PEERS"], np.arange(1000)
    pushes, finished = 0, threading.Event()
    certs = tmp_path / "volumes/certs/certs"
    credentials = {"tls_ca": certs / "ca.crt", "token_file": certs / "train.token"}

    def train(table):
        nonlocal pushes
        while not finished.is_set():
            table.push(ids, np.ones((len(ids), 8)))
            pushes += 1

    def wait_for_pushes():
        goal = pushes + 20
        wait_for("pushes", lambda: pushes >= goal or training.done())

    start(nodes)
    with pytest.raises(es.AccessDenied):
        es.connect(endpoints, tls_ca=certs / "ca.crt")
    with es.connect(endpoints, **credentials) as cluster, concurrent.futures.ThreadPoolExecutor() as pool:
        table = cluster.create_table("items", dim=8, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
        training = pool.submit(train, table)
        try:
            for node in nodes:
                wait_for_pushes()
                node.stop(9)
                wait_for_pushes()
                start([node])
        finally:
            finished.set()
        training.result()
    assert [node.stop(15) for node in nodes] == [0, 0, 0]
    start(nodes)
    with es.connect(endpoints, **credentials) as cluster:
        assert (cluster.table("items").pull(ids) == -pushes).all()
