"""Follows docs/operations/upgrade.md under load. No call may fail, and every sum must be exact after every step.

Usage: rolling_upgrade.py OLD_SERVER NEW_SERVER DIRECTORY. scripts/test-upgrade.sh runs it with the previous release's
servers and client.
"""

import contextlib
import http.client
import json
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import numpy as np

import evershard as es
from evershard.local import free_ports

NODES, SPARES, ROWS, DIM = (1, 2, 3), (4, 5, 6), 2000, 8
SUM = {"optimizer": es.SGD(lr=1.0), "initializer": es.Zeros()}
#: Twice the smallest memory budget.
COLD_ROWS, COLD_DIM = 64_000, 128
#: The ranks of a large step push 25 MB, and each of four shards logs 4.6 MB. Neighboring ranks share 6000 rows.
LARGE_ROWS, LARGE_DIM, RANKS, RANK_ROWS, RANK_STRIDE = 40_000, 128, 3, 16_000, 10_000
#: The steps that each client takes in every stage.
SMALL_LOAD = {"direct": 100, "job": 100}
LARGE_LOAD = {**SMALL_LOAD, "large": 3}


def wait_until(condition, what):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.05)


class Servers:
    def __init__(self, directory):
        first = free_ports(2 * len(NODES + SPARES))
        self.directory, self.processes = directory, {}
        self.ports = {node: first + 2 * (node - 1) for node in NODES + SPARES}
        scheme = "https" if "EVERSHARD_TLS_CERT" in os.environ else "http"
        self.urls = {node: f"{scheme}://127.0.0.1:{port}" for node, port in self.ports.items()}
        self.endpoints = ",".join(self.urls[node] for node in NODES)

    def start(self, node, binary, *flags):
        command = [binary, "server", f"--node-id={node}", f"--data={self.directory}/{node}", *flags]
        command += [f"--listen=127.0.0.1:{self.ports[node]}", f"--http=127.0.0.1:{self.ports[node] + 1}"]
        with open(self.directory / f"{node}.log", "ab") as log:
            self.processes[node] = subprocess.Popen(command, stdout=log, stderr=log)
        self.wait_for(node, "/livez")

    def wait_for(self, node, path):
        def responds():
            assert self.processes[node].poll() is None, f"node {node} exited"
            connection = http.client.HTTPConnection("127.0.0.1", self.ports[node] + 1, timeout=5)
            with contextlib.suppress(OSError), contextlib.closing(connection):
                connection.request("GET", path)
                return connection.getresponse().status == 200

        wait_until(responds, f"{path} of node {node}")

    def metric(self, node, name, label=""):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.ports[node] + 1, timeout=5)) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(f"evershard_{name}") and label in line)

    def ctl(self, server, *arguments):
        command = [server.with_name("evershardctl"), "--endpoints", self.endpoints, "--output=json", *arguments]
        return json.loads(subprocess.check_output(command, timeout=120))

    def close(self):
        for process in self.processes.values():
            process.kill()
            process.wait()


class Load:
    """Clients that check their sums after every step.

    `direct` and `job` have a table and a tensor each, and push directly or through a synchronous job. `large` is a
    synchronous job of several ranks.
    """

    def __init__(self, endpoints, stage_steps):
        self.stage_steps, self.steps, self.stop = stage_steps, dict.fromkeys(stage_steps, 0), threading.Event()
        pool = ThreadPoolExecutor(len(self.steps))
        self.clients = [
            pool.submit(self.run_large if name == "large" else self.run, endpoints, name) for name in self.steps
        ]

    def run(self, endpoints, name):
        with es.connect(endpoints) as cluster:
            table, dense = cluster.create_table(name, dim=DIM, **SUM), cluster.create_tensor(f"{name}.sum", DIM, **SUM)
            worker = cluster.job(name, workers=1, staleness=0).worker(0) if name == "job" else None
            random, sums = np.random.default_rng(0), np.zeros((ROWS, DIM), np.float32)
            while not self.stop.is_set():
                ids, grads = random.integers(0, ROWS, 200), random.integers(-3, 4, (200, DIM)).astype(np.float32)
                (worker or cluster).push_many([(table, ids, grads), (dense, grads.sum(0))])
                if worker:
                    worker.tick()
                np.subtract.at(sums, ids, grads)
                rows, total = cluster.pull_many([(table, np.arange(ROWS)), dense])
                np.testing.assert_array_equal(rows, sums)
                np.testing.assert_array_equal(total, sums.sum(0))
                self.steps[name] += 1

    def run_large(self, endpoints: str, name: str) -> None:
        def step(worker: es.Worker, ids: np.ndarray, grads: np.ndarray) -> None:
            worker.push(table, ids, grads)
            worker.tick()

        with es.connect(endpoints) as cluster:
            table, ranks = cluster.create_table(name, dim=LARGE_DIM, **SUM), ThreadPoolExecutor(RANKS)
            workers = list(ranks.map(cluster.job(name, workers=RANKS, staleness=0).worker, range(RANKS), timeout=120))
            random, sums = np.random.default_rng(2), np.zeros((LARGE_ROWS, LARGE_DIM), np.float32)
            while not self.stop.is_set():
                rows = random.permutation(LARGE_ROWS)
                ids = [rows[rank * RANK_STRIDE :][:RANK_ROWS] for rank in range(RANKS)]
                grads = random.integers(-3, 4, (RANKS, RANK_ROWS, LARGE_DIM), np.int8).astype(np.float32)
                list(ranks.map(step, workers, ids, grads, timeout=120))
                for own_ids, own_grads in zip(ids, grads):
                    sums[own_ids] -= own_grads
                wrong = np.flatnonzero((table.pull(np.arange(LARGE_ROWS)) != sums).any(1))
                assert not len(wrong), f"large step {self.steps[name]} has {len(wrong)} wrong rows: {wrong[:10]}"
                self.steps[name] += 1

    def advance(self):
        def advanced():
            if any(client.done() for client in self.clients):
                self.close()
            return all(self.steps[name] >= before[name] + self.stage_steps[name] for name in before)

        before = dict(self.steps)
        wait_until(advanced, f"{self.stage_steps} more steps")

    def close(self):
        self.stop.set()
        for client in self.clients:
            client.result()


