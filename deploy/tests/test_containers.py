"""The services of deploy/compose.yaml, as containers of the server image and as plain processes. No engine runs."""

import concurrent.futures
import contextlib
import json
import os
import subprocess
import threading

import numpy as np
import pytest
from hosts import Host
from roots import IMAGE, OUTCOME, default_spec
from support import BIN, ROOT, request, run, wait_for

import evershard as es

USER = 10001
HTTP_PORTS = (7401, 7411, 7421)


@pytest.fixture(scope="module")
def services():
    done = run("docker-compose", "--file", ROOT / "deploy/compose.yaml", "config", "--format=json")
    assert not done.stderr
    return json.loads(done.stdout)["services"]


class Process:
    """Runs a service's command as the image's user, who can write only to the volume. There is no memory limit."""

    def __init__(self, network, name, service, volume):
        self._service, self._host = service, Host(network, name)
        self._host.enter = []  # network_mode: host
        cache = os.environ["EVERSHARD_CACHE"]  # A development build links to RocksDB in here.
        self._host.mounts |= {"/usr/local/bin": (BIN, "ro"), cache: (cache, "ro")}
        self._host.mounts[service["volumes"][0]["target"]] = (volume, "rw")
        self.log, self.remove = self._host.log, self._host.destroy

    def start(self):
        command = ["/usr/local/bin/evershard", *self._service["command"]]
        self._process = self._host.start(command, self._service["environment"], f"{USER}:{USER}")

    def stop(self, signal):
        self._process.send_signal(signal)
        return self._process.wait(60)


class Container:
    """Runs a service under crun. The user, entry point and working directory come from the image."""

    def __init__(self, network, name, service, volume):
        outcome = json.loads(OUTCOME.read_text())
        if "skipped" in outcome:
            pytest.skip(outcome["skipped"])
        assert "config" in outcome, outcome["failed"]
        image, target = outcome["config"], service["volumes"][0]["target"]
        assert image["User"] == f"{USER}:{USER}"
        # An engine gives a new volume the owner of the image's directory.
        assert (IMAGE / target.lstrip("/")).stat().st_uid == USER

        self._name, self._bundle = f"evershard-test-{name}", volume.with_suffix(".bundle")
        self._bundle.mkdir()
        self.log = self._bundle / "log"
        self._limit = int(service["mem_limit"])
        spec = default_spec(self._bundle, IMAGE)
        spec["root"]["readonly"] = service["read_only"]
        spec["mounts"].append({"destination": target, "type": "bind", "source": str(volume), "options": ["bind"]})
        spec["linux"]["namespaces"] = [kind for kind in spec["linux"]["namespaces"] if kind["type"] != "network"]
        spec["linux"]["resources"]["memory"] = {"limit": self._limit}
        spec["process"] |= {
            "args": image["Entrypoint"] + service["command"],
            "env": image["Env"] + [f"{key}={value}" for key, value in service["environment"].items()],
            "cwd": image["WorkingDir"],
            "user": {"uid": USER, "gid": USER},
            "capabilities": {},
            "rlimits": [],
        }
        (self._bundle / "config.json").write_text(json.dumps(spec))

    def start(self):
        with open(self.log, "a") as log:
            command = ["crun", "run", "--bundle", self._bundle, self._name]
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def stop(self, signal):
        settings = run("crun", "exec", self._name, "evershard", "server", "--print-config").stdout
        assert 0 < int(settings.split("memory_budget = ")[1].split()[0]) < self._limit
        run("crun", "kill", self._name, signal)
        return self._process.wait(60)

    def remove(self):
        run("crun", "delete", "--force", self._name, check=False)


@pytest.fixture(params=[Container, Process])
def nodes(request, network, services, tmp_path):
    nodes = []
    with contextlib.ExitStack() as stack:
        for name, service in services.items():
            assert service["network_mode"] == "host"
            volume = tmp_path / service["volumes"][0]["source"]
            volume.mkdir()
            os.chown(volume, USER, USER)
            nodes.append(request.param(network, name, service, volume))
            stack.callback(nodes[-1].remove)
        yield nodes


def start(nodes):
    for node in nodes:
        node.start()
    try:
        wait_for("the cluster", lambda: all(request("127.0.0.1", port, "/readyz")[0] == 200 for port in HTTP_PORTS))
    finally:
        print(*[node.log.read_text()[-2000:] for node in nodes], sep="\n")


def test_the_trial_trains_through_a_kill_of_each_node_and_keeps_its_rows(nodes, services):
    endpoints, ids = services["node1"]["environment"]["EVERSHARD_PEERS"], np.arange(1000)
    pushes, finished = 0, threading.Event()

    def train(table):
        nonlocal pushes
        while not finished.is_set():
            table.push(ids, np.ones((len(ids), 8)))
            pushes += 1

    def wait_for_pushes():
        goal = pushes + 20
        wait_for("pushes", lambda: pushes >= goal or training.done())

    start(nodes)
    with es.connect(endpoints) as cluster, concurrent.futures.ThreadPoolExecutor() as pool:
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
    with es.connect(endpoints) as cluster:
        assert (cluster.table("items").pull(ids) == -pushes).all()
