"""A release of the servers' chart, and a table that shows whether it has lost or repeated a push."""

import concurrent.futures
import contextlib
import json
import threading

import numpy as np
from support import request, run, wait_for

import evershard as es

from . import manual
from .rig.cluster import NAMESPACE, is_ready

DOMAIN = f"evershard.{NAMESPACE}.svc.cluster.local"
IDS = np.arange(256)
#: All machines share the host's cores and disk, so the servers ask for little, and wait longer for each other.
VALUES = {
    "checkpointClaim": "checkpoints",
    "bootstrap": {"shards": 2, "replicas": 3},
    "resources": {"requests": {"cpu": "250m", "memory": "1Gi"}, "limits": {"memory": "1Gi"}},
    "config": {"heartbeat_ms": 100, "election_min_ms": 500, "election_max_ms": 1000, "disk_stall_ms": 10_000},
}


class Servers:
    def __init__(self, cluster, reader):
        self.cluster = cluster
        self.reader = reader
        self.values = dict(VALUES)
        self.pushes = 0
        self._id = None
        self._first_values = (reader.home / "evershard.yaml").read_text()

    def set_values(self, **values):
        self.values |= values
        self.reader.write_values("evershard.yaml", self._first_values, **self.values)

    def install(self, command=None, **values):
        self.set_values(**values)
        done = self.reader.shell(command or manual.block("helm install evershard "))
        assert "PodSecurity" not in done.stderr
        self.wait_ready()
        with self.connect() as connection:
            if self._id is None:
                self._id = connection.routing()["cluster_id"]
                connection.create_table("count", dim=1, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())

    def upgrade(self, **values):
        self.set_values(**values)
        self.reader.shell(manual.block("helm upgrade"))

    def remove(self):
        """Deletes the release with its volumes."""
        self.cluster.power_on_all()
        run("helm", "uninstall", "evershard", "--ignore-not-found")
        run("kubectl", "delete", "pods,pvc", "--selector=app.kubernetes.io/name=evershard")
        (self.reader.home / "evershard.yaml").write_text(self._first_values)

    def pods(self):
        return self.cluster.pods(name="evershard", component="server")

    def ready(self):
        return sorted(name for name, pod in self.pods().items() if is_ready(pod))

    def uids(self):
        return {pod["metadata"]["uid"] for pod in self.pods().values()}

    def connect(self, ordinals=(0, 1, 2)):
        endpoints = [f"https://evershard-{ordinal}.{DOMAIN}:7400" for ordinal in ordinals]
        files = {"tls_ca": str(self.reader.certs / "ca.crt"), "token_file": str(self.reader.certs / "train.token")}
        return es.connect(endpoints, timeout=90, **files)

    def dashboard(self, ordinal, token):
        host = f"evershard-{ordinal}.{DOMAIN}"
        return request(host, 7401, "/api/cluster", ca=self.reader.certs / "ca.crt", token=token)

    def token(self, name):
        return (self.reader.certs / f"{name}.token").read_text().strip()

    def zones(self):
        return [node["zone"] for node in json.loads(self.dashboard(0, self.token("read"))[1])["nodes"]]

    def wait_ready(self):
        nodes = self.values.get("nodes", 3)
        wait_for(f"{nodes} ready pods", lambda: len(self.ready()) == len(self.pods()) == nodes, 240)
        wait_for("health", lambda: self.reader.shell("ctl health --ignore-runs", check=False).returncode == 0, 120)

    def wait_replaced(self, uids):
        """Waits for a rolling update, which must never stop two pods at once."""

        def is_done():
            ready = self.ready()
            assert len(ready) >= 2
            return len(ready) == 3 and not uids & self.uids()

        wait_for("the rolling update", is_done, 400)

    def assert_intact(self):
        """Every pod is in the first cluster, which has each acknowledged push once on equal replicas."""
        self.wait_ready()
        ordinals = range(self.values.get("nodes", 3))
        addresses = {ordinal + 1: f"https://evershard-{ordinal}.{DOMAIN}:7400" for ordinal in ordinals}
        for ordinal in ordinals:
            with self.connect([ordinal]) as connection:
                routing = connection.routing()
                assert routing["cluster_id"] == self._id
                assert {node["id"]: node["address"] for node in routing["nodes"]} == addresses
                assert (connection.table("count").pull(IDS) == -self.pushes).all()
        self.reader.shell("ctl scrub")

    @contextlib.contextmanager
    def pushing(self):
        """Pushes throughout the block. No push may fail."""
        stop = threading.Event()
        before = self.pushes

        def push(table):
            while not stop.wait(0.1):
                table.push(IDS, np.ones((len(IDS), 1)))
                self.pushes += 1

        with self.connect() as connection, concurrent.futures.ThreadPoolExecutor() as pool:
            pusher = pool.submit(push, connection.table("count"))
            try:
                wait_for("a first push", lambda: self.pushes > before or pusher.done())
                yield
            finally:
                stop.set()
            pusher.result()