def upgrade(servers, load, old, new):
    def check(stage):
        """Compares the replicas after more steps, and returns the cluster version."""
        load.advance()
        shards = servers.ctl(new, "scrub")["shards"]
        assert shards and all(shard["equal"] and len(shard["digests"]) == len(NODES) for shard in shards), shards
        version = servers.ctl(new, "status")["cluster"]["cluster_version"]
        print(f"{stage}: cluster version {version}, equal replicas, exact sums after {load.steps} steps", flush=True)
        return version

    load.advance()
    servers.ctl(old, "checkpoint", "create", "--name=before", "--to", (servers.directory / "checkpoints").as_uri())
    version = check("old servers")
    for node in NODES:
        servers.processes[node].terminate()
        assert servers.processes[node].wait(60) == 0
        load.advance()
        servers.start(node, new)
        servers.wait_for(node, "/readyz")
        assert check(f"node {node} upgraded") == version
    servers.ctl(new, "cluster", "raise-version", "--yes")
    # A release that adds no format keeps the version.
    assert check("version raised") >= version

    servers.ctl(new, "shard", "split", "0")
    check("a shard split")
    for node, spare in zip(NODES, SPARES):
        servers.start(spare, new, f"--peers={servers.endpoints}")
        servers.wait_for(spare, "/readyz")
        servers.endpoints += f",{servers.urls[spare]}"
        servers.ctl(new, "node", "remove", str(node), "--yes")
        load.advance()
        servers.processes[node].kill()
        servers.ctl(new, "cluster", "rebalance")
        check(f"node {node} replaced")


def exchange_snapshots(servers, load, old, new):
    """Rebuilds a new node from an old leader, and an old one from a new leader. Each then serves rows from disk."""
    with es.connect(servers.endpoints) as cluster:
        table, ids = cluster.create_table("cold", dim=COLD_DIM, **SUM), np.arange(COLD_ROWS)
        random, sums = np.random.default_rng(1), np.zeros((COLD_ROWS, COLD_DIM), np.float32)
        for node, spare, binary in ((1, 4, new), (2, 5, old), (3, 6, new)):
            for part in np.array_split(random.permutation(ids), 32):
                grads = random.integers(-3, 4, (len(part), COLD_DIM)).astype(np.float32)
                table.push(part, grads)
                sums[part] -= grads
            servers.start(spare, binary, f"--peers={servers.endpoints}")
            servers.wait_for(spare, "/readyz")
            servers.endpoints += f",{servers.urls[spare]}"
            servers.ctl(new, "shard", "transfer-leader", "0", f"--to={spare - 1}")
            servers.ctl(new, "shard", "move", "0", f"--from={node}", f"--to={spare}")
            servers.ctl(new, "shard", "transfer-leader", "0", f"--to={spare}")
            load.advance()
            for part in np.array_split(ids, 32):
                np.testing.assert_array_equal(table.pull(part), sums[part])
            sent = servers.metric(spare - 1, "snapshot_bytes_total", '"sent"')
            cold = servers.metric(spare, "pull_cold_rows_total")
            assert sent > sums.nbytes / 2 and cold > COLD_ROWS / 4, (sent, cold)
            assert all(shard["equal"] for shard in servers.ctl(new, "scrub")["shards"])
            way = "old to new" if binary == new else "new to old"
            print(f"{way}: a snapshot of {sent / 1e6:.0f} MB, exact sums with {cold:.0f} rows from disk", flush=True)


def on_old_cluster(steps, old, new, directory, shards, stage_steps):
    directory.mkdir()
    with contextlib.closing(Servers(directory)) as servers:
        for node in NODES:
            servers.start(node, old)
        members = [f"--node={node}={servers.urls[node]}" for node in NODES]
        servers.ctl(old, "cluster", "init", f"--shards={shards}", *members)
        with contextlib.closing(Load(servers.endpoints, stage_steps)) as load:
            steps(servers, load, old, new)


def tls_variables(server, certs):
    """Creates certificates with that server's tool, and returns the settings of the nodes and the clients."""
    command = [server.with_name("evershardctl"), "certs", "init", f"--dir={certs}", "--node=127.0.0.1"]
    subprocess.check_output(command, timeout=120)
    files = {"TLS_CERT": "127.0.0.1/tls.crt", "TLS_KEY": "127.0.0.1/tls.key", "TLS_CA": "ca.crt"}
    files |= {"ACCESS_FILE": "access.toml", "TOKEN_FILE": "admin.token"}
    return {f"EVERSHARD_{name}": str(certs / file) for name, file in files.items()}


def main(old, new, directory):
    with mock.patch.dict(os.environ, tls_variables(old, directory / "certs")):
        on_old_cluster(upgrade, old, new, directory / "upgrade", shards=4, stage_steps=LARGE_LOAD)
    os.environ.update(EVERSHARD_MEMORY_BUDGET="16MiB", EVERSHARD_DIRECT_READS_ABOVE_BYTES="1MiB")
    os.environ.update(EVERSHARD_LOG_RETAIN_BYTES="64KiB", EVERSHARD_AUTO_BALANCE="false")
    on_old_cluster(exchange_snapshots, old, new, directory / "snapshots", shards=1, stage_steps=SMALL_LOAD)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
